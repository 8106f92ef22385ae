//! Pins a service's image to a digest.
//!
//! All tasks then run the same image even if the tag moves, and nodes can verify an image that they fetch from another
//! node or from a registry.
//!
//! A tag is looked up first in the images that the managers have, and then in its registry. Workers are not trusted,
//! because they could give any image any name. Their images are therefore a last resort, used only if all workers that
//! have the tag agree on the image. The user then gets a warning.

use std::time::Duration;

use mesh_api::engine::service::ServiceSpec;
use mesh_api::mesh::ImageLookup;
use mesh_convert::service::show_spec;
use mesh_core::id::NodeId;
use mesh_core::image::normalize;
use mesh_core::object::Service;
use mesh_core::spec::{Role, ServiceSpec as Spec};
use mesh_core::store::Store;
use mesh_manager::image_finder::{self, FoundImage, Inventory};
use mesh_manager::node_clients::NodeClients;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::images::registries::{Login, may_be_local};
use mesh_runtime::native::is_built_in;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use crate::cluster::ClusterApi;
use crate::docker::registries::query_registry;
use crate::error::{ApiError, conflict};

/// The digest that the API reports for images that are built into meshd or stored on a manager. Without a digest, Docker
/// clients would print a warning. They append it to the name, and Terraform would see a real one as a change. [`pin`]
/// removes the placeholder, and takes it as a request to look the image up again.
pub const PLACEHOLDER_DIGEST: &str =
    "sha256:0000000000000000000000000000000000000000000000000000000000000000";

/// Delay before an image lookup is retried because some managers did not respond. The delay gives the managers time to
/// reconnect after a leader change.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// The result of resolving an image name.
#[derive(Debug, PartialEq, Eq)]
enum Resolution {
    /// The image's digest, as reported by a manager or the registry.
    Known(String),
    /// An image that only workers have.
    WorkerOnly {
        /// The ID of the image on the workers.
        id: String,
        /// One of the workers that have the image.
        node: NodeId,
        /// The reason why the registry lookup failed.
        reason: String,
    },
    /// The image name could not be resolved to a digest. The string holds the reason.
    Unknown(String),
}

/// The result of [`pin`].
#[derive(Debug, Default)]
pub struct Pinned {
    /// The image with its digest, or `None` if tasks run the image as the client has named it.
    pub image: Option<String>,
    /// Set if the digest comes from a worker or cannot be determined.
    pub warning: Option<String>,
}

/// Resolves the image of `wanted` to a digest. `login` holds the registry credentials.
///
/// An update of the spec `current` keeps its digest, unless the image's name changes or `lookup` asks for a refresh. It
/// also keeps the digest if the refresh fails. A service without a digest gets none, which would replace its tasks.
pub async fn pin(
    api: &ClusterApi,
    lookup: &ImageLookup,
    wanted: &mut ServiceSpec,
    current: Option<&Spec>,
    login: Option<Login>,
) -> Pinned {
    let mut refresh = lookup.refresh;
    if let Some(container) = &mut wanted.task_template.container_spec
        && let Some((name, PLACEHOLDER_DIGEST)) = container.image.split_once('@')
    {
        container.image.truncate(name.len());
        refresh = true;
    }
    // The conversion of the spec reports an invalid name.
    let Ok(reference) = normalize(wanted.image()) else { return Pinned::default() };
    let current_image = current.map(|spec| spec.task.container.image.as_str());
    if !refresh && current.is_some_and(|it| normalize(show_spec(it).image()).as_ref() == Ok(&reference)) {
        return Pinned { image: current_image.map(str::to_owned), warning: None };
    }
    let is_final = reference.contains('@') || current_image == Some(&reference) || is_built_in(&reference);
    let Some((clients, store)) = nodes(api).filter(|_| lookup.resolve && !is_final) else {
        return Pinned::default();
    };
    let ask =
        async |role| image_finder::query_nodes(&clients, image_finder::nodes(&store, role), &reference).await;
    let query_registry = async || Ok(query_registry(&reference, login).await?.digest.to_string());
    let mut managers = ask(Role::Manager).await;
    if managers.found.is_empty() && managers.is_incomplete {
        sleep(RECONNECT_DELAY).await;
        managers = ask(Role::Manager).await;
    }
    let workers = async || ask(Role::Worker).await.found;
    let resolution = resolve(&reference, managers.found, query_registry, workers).await;
    let (digest, warning) = match resolution {
        Resolution::Known(digest) => (digest, None),
        Resolution::WorkerOnly { id, node, reason } => {
            let name = store.node(node).map_or_else(String::new, |node| node.description.hostname.clone());
            let warning = format!(
                "using image {reference} from node {name} ({id}): no manager has the image, and the \
                 registry lookup failed ({reason})"
            );
            (id, Some(warning))
        }
        Resolution::Unknown(reason)
            if let Some(pinned) = current_image.filter(|it| is_pin_of(it, &reference)) =>
        {
            let warning = format!("cannot resolve image {reference}: {reason}. The service keeps {pinned}");
            return Pinned { image: Some(pinned.to_owned()), warning: Some(warning) };
        }
        // The warning starts with the text that Docker prints when it cannot resolve an image to a digest.
        Resolution::Unknown(reason) => {
            let warning = Some(format!(
                "image {reference} could not be accessed on a registry to record its digest: {reason}. \
                 Each node will fetch it independently, from a manager that has it or else from the \
                 registry, so nodes may run different versions"
            ));
            return Pinned { image: None, warning };
        }
    };
    Pinned { image: normalize(&format!("{reference}@{digest}")).ok(), warning }
}

/// Returns whether `image` consists of `reference` followed by `@` and a digest.
fn is_pin_of(image: &str, reference: &str) -> bool {
    image.split_once('@').is_some_and(|(name, _)| name == reference)
}

/// Resolves the image name `reference` to a digest.
///
/// Uses the newest image in `managers`, which lists the matching images on manager nodes. If that list is empty,
/// queries the registry. If the registry's error suggests that the image exists only inside the cluster, queries the
/// workers.
async fn resolve(
    reference: &str,
    managers: Vec<FoundImage>,
    query_registry: impl AsyncFnOnce() -> Result<String, RuntimeError>,
    query_workers: impl AsyncFnOnce() -> Vec<FoundImage>,
) -> Resolution {
    if let Some(newest) = managers.into_iter().max() {
        return Resolution::Known(newest.id);
    }
    let error = match query_registry().await {
        Ok(digest) => return Resolution::Known(digest),
        Err(error) => error,
    };
    let reason = error.to_string();
    if !matches!(&error, RuntimeError::Registry(error) if may_be_local(reference, error)) {
        return Resolution::Unknown(reason);
    }
    let mut workers = query_workers().await.into_iter();
    let Some(FoundImage { id, node, .. }) = workers.next() else { return Resolution::Unknown(reason) };
    match workers.find(|other| other.id != id) {
        None => Resolution::WorkerOnly { id, node, reason },
        Some(other) => Resolution::Unknown(format!(
            "{reason}; the workers have different images under this name (IDs {id} and {}): specify \
             {reference}@ID, or load the image on a manager",
            other.id
        )),
    }
}

/// Fails if `new` would replace a running task in `store` by one whose image neither a node nor its registry has.
///
/// `bypass` names the flag that skips the check. The first call fills `inventory`, so that a deployment queries each node
/// only once.
pub async fn check_replacement(
    api: &ClusterApi,
    store: &Store,
    new: &Service,
    bypass: &str,
    inventory: &OnceCell<Inventory>,
) -> Result<(), ApiError> {
    let image = &new.spec.task.container.image;
    let replaces_task = store
        .service_tasks(new.id)
        .any(|task| task.accepts_connections() && task.spec.container.image != *image);
    let Some(clients) = api.cluster.node_clients().filter(|_| replaces_task && !is_built_in(image)) else {
        return Ok(());
    };
    let Ok(reference) = normalize(image) else { return Ok(()) };
    if inventory.get_or_init(|| Inventory::read(&clients, store)).await.has(&reference) {
        return Ok(());
    }
    let login = Login::from_stored(new.spec.registry_login.expose());
    query_registry(image, login).await.map(drop).map_err(|error| {
        conflict(format!(
            "service {}: its tasks would be replaced by image {image}, which no node has and no registry supplies \
             ({error}); nothing was changed. Correct the image's name, or load or build the image. If only the \
             workers can pull it, use `{bypass}`",
            new.spec.name
        ))
    })
}

/// Returns the newest image named `reference` that is stored on any manager.
pub async fn find(api: &ClusterApi, reference: &str) -> Option<FoundImage> {
    let (clients, store) = nodes(api)?;
    let managers = image_finder::nodes(&store, Role::Manager);
    image_finder::query_nodes(&clients, managers, reference).await.found.into_iter().max()
}

/// Returns the gRPC clients for calling other nodes, and a snapshot of the cluster state. Returns `None` if this node
/// is not a manager.
fn nodes(api: &ClusterApi) -> Option<(NodeClients, Store)> {
    Some((api.cluster.node_clients()?, api.cluster.manager().ok()?.store()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mesh_runtime::images::registries::RegistryError;

    use super::*;

    fn image(node: u128, id: &str) -> FoundImage {
        let (node, layers) = (NodeId::from_bits(node), Vec::new());
        FoundImage {
            created: format!("20{node}"),
            id: id.to_owned(),
            node,
            layers,
            size: 0,
            collectable: false,
        }
    }

    fn missing() -> RuntimeError {
        RegistryError::NotFound { image: "app:1".into(), reason: "manifest unknown".into() }.into()
    }

    fn unreachable_registry() -> RuntimeError {
        RegistryError::Unreachable { registry: "reg.example".into(), reason: "no route".into() }.into()
    }

    async fn resolve(
        reference: &str,
        managers: Vec<FoundImage>,
        registry: Result<&str, RuntimeError>,
        workers: Vec<FoundImage>,
    ) -> Resolution {
        let registry = registry.map(str::to_owned);
        super::resolve(reference, managers, async || registry, async || workers).await
    }

    #[tokio::test]
    async fn image_is_looked_up_on_manager_and_in_registry_before_workers() {
        let known = |id: &str| Resolution::Known(id.to_owned());
        let forged = || vec![image(9, "forged")];
        assert_eq!(
            resolve("app:1", vec![image(1, "old"), image(2, "new")], Ok("r"), forged()).await,
            known("new")
        );
        assert_eq!(resolve("app:1", Vec::new(), Ok("r"), forged()).await, known("r"));
        // Resolve the image `reg.example/app:1` while its registry is unreachable or denies access. The lookup must
        // fail, even though a worker has an image with that name.
        let denied = || RegistryError::Denied {
            image: String::new(),
            registry: "reg.example".into(),
            reason: "who is it".into(),
        };
        for error in [unreachable_registry(), denied().into()] {
            let (reference, reason) = ("reg.example/app:1", error.to_string());
            assert_eq!(
                resolve(reference, Vec::new(), Err(error), forged()).await,
                Resolution::Unknown(reason)
            );
        }
    }

    #[tokio::test]
    async fn worker_only_image_resolves_only_if_workers_agree() {
        for error in [missing, unreachable_registry] {
            let workers = vec![image(3, "same"), image(4, "same")];
            let (id, node, reason) = ("same".to_owned(), NodeId::from_bits(3), error().to_string());
            let taken = resolve("me/app:1", Vec::new(), Err(error()), workers).await;
            assert_eq!(taken, Resolution::WorkerOnly { id, node, reason });
        }
        let workers = vec![image(3, "mine"), image(9, "forged")];
        let Resolution::Unknown(reason) = resolve("me/app:1", Vec::new(), Err(missing()), workers).await
        else {
            panic!("conflicting worker images must not resolve");
        };
        assert!(reason.contains("(IDs mine and forged): specify me/app:1@ID"), "{reason}");
    }

    #[tokio::test]
    async fn workers_are_not_queried_if_registry_has_the_image() {
        let queried = Cell::new(false);
        let workers = async || {
            queried.set(true);
            Vec::new()
        };
        super::resolve("app:1", Vec::new(), async || Ok("r".to_owned()), workers).await;
        assert!(!queried.get());
    }
}

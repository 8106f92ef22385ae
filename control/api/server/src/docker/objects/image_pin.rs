//! Pins a service's image to a digest.
//!
//! All tasks then run the same image even if the tag moves, and nodes can verify an image that they fetch from another
//! node or from a registry. [`mesh_model::image::source`] decides which image a tag means.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_api::engine::service::ServiceSpec;
use mesh_api::mesh::ImageLookup;
use mesh_convert::service::show_spec;
use mesh_core::store::Store;
use mesh_manager::image_finder::{self, FoundImage, Inventory};
use mesh_model::image::normalize;
use mesh_model::image::source::{Copies, Facts, Origin, Precedence, Source, StoredCopy};
use mesh_model::object::Service;
use mesh_model::spec::{Role, ServiceSpec as Spec};
use mesh_runtime::images::registries::Login;
use mesh_runtime::images::source::{Found, Search};
use mesh_runtime::native::is_built_in;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use crate::cluster::ClusterApi;
use crate::error::{ApiError, conflict};

/// The digest that the API reports for images that are built into meshd or stored on a manager. Without a digest, Docker
/// clients would print a warning. They append it to the name, and Terraform would see a real one as a change. [`pin`]
/// removes the placeholder, and takes it as a request to look the image up again.
pub const PLACEHOLDER_DIGEST: &str =
    "sha256:0000000000000000000000000000000000000000000000000000000000000000";

/// Delay before an image lookup is retried because some managers did not respond. The delay gives the managers time to
/// reconnect after a leader change.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// The result of [`pin`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Pinned {
    /// The image with its digest, or `None` if tasks run the image as the client has named it.
    pub image: Option<String>,
    /// The digest that the registry has reported for the tag, if the registry is the image's source.
    pub registry_digest: Option<String>,
    /// Set if the digest comes from a worker or from an earlier pull, or cannot be determined.
    pub warning: Option<String>,
    /// The registry's denial, if the service keeps its old digest because of one.
    pub denial: Option<String>,
}

impl Pinned {
    /// Fails if the registry has denied a login that came with the request. The client wants the tag's present image, and
    /// must not receive the old one as the result.
    pub fn check_login(&self, has_new_login: bool) -> Result<(), ApiError> {
        let Some(denial) = self.denial.as_ref().filter(|_| has_new_login) else {
            return Ok(());
        };
        Err(conflict(format!(
            "{denial}; nothing was changed. Log in again with `meshctl login`"
        )))
    }
}

/// The source of a tag, and the managers' images with that tag.
#[derive(Debug, Clone)]
pub struct Resolution {
    pub found: Found,
    pub on_managers: Vec<FoundImage>,
    /// The creation time of the image that the service has so far, if it matters and a node has that image.
    current_created: Option<String>,
}

impl Resolution {
    /// Returns whether the managers' image with this ID is known to be newer than the service's.
    fn is_upgrade(&self, id: &str) -> bool {
        let Some(current) = &self.current_created else {
            return false;
        };
        self.on_managers
            .iter()
            .any(|image| image.copy.id == id && image.copy.created > *current)
    }
}

/// The digests that a client's request brings to a [`Resolution`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownDigests {
    /// The digest to which the service has pinned the tag so far.
    current: Option<String>,
    /// The digest from the deployment's plan, which stands in for the registry's response.
    planned: Option<String>,
}

/// Everything on which a [`Resolution`] depends.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Question {
    reference: String,
    prefer_registry: bool,
    known: KnownDigests,
    /// The login as JSON.
    login: Option<String>,
}

/// The resolutions of one request. Services that share an image and a login get the same digest from one lookup.
#[derive(Default)]
pub struct Resolutions(Mutex<BTreeMap<Question, Arc<OnceCell<Option<Resolution>>>>>);

impl Resolutions {
    async fn get(
        &self,
        api: &ClusterApi,
        reference: &str,
        lookup: &ImageLookup,
        login: Option<Login>,
        current: Option<&str>,
    ) -> Option<Resolution> {
        let known = KnownDigests {
            current: current.map(str::to_owned),
            planned: lookup.planned_digest.clone(),
        };
        let key = Question {
            reference: reference.to_owned(),
            prefer_registry: lookup.prefer_registry,
            known: known.clone(),
            login: login.as_ref().map(Login::to_json),
        };
        let cell = Arc::clone(self.0.lock().entry(key).or_default());
        let precedence = if lookup.prefer_registry {
            Precedence::Registry
        } else {
            Precedence::LocalImage
        };
        let search = Search {
            precedence,
            ..Search::new(reference, login)
        };
        cell.get_or_init(|| Box::pin(resolve(api, search, known)))
            .await
            .clone()
    }
}

/// Resolves the image of `wanted` to a digest. `login` holds the registry credentials.
///
/// An update of the spec `current` keeps its digest, unless the image's name changes or `lookup` asks for a refresh. It
/// also keeps the digest if the refresh fails.
pub async fn pin(
    api: &ClusterApi,
    resolutions: &Resolutions,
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
    let Ok(reference) = normalize(wanted.image()) else {
        return Pinned::default();
    };
    let current_image = current.map(|spec| spec.task.container.image.as_str());
    if !refresh && current.is_some_and(|it| normalize(show_spec(it).image()).as_ref() == Ok(&reference)) {
        return Pinned {
            image: current_image.map(str::to_owned),
            ..Pinned::default()
        };
    }
    if !lookup.resolve || reference.contains('@') || is_built_in(&reference) {
        return Pinned::default();
    }
    let current_digest = current_image.and_then(|image| image.strip_prefix(&format!("{reference}@")));
    let Some(resolution) = resolutions
        .get(api, &reference, lookup, login, current_digest)
        .await
    else {
        return Pinned::default();
    };
    let Ok(manager) = api.cluster.manager() else {
        return Pinned::default();
    };
    choose_digest(&reference, &resolution, current_digest, &manager.store())
}

/// Finds the source of a tag. Returns `None` if this node is not a manager.
pub async fn resolve(api: &ClusterApi, search: Search<'_>, known: KnownDigests) -> Option<Resolution> {
    let clients = api.cluster.node_clients()?;
    let store = api.cluster.manager().ok()?.store();
    let reference = search.reference;
    let query = |role| image_finder::query_nodes(&clients, image_finder::nodes(&store, role), reference);
    let mut managers = query(Role::Manager).await;
    if managers.found.is_empty() && managers.is_incomplete && known.planned.is_none() {
        sleep(RECONNECT_DELAY).await;
        managers = query(Role::Manager).await;
    }
    let mut current_created = None;
    if let Some(digest) = known.current
        && managers
            .found
            .iter()
            .any(|image| image.copy.origin != Origin::Local)
    {
        let all = [Role::Manager, Role::Worker]
            .into_iter()
            .flat_map(|role| image_finder::nodes(&store, role));
        let current = image_finder::query_nodes(&clients, all, &format!("{reference}@{digest}")).await;
        current_created = current.found.into_iter().map(|image| image.copy.created).max();
    }
    let found = if let Some(digest) = known.planned {
        Found {
            source: Source::Registry(digest),
            refusal: None,
        }
    } else {
        let on_managers = outdated_as_pulled(managers.copies(), current_created.as_deref());
        let facts = Facts {
            on_managers,
            ..Facts::default()
        };
        search
            .run_with_workers(facts, async { query(Role::Worker).await.copies() })
            .await
    };
    Some(Resolution {
        found,
        on_managers: managers.found,
        current_created,
    })
}

/// Counts a copy of unknown origin as pulled if it is older than the service's image. Registries delete old digests, so
/// such a copy would otherwise pass as built, and would downgrade the service.
fn outdated_as_pulled(mut copies: Vec<StoredCopy>, current_created: Option<&str>) -> Vec<StoredCopy> {
    for copy in &mut copies {
        if copy.origin == Origin::Unknown && current_created.is_some_and(|current| *copy.created < *current) {
            copy.origin = Origin::Pulled;
        }
    }
    copies
}

/// Returns whether a manager stores an image named `reference`. Returns `false` if this node is not a manager.
pub async fn is_on_manager(api: &ClusterApi, reference: &str) -> bool {
    let Some(clients) = api.cluster.node_clients() else {
        return false;
    };
    let Ok(store) = api.cluster.manager().map(|manager| manager.store()) else {
        return false;
    };
    let managers = image_finder::nodes(&store, Role::Manager);
    !image_finder::query_nodes(&clients, managers, reference)
        .await
        .found
        .is_empty()
}

/// Returns the pin for the tag `reference`. `current` is the digest to which the service has pinned that tag so far.
fn choose_digest(reference: &str, resolution: &Resolution, current: Option<&str>, store: &Store) -> Pinned {
    let pinned = |digest: &str, warning| Pinned {
        image: normalize(&format!("{reference}@{digest}")).ok(),
        warning,
        ..Pinned::default()
    };
    let reason = match &resolution.found.source {
        Source::Disputed {
            copy,
            rival: Some(rival),
        } => format!(
            "{}; the workers have different images under this name (IDs {} and {rival}): specify {reference}@ID, or \
             load the image on a manager",
            resolution.found.reason(),
            copy.id
        ),
        _ => resolution.found.reason().to_owned(),
    };
    let from_node = |id: &str, node, why: &str| {
        let name = store.hostname(node);
        pinned(
            id,
            Some(format!(
                "using image {reference} from node {name} ({id}): {why} ({reason})"
            )),
        )
    };
    let from_worker = |copy: &StoredCopy| {
        from_node(
            &copy.id,
            copy.node,
            "no manager has the image, and the registry lookup failed",
        )
    };
    match (&resolution.found.source, current) {
        (Source::Local(copies), _) => pinned(&copies.id, None),
        (Source::Registry(digest), _) => {
            // Another digest for the same image would replace the tasks for nothing.
            let is_same = |image: &FoundImage| {
                Some(&*image.copy.id) == current && image.registry_digests.contains(digest)
            };
            let kept = current.filter(|_| resolution.on_managers.iter().any(is_same));
            Pinned {
                registry_digest: Some(digest.clone()),
                ..pinned(kept.unwrap_or(digest), None)
            }
        }
        (Source::Worker(copy), _) if copy.origin != Origin::Pulled => from_worker(copy),
        (Source::Fallback(Copies { id, nodes, .. }), _)
            if let Some(node) = nodes.first()
                && (current.is_none() || resolution.is_upgrade(id)) =>
        {
            from_node(id, *node, "the registry lookup failed")
        }
        // An image that was pulled at some time may be older than the service's.
        (_, Some(digest)) => {
            let cause = format!("cannot resolve image {reference}: {reason}");
            let warning = format!("{cause}. The service keeps {reference}@{digest}");
            let is_denied = resolution.found.refusal.as_ref().is_some_and(|it| it.is_denial);
            Pinned {
                denial: is_denied.then_some(cause),
                ..pinned(digest, Some(warning))
            }
        }
        (Source::Worker(copy), None) => from_worker(copy),
        // The warning starts with the text that Docker prints when it cannot resolve an image to a digest.
        (_, None) => Pinned {
            warning: Some(format!(
                "image {reference} could not be accessed on a registry to record its digest: {reason}. Each node will \
                 fetch it independently, from a manager that has it or else from the registry, so nodes may run \
                 different versions"
            )),
            ..Pinned::default()
        },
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
    if !replaces_task || is_built_in(image) {
        return Ok(());
    }
    let Some(clients) = api.cluster.node_clients() else {
        return Ok(());
    };
    let Ok(reference) = normalize(image) else {
        return Ok(());
    };
    if inventory
        .get_or_init(|| Inventory::read(&clients, store))
        .await
        .has(&reference)
    {
        return Ok(());
    }
    let login = Login::from_stored(new.spec.registry_login.expose());
    let found = Search::new(&reference, login).run(Facts::default()).await;
    if found.source != Source::Nowhere {
        return Ok(());
    }
    Err(conflict(format!(
        "service {}: its tasks would be replaced by image {image}, which no node has and no registry supplies ({}); \
         nothing was changed. Correct the image's name, or load or build the image. If only the workers can pull it, \
         use `{bypass}`",
        new.spec.name,
        found.reason()
    )))
}

#[cfg(test)]
mod tests {
    use mesh_model::id::NodeId;
    use mesh_runtime::images::Digest;
    use mesh_runtime::images::source::Refusal;

    use super::*;

    fn digest(name: &str) -> String {
        Digest::of(name.as_bytes()).to_string()
    }

    fn copy(origin: Origin) -> StoredCopy {
        let node = NodeId::from_bits(1);
        StoredCopy {
            created: "2025".to_owned(),
            id: digest("copy"),
            node,
            size: 0,
            origin,
            is_provable: true,
        }
    }

    /// Pins `app:1` while a manager has the image `copy`, which it has pulled under the digest `index`. The image `older`
    /// was created before that copy, and any other image after it.
    fn choose(source: Source, current: Option<&str>) -> Pinned {
        let pulled = FoundImage {
            copy: copy(Origin::Pulled),
            layers: Vec::new(),
            registry_digests: vec![digest("index")],
            collectable: false,
            volumes: None,
        };
        let current_created = current.map(|name| if name == "older" { "2024" } else { "2026" }.to_owned());
        let found = Found {
            source,
            refusal: None,
        };
        let resolution = Resolution {
            found,
            on_managers: vec![pulled],
            current_created,
        };
        choose_digest(
            "app:1",
            &resolution,
            current.map(digest).as_deref(),
            &Store::default(),
        )
    }

    #[track_caller]
    fn assert_pinned(pinned: &Pinned, expected: &str, warning: &str) {
        assert_eq!(pinned.image, Some(format!("app:1@{}", digest(expected))));
        assert_eq!(
            pinned
                .warning
                .as_deref()
                .map_or("", |it| &it[..warning.len().max(1)]),
            warning
        );
    }

    #[test]
    fn service_keeps_its_id_while_registry_serves_that_image() {
        assert_pinned(
            &choose(Source::Registry(digest("index")), Some("copy")),
            "copy",
            "",
        );
        assert_pinned(&choose(Source::Registry(digest("index")), None), "index", "");
        assert_pinned(
            &choose(Source::Registry(digest("newer")), Some("copy")),
            "newer",
            "",
        );
    }

    #[test]
    fn registry_outage_does_not_revert_service_to_a_pulled_copy() {
        let fallback = Source::Fallback(Copies {
            id: digest("copy"),
            size: 0,
            nodes: vec![NodeId::from_bits(1)],
        });
        assert_pinned(
            &choose(fallback.clone(), Some("older")),
            "copy",
            "using image app:1 from node",
        );
        for source in [fallback, Source::Worker(copy(Origin::Pulled))] {
            assert_pinned(
                &choose(source.clone(), Some("newer")),
                "newer",
                "cannot resolve image app:1",
            );
            assert_pinned(&choose(source, None), "copy", "using image app:1 from node");
        }
        assert_pinned(
            &choose(Source::Worker(copy(Origin::Local)), Some("older")),
            "copy",
            "using image",
        );
    }

    #[test]
    fn older_image_in_containerd_store_does_not_pass_as_built() {
        let origin = |origin, current| outdated_as_pulled(vec![copy(origin)], current)[0].origin;
        assert_eq!(origin(Origin::Unknown, Some("2026")), Origin::Pulled);
        assert_eq!(origin(Origin::Local, Some("2026")), Origin::Local);
        for current in [None, Some("2024"), Some("2025")] {
            assert_eq!(origin(Origin::Unknown, current), Origin::Unknown);
        }
    }

    #[test]
    fn denied_login_from_the_request_fails_instead_of_keeping_the_old_image() {
        let refusal = Some(Refusal {
            is_absent: false,
            is_denial: true,
            message: "denied".to_owned(),
        });
        let found = Found {
            source: Source::Nowhere,
            refusal,
        };
        let resolution = Resolution {
            found,
            on_managers: Vec::new(),
            current_created: None,
        };
        let pinned = choose_digest("app:1", &resolution, Some(&digest("old")), &Store::default());
        assert!(pinned.check_login(true).is_err() && pinned.check_login(false).is_ok());
        assert!(choose(Source::Nowhere, Some("old")).check_login(true).is_ok());
    }

    #[test]
    fn disputed_tag_is_not_pinned() {
        let pinned = choose(
            Source::Disputed {
                copy: copy(Origin::Local),
                rival: Some("forged".to_owned()),
            },
            None,
        );
        assert_eq!(pinned.image, None);
        assert!(pinned.warning.unwrap().contains("and forged): specify app:1@ID"));
    }
}

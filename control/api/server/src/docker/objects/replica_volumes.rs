//! Finds out whether the new volumes that a stack's replicas would share suggest a file for Swarm.

use mesh_core::command::stack::{Plan, Problem};
use mesh_core::features::data::{ReplicaVolume, SwarmSign};
use mesh_manager::image_finder;
use mesh_model::spec::{Role, ServiceSpec};
use mesh_runtime::images::normalize;
use mesh_runtime::images::registries::{self, Login};
use mesh_runtime::images::source::LOOKUP_TIMEOUT;
use mesh_runtime::native::is_built_in;

use crate::cluster::ClusterApi;

/// The facts about a deployment that its plan lacks.
pub struct Evidence<'a> {
    pub declares_version_3: bool,
    /// The volumes that the client has declared as shared.
    pub shared: &'a [String],
    /// Whether an image that cannot be found is a reason to refuse. A plan precedes the upload of built images.
    pub needs_images: bool,
}

/// Fails if a volume of `plan` needs the label `mesh.scope`.
pub async fn check(api: &ClusterApi, plan: &Plan, evidence: Evidence<'_>) -> Result<(), Problem> {
    let is_open = |volume: &&ReplicaVolume| volume.is_written && !evidence.shared.contains(&volume.name);
    for volume in plan.replica_volumes.iter().filter(is_open).collect::<Vec<_>>() {
        let refuse = |refusal| Problem {
            service: Some(volume.service.clone()),
            refusal: Box::new(refusal),
        };
        volume
            .check(evidence.declares_version_3.then_some(SwarmSign::Version3))
            .map_err(refuse)?;
        let Some(service) = plan.store.service_by_name(volume.service.as_str()) else {
            continue;
        };
        let paths = image_volumes(api, plan, &service.spec).await;
        let unknown = evidence.needs_images.then_some(SwarmSign::UnknownImage);
        volume
            .check(paths.as_deref().map(SwarmSign::ImageVolumes).or(unknown))
            .map_err(refuse)?;
    }
    Ok(())
}

/// Returns the paths at which the image of `spec` declares volumes, according to a node or else its registry.
pub async fn image_volumes(api: &ClusterApi, plan: &Plan, spec: &ServiceSpec) -> Option<Vec<String>> {
    let image = &spec.task.container.image;
    if is_built_in(image) {
        return Some(Vec::new());
    }
    let reference = normalize(image).ok()?;
    let clients = api.cluster.node_clients()?;
    let mut paths = None;
    for role in [Role::Manager, Role::Worker] {
        if paths.is_none() {
            let results =
                image_finder::query_nodes(&clients, image_finder::nodes(&plan.store, role), &reference).await;
            paths = results.found.into_iter().find_map(|image| image.volumes);
        }
    }
    if paths.is_none() {
        let login = Login::from_stored(spec.registry_login.expose());
        paths = registries::volumes(&reference, login, LOOKUP_TIMEOUT).await.ok();
    }
    // A runtime takes a relative path as starting from the root.
    Some(paths?.iter().map(|path| format!("/{path}")).collect())
}

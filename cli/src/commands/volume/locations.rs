//! Finds the nodes that hold a local volume, and the tasks that a volume ties to a node.

use std::collections::BTreeSet;

use mesh_api::engine::filter::Filters;
use mesh_api::engine::node::Node;
use mesh_api::engine::task::Task;
use mesh_api::human::short_task_name;
use mesh_api::label::{Parsed, ServiceValues};
use mesh_api::mesh::{ClusterVolume, ClusterVolumes};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Returns a sorted list of notes, one for each local volume that ties a task to `node`. `describe` formats a note from
/// the names of the task and the volume.
///
/// Tasks of global services are skipped, because they do not move. So are services with the label
/// `mesh.move-without-data=on`.
pub async fn volume_notes(
    node: &Node,
    client: &Client,
    describe: impl Fn(&str, &str) -> String,
) -> Result<Vec<String>, CliError> {
    let mut filters = Filters::default();
    filters.add("node", &node.id);
    filters.add("desired-state", "running");
    let mut tasks = client.tasks(&filters).await?;
    tasks.retain(|task| !task.local_volumes.is_empty() && task.slot_name() != task.node_id);
    if tasks.is_empty() {
        return Ok(Vec::new());
    }
    let services = client.services(&Filters::default()).await?;
    let may_move_without_data = |task: &Task| {
        let service = services.iter().find(|service| service.id == task.service_id);
        service.is_some_and(|it| {
            Parsed::<ServiceValues>::from(it.spec.labels.clone())
                .parsed()
                .move_without_data
        })
    };
    let mut lines = BTreeSet::new();
    for task in tasks.iter().filter(|task| !may_move_without_data(task)) {
        let name = short_task_name(&task.name);
        lines.extend(task.local_volumes.iter().map(|volume| describe(name, volume)));
    }
    Ok(lines.into_iter().collect())
}

/// Returns the copies of all volumes on all nodes. Fails on a worker.
pub async fn copies(client: &Client) -> Result<ClusterVolumes, CliError> {
    client.http().get("/mesh/v1/volumes").await
}

/// Returns the hostnames of the nodes that have one of `copies` under the name `name`.
pub fn nodes_of<'a>(name: &str, copies: &'a [ClusterVolume]) -> Vec<&'a str> {
    copies
        .iter()
        .filter(|it| it.name == name && !it.node.is_empty())
        .map(|it| it.node.as_str())
        .collect()
}

/// Prints which nodes hold each volume in `names`, unless the connected node is one of them.
pub async fn print_locations(names: &[String], client: &Client, output: &mut Output) -> Result<(), CliError> {
    let own = client.info().await?.name;
    let listed = copies(client).await?;
    for name in names {
        let nodes = nodes_of(name, &listed.volumes);
        if !nodes.is_empty() && !nodes.contains(&own.as_str()) {
            output.note(&format!(
                "volume {name} is stored on {}; run the command there",
                nodes.join(", ")
            ));
        }
    }
    Ok(())
}

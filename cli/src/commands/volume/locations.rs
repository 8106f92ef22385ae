//! Finds the nodes that hold a local volume. Each node lists only its own volumes, so this module looks at the mounts
//! of the cluster's tasks instead.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::engine::filter::Filters;
use mesh_api::engine::node::Node;
use mesh_api::engine::task::Task;
use mesh_api::human::short_task_name;
use mesh_api::label::{Parsed, ServiceValues};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

async fn tasks(mut filters: Filters, client: &Client) -> Result<Vec<Task>, CliError> {
    filters.add("desired-state", "running");
    client.tasks(&filters).await
}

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
    let mut tasks = tasks(filters, client).await?;
    tasks.retain(|task| !task.local_volumes.is_empty() && task.slot_name() != task.node_id);
    if tasks.is_empty() {
        return Ok(Vec::new());
    }
    let services = client.services(&Filters::default()).await?;
    let may_move_without_data = |task: &Task| {
        let service = services.iter().find(|service| service.id == task.service_id);
        service.is_some_and(|it| {
            Parsed::<ServiceValues>::from(it.spec.labels.clone()).parsed().move_without_data
        })
    };
    let mut lines = BTreeSet::new();
    for task in tasks.iter().filter(|task| !may_move_without_data(task)) {
        let name = short_task_name(&task.name);
        lines.extend(task.local_volumes.iter().map(|volume| describe(name, volume)));
    }
    Ok(lines.into_iter().collect())
}

/// Prints which nodes hold each volume in `names`. A node holds a volume if one of the node's tasks mounts it. Skips
/// the volumes of the node that meshctl is connected to.
pub async fn print_locations(names: &[String], client: &Client, output: &mut Output) -> Result<(), CliError> {
    let own = client.info().await?.swarm.node_id;
    let mut nodes: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for task in tasks(Filters::default(), client).await? {
        for name in names.iter().filter(|name| task.local_volumes.contains(name)) {
            nodes.entry(name).or_default().insert(task.node_id.clone());
        }
    }
    nodes.retain(|_, nodes| !nodes.contains(&own));
    if nodes.is_empty() {
        return Ok(());
    }
    let known = client.nodes(&Filters::default()).await?;
    for (volume, ids) in nodes {
        let hosts = known.iter().filter(|node| ids.contains(&node.id));
        let hosts: Vec<_> = hosts.map(|node| node.description.hostname.as_str()).collect();
        output.note(&format!("volume {volume} is stored on {}; run the command there", hosts.join(", ")));
    }
    Ok(())
}

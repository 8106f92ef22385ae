//! Converts tasks to their API representation.

use std::time::Duration;

use mesh_api::engine::task::{
    AttachedNetwork, AttachedNetworkSpec, ContainerStatus, NetworkAttachment, PortStatus, Task as WireTask,
    TaskCause as WireCause, TaskStatus,
};
use mesh_api::engine::{Map, Version};
use mesh_core::label::{AT_MOST_ONCE, ATTACHMENT};
use mesh_core::object::{Network, Service, Task, TaskEndpoint, TaskState};
use mesh_core::spec::RestartCondition;
use mesh_core::store::Store;

use super::generic;
use super::network::split_labels;
use super::service::{show_port, show_task};
use super::service_status::show_cause;
use super::time_text;

/// Restart delay from which a task that exits with status 0 is taken to run periodically on purpose.
const PERIODIC_DELAY: Duration = Duration::from_mins(1);

/// The hint added to the error text of a task that can only start on the node that holds its volume.
const MOVE_WITHOUT_DATA_HINT: &str = "set the service label mesh.move-without-data=on to start the task on another node without the volume's data";

/// Converts a task to its API representation.
pub fn show(task: &Task, store: &Store) -> WireTask {
    let attachment = |endpoint: &TaskEndpoint| show_endpoint(endpoint, store);
    WireTask {
        id: task.id.to_string(),
        version: Version { index: task.meta.version },
        created_at: time_text(task.meta.created_at),
        updated_at: time_text(task.meta.updated_at),
        name: task.name(),
        labels: Map::new(),
        spec: show_task(&task.spec),
        service_id: task.service.to_string(),
        slot: slot(task),
        node_id: task.node.map(|node| node.to_string()).unwrap_or_default(),
        status: show_status(task, store),
        desired_state: desired_state_name(task).to_owned(),
        generic_resources: generic::show(&task.generic),
        assigned_generic_resources: generic::show(&task.generic),
        networks_attachments: task.visible_endpoints().filter_map(attachment).collect(),
        job_iteration: task.job_iteration.map(|index| Version { index }),
        local_volumes: task.volumes.clone(),
    }
}

/// Returns the task's slot number for the API. Job slots are stored starting at 1 but reported starting at 0, because
/// Docker's CLI expects that.
fn slot(task: &Task) -> u64 {
    let before_first = u32::from(task.job_iteration.is_some());
    u64::from(task.slot.saturating_sub(before_first))
}

/// Returns Docker's name for the task's desired state. For a job's task, `running` is reported as `complete`.
pub fn desired_state_name(task: &Task) -> &'static str {
    match task.desired_state {
        TaskState::Running if task.job_iteration.is_some() => TaskState::Complete.as_str(),
        desired => desired.as_str(),
    }
}

fn show_status(task: &Task, store: &Store) -> TaskStatus {
    let (status, err) = (&task.status, error_text(task, store));
    let cause = if err == status.err {
        status.cause.map(show_cause)
    } else if status.state >= TaskState::Assigned && store.down_node(task).is_some() {
        Some(WireCause::NodeDown)
    } else {
        Some(WireCause::Orchestration)
    };
    TaskStatus {
        timestamp: time_text(status.timestamp),
        state: status.state.as_str().to_owned(),
        message: status.message.clone(),
        cause,
        err,
        container_status: status.container.as_ref().map(|container| ContainerStatus {
            container_id: container.container_id.clone(),
            pid: u64::from(container.pid),
            exit_code: i64::from(container.exit_code.unwrap_or(0)),
            health: container.health.as_str().to_owned(),
        }),
        port_status: PortStatus { ports: task.host_ports.iter().copied().map(show_port).collect() },
    }
}

/// Returns whether clients outside the cluster expect `service` to run.
pub fn is_published(service: &Service) -> bool {
    !service.endpoint.ports.is_empty() || !service.spec.routing().routes.is_empty()
}

/// Returns whether `task` has ended although it should keep running, even if it has exited with status 0.
pub fn has_failed(task: &Task, store: &Store) -> bool {
    let should_run = |service: &Service| {
        service.restart_condition(&task.spec) == RestartCondition::Any || is_published(service)
    };
    match task.status.state {
        TaskState::Failed | TaskState::Rejected => true,
        TaskState::Complete if task.job_iteration.is_none() && task.spec.restart.delay < PERIODIC_DELAY => {
            store.service(task.service).is_some_and(|it| should_run(it))
        }
        _ => false,
    }
}

/// Returns the error text to show for `task`. If the task is waiting for a specific node, the text explains why.
/// Otherwise the text is the error in the task's status.
pub fn error_text(task: &Task, store: &Store) -> String {
    let err = &task.status.err;
    // Check whether the task must run on the node that holds its volume. Such a task is recognizable because it already
    // has a node while it is still pending. Exclude tasks of global services (slot 0), which have a node for a
    // different reason.
    let is_bound = task.slot > 0 && task.node.is_some() && task.status.state == TaskState::Pending;
    let may_wait =
        task.should_run() && (task.status.state < TaskState::Starting || store.waits_for_node_recovery(task));
    let obstacle = may_wait.then(|| store.task_obstacle(task)).flatten();
    if store.waits_for_node_recovery(task) && task.spec.container.labels.contains_key(ATTACHMENT) {
        "waiting until the attached container's node recovers".to_owned()
    } else if let Some((name, obstacle)) = obstacle.filter(|(_, obstacle)| obstacle.name().is_some()) {
        store.describe_wait(name, obstacle)
    } else if let Some(text) = store.describe_directory_pin(task) {
        text
    } else if store.waits_for_node_recovery(task) && task.runs_at_most_once() {
        let is_scheduled = store.service(task.service).is_some_and(|it| it.schedule.is_some());
        let verb = if is_scheduled { "run" } else { "update --force" };
        format!(
            "waiting for the task's node to report the result; `meshctl service {verb}` runs the job again"
        )
    } else if let Some(node) = awaited_twin_node(task, store) {
        format!(
            "waiting for node {node}, which may still run this replica ({AT_MOST_ONCE}); if the node is off, run \
             `meshctl node rm {node}`"
        )
    } else if store.waits_for_node_recovery(task) {
        format!("waiting because the node that holds the task's volume is down ({MOVE_WITHOUT_DATA_HINT})")
    } else if let Some(text) = store.describe_stale_wait(task).or_else(|| volume_move(task, store)) {
        text
    } else if is_bound && !err.is_empty() && store.has_cluster_volumes(task) {
        format!("{err}: the task must run on the node that holds its volume (see `meshctl volume move`)")
    } else if is_bound && !err.is_empty() {
        format!("{err}: the task must run on the node that holds its volume ({MOVE_WITHOUT_DATA_HINT})")
    } else if store.is_held_back(task) {
        "update postponed until this task's node accepts new tasks".to_owned()
    } else if let Some(node) =
        store.down_node(task).filter(|_| task.should_run() && task.status.state <= TaskState::Running)
    {
        format!("the task's state is unknown, because node {} is down", node.description.hostname)
    } else if err.is_empty() && task.status.restarts() > 0 && task.accepts_connections() {
        format!("restarted by its node while no manager was reachable (restarts: {})", task.status.restarts())
    } else {
        missing_address(task, store).unwrap_or(err).to_owned()
    }
}

/// Returns the name of the node for which `task` waits only so that its replica does not run twice.
fn awaited_twin_node<'s>(task: &Task, store: &'s Store) -> Option<&'s str> {
    let node = if task.desired_state == TaskState::Ready {
        store.possible_twin_node(task)?
    } else {
        store
            .down_node(task)
            .filter(|_| task.restart_labels.at_most_once && store.waits_for_node_recovery(task))?
    };
    Some(&node.description.hostname)
}

/// Describes the address that a serving task still needs for its service's first published port or route. The leader
/// assigns that address after the update has been committed, and only if the network has a free one.
fn missing_address(task: &Task, store: &Store) -> Option<&'static str> {
    if !task.accepts_connections() {
        None
    } else if store.misses_ingress(task) {
        Some("the published ports wait for an address in the ingress network")
    } else {
        store.misses_gateway(task).then_some("the routes wait for an address in the gateway's network")
    }
}

/// Describes the progress of a task's volume move, or the error that prevents the move. Returns `None` if there is no
/// move or the task is not meant to run.
fn volume_move(task: &Task, store: &Store) -> Option<String> {
    let set = store.volumes_of(task).filter(|_| task.should_run())?;
    let names = task.volumes.join(", ");
    match (store.describe_move(set), &set.error) {
        (_, Some(error)) if store.must_leave_node(task) => {
            Some(format!("cannot move volume {names}: {error}"))
        }
        (step, _) => Some(format!("volume {names} is {}", step?)),
    }
}

fn show_endpoint(endpoint: &TaskEndpoint, store: &Store) -> Option<NetworkAttachment> {
    let network: &Network = store.network(endpoint.network)?;
    let (labels, _) = split_labels(network);
    Some(NetworkAttachment {
        network: AttachedNetwork {
            id: network.id.to_string(),
            version: Version { index: network.meta.version },
            spec: AttachedNetworkSpec {
                name: network.spec.name.to_string(),
                labels,
                ingress: network.spec.ingress,
                scope: "swarm".to_owned(),
            },
        },
        addresses: vec![format!("{}/{}", endpoint.address, network.subnet.prefix_len())],
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_agent::samples;
    use mesh_core::spec::Availability;
    use mesh_core::testing::{VirtualCluster, service_spec, volume};

    use super::*;

    #[test]
    fn job_slots_are_zero_based_in_api_but_one_based_in_task_names() {
        let store = Store::default();
        let replica = show(&samples::task(1, 3), &store);
        assert_eq!((replica.slot, replica.job_iteration), (3, None));
        let run = Task { job_iteration: Some(7), ..samples::task(1, 1) };
        let shown = show(&run, &store);
        assert_eq!((shown.slot, shown.job_iteration), (0, Some(Version { index: 7 })));
        assert!(shown.name.starts_with("web.1."), "{}", shown.name);
    }

    #[test]
    fn task_shows_the_expanded_names_of_its_volumes() {
        let (mut cluster, mut spec) = (VirtualCluster::new(1, 1), service_spec("db", 1));
        spec.task.container.options.mounts = vec![volume("data-{{.Task.Slot}}")];
        let service = cluster.create_service(spec).unwrap();
        cluster.run_for(Duration::from_secs(10));
        assert_eq!(show(&cluster.live(service)[0], &cluster.store).local_volumes, ["data-1"]);
    }

    #[test]
    fn task_has_explanatory_error_when_node_holding_its_volume_is_unavailable() {
        let mut cluster = VirtualCluster::new(2, 1);
        let mut spec = service_spec("db", 1);
        spec.task.container.options.mounts = vec![volume("data")];
        let service = cluster.create_service(spec).unwrap();
        cluster.run_for(Duration::from_secs(2));
        let current_error = |cluster: &VirtualCluster| error_text(&cluster.live(service)[0], &cluster.store);
        assert_eq!(current_error(&cluster), "");
        let task = cluster.live(service).remove(0);
        let node = task.node.unwrap();
        cluster.update_node(node, |spec| spec.availability = Availability::Pause).unwrap();
        cluster.update_service(service, |spec| spec.task.force_update += 1).unwrap();
        cluster.run_for(Duration::from_secs(2));
        assert_eq!(current_error(&cluster), "update postponed until this task's node accepts new tasks");
        let now = cluster.now;
        cluster.agent(node).end(task.id, TaskState::Failed, now);
        cluster.run_for(Duration::from_secs(2));
        assert_eq!(
            current_error(&cluster),
            "no suitable node (1 node not available for new tasks): the task must run on the node that \
             holds its volume (see `meshctl volume move`)"
        );
        cluster.silence(node);
        cluster.run_for(Duration::from_secs(5));
        let error = current_error(&cluster);
        assert!(error.starts_with("waiting for volume data, which is on node"), "{error}");
        assert!(error.contains("which is down; wait for the node, or run `meshctl volume use"), "{error}");
    }

    #[test]
    fn desired_state_of_job_task_is_shown_as_complete() {
        let replica = samples::task(1, 3);
        let run = Task { job_iteration: Some(7), ..replica.clone() };
        let stopped = Task { desired_state: TaskState::Shutdown, ..run.clone() };
        let wanted = [replica, run, stopped].map(|task| show(&task, &Store::default()).desired_state);
        assert_eq!(wanted, ["running", "complete", "shutdown"]);
    }
}

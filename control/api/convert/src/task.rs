//! Converts tasks to their API representation.

use mesh_api::engine::task::{
    AttachedNetwork, AttachedNetworkSpec, ContainerStatus, NetworkAttachment, PortStatus, Task as WireTask,
    TaskCause as WireCause, TaskCondition, TaskStatus,
};
use mesh_api::engine::{Map, Version};
use mesh_core::status::condition::{Assessment, Condition, End};
use mesh_core::store::Store;
use mesh_model::object::{Network, Task, TaskEndpoint, TaskState};
use mesh_status::task::explanation;

use super::generic;
use super::network::split_labels;
use super::service::{show_port, show_task};
use super::service_status::show_cause;
use super::time_text;

/// Converts a task to its API representation.
pub fn show(task: &Task, store: &Store) -> WireTask {
    let attachment = |endpoint: &TaskEndpoint| show_endpoint(endpoint, store);
    WireTask {
        id: task.id.to_string(),
        version: Version {
            index: task.meta.version,
        },
        created_at: time_text(task.meta.created_at),
        updated_at: time_text(task.meta.updated_at),
        name: task.name(),
        labels: Map::new(),
        spec: show_task(&task.spec),
        service_id: task.service.to_string(),
        slot: slot(task),
        node_id: task.node.map_or_default(|node| node.to_string()),
        status: show_status(task, store),
        desired_state: desired_state_name(task).to_owned(),
        generic_resources: generic::show(&task.generic),
        assigned_generic_resources: generic::show(&task.generic),
        networks_attachments: task
            .endpoints
            .iter()
            .filter(|it| it.network != mesh_model::object::GATEWAY_NETWORK)
            .filter_map(attachment)
            .collect(),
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

fn show_condition(condition: Condition<'_>) -> TaskCondition {
    match condition {
        Condition::Serving => TaskCondition::Serving,
        Condition::Unconfirmed(_) => TaskCondition::Unconfirmed,
        Condition::Starting => TaskCondition::Starting,
        Condition::Waiting(_) => TaskCondition::Waiting,
        Condition::Ended(End::Stopping) => TaskCondition::Stopping,
        Condition::Ended(End::Stopped) => TaskCondition::Stopped,
        Condition::Ended(End::Finished | End::Periodic) => TaskCondition::Finished,
        Condition::Ended(End::ExitedEarly | End::Failed) => TaskCondition::Failed,
    }
}

fn show_status(task: &Task, store: &Store) -> TaskStatus {
    let status = &task.status;
    let assessment = Assessment::of(store, task);
    let explanation = explanation(&assessment, store);
    let cause = if explanation.is_none() {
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
        err: explanation.unwrap_or_else(|| status.err.clone()),
        condition: Some(show_condition(assessment.condition)),
        container_status: status.container.as_ref().map(|container| ContainerStatus {
            container_id: container.container_id.clone(),
            pid: u64::from(container.pid),
            exit_code: i64::from(container.exit_code.unwrap_or(0)),
            health: container.health.as_str().to_owned(),
        }),
        port_status: PortStatus {
            ports: task.host_ports.iter().copied().map(show_port).collect(),
        },
    }
}

fn show_endpoint(endpoint: &TaskEndpoint, store: &Store) -> Option<NetworkAttachment> {
    let network: &Network = store.network(endpoint.network)?;
    let (labels, _) = split_labels(network);
    Some(NetworkAttachment {
        network: AttachedNetwork {
            id: network.id.to_string(),
            version: Version {
                index: network.meta.version,
            },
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
    use mesh_core::testing::{VirtualCluster, service_spec, volume};

    use super::*;

    #[test]
    fn job_slots_are_zero_based_in_api_but_one_based_in_task_names() {
        let store = Store::default();
        let replica = show(&samples::task(1, 3), &store);
        assert_eq!((replica.slot, replica.job_iteration), (3, None));
        let run = Task {
            job_iteration: Some(7),
            ..samples::task(1, 1)
        };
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
        assert_eq!(
            show(&cluster.live(service)[0], &cluster.store).local_volumes,
            ["data-1"]
        );
    }

    #[test]
    fn desired_state_of_job_task_is_shown_as_complete() {
        let replica = samples::task(1, 3);
        let run = Task {
            job_iteration: Some(7),
            ..replica.clone()
        };
        let stopped = Task {
            desired_state: TaskState::Shutdown,
            ..run.clone()
        };
        let wanted = [replica, run, stopped].map(|task| show(&task, &Store::default()).desired_state);
        assert_eq!(wanted, ["running", "complete", "shutdown"]);
    }
}

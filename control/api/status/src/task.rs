//! Words the [condition](mesh_core::status::condition) of a task. The core decides, and this module only has the text.

use mesh_core::features::data;
use mesh_core::status;
use mesh_core::status::condition::{Assessment, Binding, Condition, Wait};
use mesh_core::store::Store;
use mesh_model::label::AT_MOST_ONCE;
use mesh_model::object::Task;

/// The hint added to the error text of a task whose volume cannot move, because its node is down.
const MOVE_WITHOUT_DATA_HINT: &str = "set the service label mesh.move-without-data=on to start the task on another node without the volume's data";

/// Returns the error text to show for `task`. That is its [`explanation`], or else the error in its status.
pub fn error_text(task: &Task, store: &Store) -> String {
    explanation(&Assessment::of(store, task), store).unwrap_or_else(|| task.status.err.clone())
}

/// Returns the managers' explanation for a task's condition, or `None` if the task's own status says all there is.
pub fn explanation(assessment: &Assessment<'_>, store: &Store) -> Option<String> {
    let task = assessment.task;
    if let Some(wait) = assessment.waits.first() {
        return describe_wait(*wait, task, store);
    }
    let restarts = task.status.restarts();
    (assessment.condition == Condition::Serving && restarts > 0 && task.status.err.is_empty())
        .then(|| format!("restarted by its node while no manager was reachable (restarts: {restarts})"))
}

/// Explains one `wait` of `task`. Returns `None` if the explanation is the error in the task's status.
fn describe_wait(wait: Wait<'_>, task: &Task, store: &Store) -> Option<String> {
    let err = &task.status.err;
    Some(match wait {
        Wait::AttachedContainer => "waiting until the attached container's node recovers".to_owned(),
        Wait::Volume(name, obstacle) => data::describe_wait(store, name, obstacle),
        Wait::PinnedDirectory(pin) => pin.describe(store, task),
        Wait::Directory => data::describe_directory_wait(store, task),
        Wait::JobResult => {
            let is_scheduled = store.service(task.service).is_some_and(|it| !it.runs_on_update());
            let verb = if is_scheduled { "run" } else { "update --force" };
            format!(
                "waiting for the task's node to report the result; `meshctl service {verb}` runs the job again"
            )
        }
        Wait::OwnNode(node) | Wait::Twin(node) => {
            let node = &node.description.hostname;
            format!(
                "waiting for node {node}, which may still run this replica ({AT_MOST_ONCE}); if the node is off, run \
                 `meshctl node rm {node}`"
            )
        }
        Wait::DataNode => {
            format!(
                "waiting because the node that holds the task's volume is down ({MOVE_WITHOUT_DATA_HINT})"
            )
        }
        Wait::StaleBackend(backend) => status::describe_stale_backend(store, backend),
        Wait::FailedMove(error) => format!("cannot move volume {}: {error}", task.volumes.join(", ")),
        Wait::Move(set) => format!(
            "volume {} is {}",
            task.volumes.join(", "),
            data::describe_move(store, set)?
        ),
        Wait::Placement(Binding::Directories) => {
            format!("{err}: the task must run on the node that has its directories")
        }
        Wait::Placement(Binding::Volumes) => {
            format!("{err}: the task must run on the node that holds its volume (see `meshctl volume move`)")
        }
        Wait::UpdatePostponed => "update postponed until this task's node accepts new tasks".to_owned(),
        Wait::NodeDown(node) => {
            format!(
                "the task's state is unknown, because node {} is down",
                node.description.hostname
            )
        }
        Wait::IngressAddress => "the published ports wait for an address in the ingress network".to_owned(),
        Wait::GatewayAddress => "the routes wait for an address in the gateway's network".to_owned(),
        Wait::Placement(Binding::None) | Wait::Address(_) | Wait::HealthCheck | Wait::Preparation => {
            return None;
        }
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_core::testing::{VirtualCluster, service_spec, volume};
    use mesh_model::object::TaskState;
    use mesh_model::spec::Availability;

    use super::*;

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
        cluster
            .update_node(node, |spec| spec.availability = Availability::Pause)
            .unwrap();
        cluster
            .update_service(service, |spec| spec.task.force_update += 1)
            .unwrap();
        cluster.run_for(Duration::from_secs(2));
        assert_eq!(
            current_error(&cluster),
            "update postponed until this task's node accepts new tasks"
        );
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
        assert!(
            error.starts_with("waiting for volume data, which is on node"),
            "{error}"
        );
        assert!(
            error.contains("which is down; wait for the node, or run `meshctl volume use"),
            "{error}"
        );
    }
}

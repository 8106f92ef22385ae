//! Tests of rolling updates on virtual time, and helpers shared by the submodules.

mod application;
mod canary;
mod equivalence;
mod failures;
mod global;
mod leaders;
mod orders;
mod policy;
mod releases;
mod rollback;
mod rollout;
mod secrets_and_configs;
mod stacks;
mod storm;
mod succession;
mod sweep;
mod targets;

use mesh_model::object::{Service, UpdateState, UpdateStatus};
use mesh_model::spec::{FailureAction, UpdateConfig, UpdateOrder};

use super::*;

const GOOD: &str = "mesh/whoami:1";
const NEXT: &str = "mesh/whoami:2";
const BAD: &str = "mesh/whoami:bad";

/// Returns a cluster with a service of `replicas` tasks running [`GOOD`]. Tasks of the image [`BAD`] fail to start.
fn updating(nodes: u32, replicas: u32, config: UpdateConfig) -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(nodes, 7);
    let broken = Some((TaskState::Starting, TaskState::Failed));
    cluster.set_image_behaviour(
        BAD,
        Behaviour {
            breaks: broken,
            ..Behaviour::default()
        },
    );
    let mut spec = service_spec("web", replicas);
    (spec.update, spec.rollback) = (config, UpdateConfig::default());
    spec.task.restart.delay = secs(1);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, replicas as usize);
    (cluster, service)
}

fn set_image(cluster: &mut VirtualCluster, service: ServiceId, image: &str) {
    cluster
        .update_service(service, |spec| spec.task.container.image = image.to_owned())
        .unwrap();
}

fn object(cluster: &VirtualCluster, service: ServiceId) -> &Service {
    cluster.store.service(service).unwrap()
}

fn update(cluster: &VirtualCluster, service: ServiceId) -> UpdateStatus {
    object(cluster, service).update.clone().expect("an update")
}

fn state_of(cluster: &VirtualCluster, service: ServiceId) -> Option<UpdateState> {
    object(cluster, service)
        .update
        .as_ref()
        .map(|update| update.state)
}

/// Runs the cluster until the update is in `state` and returns the elapsed time. Panics after 300 s.
fn until_state(cluster: &mut VirtualCluster, service: ServiceId, state: UpdateState) -> Duration {
    let took = cluster.run_until(secs(300), |cluster| state_of(cluster, service) == Some(state));
    took.unwrap_or_else(|| panic!("{:#?} {:#?}", update(cluster, service), cluster.live(service)))
}

/// Runs the cluster until a task of `service` is starting.
fn until_starting(cluster: &mut VirtualCluster, service: ServiceId) {
    let is_starting = |task: &Task| task.status.state == TaskState::Starting;
    cluster
        .run_until(secs(60), |it| it.live(service).iter().any(is_starting))
        .unwrap();
}

/// Returns the number of running tasks per image.
fn images(cluster: &VirtualCluster, service: ServiceId) -> BTreeMap<String, usize> {
    let mut images = BTreeMap::new();
    for task in cluster
        .live(service)
        .iter()
        .filter(|task| task.status.state == TaskState::Running)
    {
        *images.entry(task.spec.container.image.clone()).or_default() += 1;
    }
    images
}

fn error_text(outcome: Result<(), crate::command::refusal::Refusal>) -> String {
    outcome.unwrap_err().to_string()
}

fn all(image: &str, count: usize) -> BTreeMap<String, usize> {
    [(image.to_owned(), count)].into()
}

#[test]
fn update_replaces_every_task_and_completes() {
    let (mut cluster, service) = updating(3, 4, UpdateConfig::default());
    let before = ids(&cluster.live(service));
    set_image(&mut cluster, service, NEXT);
    let begun = update(&cluster, service);
    assert_eq!(
        (begun.state, begun.message.as_str()),
        (UpdateState::Updating, "update in progress")
    );
    assert_eq!(
        (begun.slots, begun.started_at, begun.completed_at),
        (4, cluster.now, None)
    );
    let took = until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 4));
    assert!(
        cluster
            .live(service)
            .iter()
            .all(|task| !before.contains(&task.id))
    );
    assert_eq!(slots(&cluster, service), [1, 2, 3, 4]);
    let ended = update(&cluster, service);
    assert_eq!(ended.message, "update completed");
    assert_eq!(ended.failed.len(), 0);
    assert!(cluster.now.since(ended.completed_at.unwrap()) < Duration::from_millis(10));
    assert!(
        (secs(5)..secs(6)).contains(&took),
        "the update should end one monitoring period after the last task starts: {took:?}"
    );
    assert_eq!(cluster.conflicts, 0);
    cluster.check_assignments();
}

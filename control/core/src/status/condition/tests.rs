//! Tests the conditions of tasks, and the counts that follow from them.

use std::time::Duration;

use mesh_model::id::ServiceId;
use mesh_model::label::GATEWAY_CONSTRAINT;
use mesh_model::object::{ContainerStatus, Health};
use mesh_model::port::{Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{
    Availability, NetworkAttachment, RestartCondition, ServiceMode, ServiceSpec, UpdateOrder,
};

use super::*;
use crate::features::gateway::GatewayFault;
use crate::status::rollout::{Completion, Failure, Observer, State};
use crate::status::{Counts, Replica};
use crate::store::{Transaction, Write};
use crate::testing::{Behaviour, VirtualCluster, init_request, network_spec, service_spec, volume};

const SETTLE: Duration = Duration::from_secs(10);

fn start(cluster: &mut VirtualCluster, spec: ServiceSpec) -> ServiceId {
    let id = cluster.create_service(spec).unwrap();
    cluster.run_for(SETTLE);
    id
}

fn published(mut spec: ServiceSpec) -> ServiceSpec {
    spec.endpoint.ports.push(PublishedPort {
        published: None,
        target: std::num::NonZeroU16::MIN,
        protocol: Protocol::Tcp,
        mode: PublishMode::Ingress,
    });
    spec
}

/// Returns a cluster of two nodes in which every task exits with status 0 after a second.
fn exiting() -> VirtualCluster {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.set_behaviour(Behaviour {
        ends: Some((Duration::from_secs(1), TaskState::Complete)),
        ..Behaviour::default()
    });
    cluster
}

fn oldest(cluster: &VirtualCluster, service: ServiceId) -> Assessment<'_> {
    let task = cluster.store.service_tasks(service).min_by_key(|it| it.age());
    Assessment::of(&cluster.store, task.unwrap())
}

fn rollout(cluster: &VirtualCluster, service: ServiceId) -> State<'_> {
    let service = cluster.store.service(service).unwrap();
    Observer::new(0)
        .rollout(&cluster.store, service, cluster.now)
        .state
}

/// Returns the numbers of serving, desired and completed replicas.
fn counts(cluster: &VirtualCluster, service: ServiceId) -> [u64; 3] {
    let service = cluster.store.service(service).unwrap();
    let counts = Counts::of(&cluster.store, service, &Replica::all(&cluster.store, service));
    [counts.serving, counts.desired, counts.completed]
}

#[test]
fn clean_exit_fails_only_what_should_keep_running() {
    use RestartCondition::{Any, None, OnFailure};
    for (is_published, condition, delay, end) in [
        (false, None, 0, End::Finished),
        (false, OnFailure, 0, End::Finished),
        (false, Any, 5, End::ExitedEarly),
        (false, Any, 120, End::Periodic),
        (true, None, 0, End::ExitedEarly),
        (true, OnFailure, 120, End::ExitedEarly),
        (true, Any, 120, End::ExitedEarly),
    ] {
        let mut cluster = exiting();
        let mut spec = service_spec("web", 1);
        spec.task.restart.condition = condition;
        spec.task.restart.delay = Duration::from_secs(delay);
        let id = start(&mut cluster, if is_published { published(spec) } else { spec });
        assert_eq!(
            oldest(&cluster, id).condition,
            Condition::Ended(end),
            "{is_published} {condition:?}"
        );
    }
}

#[test]
fn published_service_that_exits_fails_its_rollout() {
    for (mode, desired) in [
        (ServiceMode::Replicated { replicas: 1 }, 1),
        (ServiceMode::Global, 2),
    ] {
        let mut cluster = exiting();
        let mut spec = service_spec("once", 1);
        spec.mode = mode;
        spec.task.restart.condition = RestartCondition::OnFailure;
        let once = start(&mut cluster, spec.clone());
        assert_eq!(rollout(&cluster, once), State::Complete(Completion::Finished));
        spec.name = "web".parse().unwrap();
        let web = start(&mut cluster, published(spec));
        assert!(matches!(rollout(&cluster, web), State::Failed(Failure::Task(_))));
        assert_eq!(counts(&cluster, web), [0, desired, 0]);
    }
}

#[test]
fn published_service_without_node_fails_its_rollout() {
    let mut cluster = VirtualCluster::new(1, 1);
    let mut spec = published(service_spec("web", 1));
    spec.mode = ServiceMode::Global;
    spec.task
        .placement
        .constraints
        .push("node.hostname==n9".parse().unwrap());
    let id = start(&mut cluster, spec);
    assert_eq!(rollout(&cluster, id), State::Failed(Failure::NoEligibleNode));
}

#[test]
fn routed_service_without_gateway_node_fails_its_rollout() {
    let mut init = init_request();
    init.spec
        .labels
        .extend([(GATEWAY_CONSTRAINT.to_owned(), "node.labels.edge==1".to_owned())]);
    let mut cluster = VirtualCluster::with(init, 1, 1);
    let mut spec = service_spec("web", 1);
    spec.labels
        .extend([("mesh.http".to_owned(), "a.test:80".to_owned())]);
    let id = start(&mut cluster, spec);
    assert_eq!(
        rollout(&cluster, id),
        State::Failed(Failure::Gateway(GatewayFault::NoNode))
    );
}

#[test]
fn silent_task_is_proven_by_time_unless_it_should_listen() {
    for (spec, is_unproven_later) in [
        (service_spec("web", 1), false),
        (published(service_spec("web", 1)), true),
    ] {
        let mut cluster = VirtualCluster::new(1, 1);
        let id = start(&mut cluster, spec);
        let mut task = cluster.live(id).remove(0);
        let started = task.running_at.unwrap();
        task.status.container = Some(ContainerStatus::default());
        let writes = vec![Write::update(task.into())];
        cluster
            .commit(&Transaction {
                at: cluster.now,
                writes,
            })
            .unwrap();
        let service = cluster.store.service(id).unwrap();
        let is_unproven = |millis| {
            let now = started + Duration::from_millis(millis);
            Observer::new(0)
                .rollout(&cluster.store, service, now)
                .has_unproven_task
        };
        assert_eq!(
            [500, 2000, 6000].map(is_unproven),
            [true, is_unproven_later, false]
        );
    }
}

#[test]
fn health_decides_condition_of_running_task() {
    let mut cluster = VirtualCluster::new(1, 1);
    let id = start(&mut cluster, service_spec("web", 1));
    let mut task = cluster.live(id).remove(0);
    for (health, condition) in [
        (Health::Healthy, Condition::Serving),
        (Health::Starting, Condition::Starting),
        (Health::Failing, Condition::Waiting(Wait::HealthCheck)),
        (Health::Unhealthy, Condition::Ended(End::Stopping)),
        (Health::Stopping, Condition::Ended(End::Stopping)),
    ] {
        task.status.container = Some(ContainerStatus {
            health,
            pid: 1,
            ..ContainerStatus::default()
        });
        assert_eq!(Condition::of(&cluster.store, &task), condition);
    }
}

#[test]
fn task_with_volume_waits_for_its_node() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut spec = service_spec("db", 1);
    spec.task.container.options.mounts = vec![volume("data")];
    let id = start(&mut cluster, spec);
    let node = cluster.live(id)[0].node.unwrap();
    cluster
        .update_node(node, |spec| spec.availability = Availability::Pause)
        .unwrap();
    cluster
        .update_service(id, |spec| spec.task.force_update += 1)
        .unwrap();
    cluster.run_for(SETTLE);
    let held = oldest(&cluster, id);
    assert_eq!(
        (held.condition, held.waits),
        (Condition::Serving, vec![Wait::UpdatePostponed])
    );
    cluster.silence(node);
    cluster.run_for(SETTLE);
    let lost = oldest(&cluster, id);
    assert_eq!(lost.condition, Condition::Unconfirmed(Doubt::NodeLost));
    assert!(
        matches!(lost.waits[..], [Wait::Volume("data", _), Wait::DataNode, ..]),
        "{:?}",
        lost.waits
    );
    assert_eq!(counts(&cluster, id), [0, 1, 0]);
}

#[test]
fn task_without_address_names_the_full_network() {
    let mut cluster = VirtualCluster::new(1, 1);
    let mut spec = published(service_spec("web", 6));
    for (name, subnet) in [("large", "10.8.0.0/24"), ("small", "10.9.0.0/29")] {
        let mut network = network_spec(name);
        network.subnet = Some(subnet.parse().unwrap());
        spec.task.networks.push(NetworkAttachment {
            network: cluster.create_network(network).unwrap(),
            aliases: Vec::new(),
        });
    }
    let small = spec.task.networks[1].network;
    let id = start(&mut cluster, spec);
    let waiting = Condition::Waiting(Wait::Address(cluster.store.network(small).unwrap()));
    let tasks = cluster.store.service_tasks(id);
    assert_eq!(
        tasks
            .filter(|it| Condition::of(&cluster.store, it) == waiting)
            .count(),
        2
    );
    assert_eq!(counts(&cluster, id), [4, 6, 0]);
}

#[test]
fn replica_counts_once_while_its_tasks_overlap() {
    for mode in [ServiceMode::Replicated { replicas: 2 }, ServiceMode::Global] {
        let mut cluster = VirtualCluster::new(2, 1);
        let mut spec = service_spec("web", 2);
        spec.mode = mode;
        spec.update.order = UpdateOrder::StartFirst;
        let id = start(&mut cluster, spec);
        cluster
            .update_service(id, |spec| spec.task.force_update += 1)
            .unwrap();
        let is_off = |it: &VirtualCluster| counts(it, id) != [2, 2, 0];
        assert_eq!(cluster.run_until(Duration::from_mins(1), is_off), None);
    }
}

#[test]
fn stopping_tasks_are_not_counted() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.set_behaviour(Behaviour {
        stop: Duration::from_secs(5),
        ..Behaviour::default()
    });
    let id = start(&mut cluster, service_spec("web", 3));
    cluster.scale_service(id, 1).unwrap();
    cluster.run_for(Duration::from_secs(1));
    let tasks = cluster.store.service_tasks(id);
    let stopping = tasks.filter(|it| End::of(&cluster.store, it) == Some(End::Stopping));
    assert_eq!((stopping.count(), counts(&cluster, id)), (2, [1, 1, 0]));
}

#[test]
fn completed_job_tasks_are_not_desired() {
    let replicated = ServiceMode::ReplicatedJob {
        max_concurrent: 4,
        total_completions: 5,
    };
    for (mode, running, done) in [
        (replicated, [4, 4, 0], [0, 4, 5]),
        (ServiceMode::GlobalJob, [2, 2, 0], [0, 0, 2]),
    ] {
        let mut cluster = exiting();
        let mut spec = published(service_spec("job", 1));
        spec.mode = mode;
        let id = cluster.create_service(spec).unwrap();
        cluster.run_until(SETTLE, |it| counts(it, id) == running).unwrap();
        cluster.run_for(SETTLE);
        assert_eq!(counts(&cluster, id), done);
        assert_eq!(rollout(&cluster, id), State::Complete(Completion::JobComplete));
    }
}

//! Tests of silent and stale nodes, and of a restored cluster.

use mesh_model::label::{AT_MOST_ONCE, IGNORE_IF_STALE};
use mesh_model::object::{NodeState, Silence, UpdateState};
use mesh_model::spec::{NetworkAttachment, ServiceSpec, UpdateOrder};

use super::*;
use crate::status::condition::Wait;
use crate::status::failed_task;
use crate::testing::{network_spec, volume};

fn slow_starts(cluster: &mut VirtualCluster) {
    cluster.set_behaviour(Behaviour {
        step: secs(1),
        ..Behaviour::default()
    });
}

fn task_on(cluster: &VirtualCluster, service: ServiceId, number: u128) -> Task {
    cluster
        .live(service)
        .into_iter()
        .find(|task| task.node == Some(node(number)))
        .unwrap()
}

fn is_live(cluster: &VirtualCluster, task: &Task) -> bool {
    cluster.store.task(task.id).is_some_and(|it| it.may_run())
}

#[test]
fn silent_task_is_stopped_only_once_replacement_is_ready() {
    let (mut cluster, web) = running(3, 3);
    slow_starts(&mut cluster);
    let old = task_on(&cluster, web, 3);
    cluster.silence(node(3));
    let replaced = cluster.run_until(secs(60), |it| it.live(web).len() == 4).unwrap();
    assert!(replaced <= secs(10), "{replaced:?}");
    cluster.run_for(secs(4));
    assert!(is_live(&cluster, &old));
    cluster.run_for(secs(2));
    assert!(!is_live(&cluster, &old));
    assert_eq!(cluster.running(web), 3);
}

#[test]
fn returning_task_is_kept_and_its_replacement_forgotten() {
    let (mut cluster, web) = running(3, 3);
    slow_starts(&mut cluster);
    let before = ids(&cluster.live(web));
    cluster.silence(node(3));
    cluster.run_for(secs(12));
    cluster.resume(node(3));
    cluster.run_for(secs(10));
    assert_eq!(
        cluster
            .store
            .service_tasks(web)
            .map(|it| it.id)
            .collect::<Vec<_>>(),
        before
    );
}

#[test]
fn replacement_survives_return_of_rebooted_node() {
    let (mut cluster, web) = running(3, 3);
    slow_starts(&mut cluster);
    let old = task_on(&cluster, web, 3);
    cluster.silence(node(3));
    cluster.run_for(secs(12));
    let replacement = cluster
        .live(web)
        .into_iter()
        .find(|it| it.slot == old.slot && it.id != old.id)
        .unwrap();
    let now = cluster.now;
    cluster.agent(node(3)).crash(now);
    cluster.resume(node(3));
    cluster.run_for(secs(10));
    assert!(is_live(&cluster, &replacement) && !is_live(&cluster, &old));
}

#[test]
fn leader_that_loses_most_workers_waits_longer() {
    let (mut cluster, web) = running(3, 3);
    let before = ids(&cluster.live(web));
    for number in [2, 3] {
        cluster.silence(node(number));
    }
    cluster.run_for(secs(60));
    assert_eq!(cluster.node(node(2)).status.silence, Silence::Widespread);
    cluster.new_leader();
    cluster.run_for(secs(55));
    assert_eq!(ids(&cluster.live(web)), before);
    cluster.run_for(secs(10));
    assert_eq!(
        cluster.running_on(node(1)).len(),
        3,
        "the tasks are replaced in the end"
    );

    cluster.resume(node(2));
    cluster.run_for(secs(3));
    cluster.resume(node(3));
    cluster.run_for(secs(15));
    assert_eq!(ids(&cluster.live(web)), before, "the placement is as it was");
}

#[test]
fn worker_that_stays_away_after_widespread_silence_loses_its_tasks() {
    let (mut cluster, web) = running(3, 3);
    for number in [2, 3] {
        cluster.silence(node(number));
    }
    cluster.run_for(secs(200));
    cluster.resume(node(2));
    cluster.run_for(secs(15));
    assert_eq!(by_node(&cluster, web), [(node(1), 2), (node(2), 1)].into());
}

fn singleton() -> (VirtualCluster, ServiceId, Task) {
    let mut cluster = VirtualCluster::new(2, 7);
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Pause)
        .unwrap();
    let mut spec = service_spec("cron", 1);
    spec.labels.insert(AT_MOST_ONCE.to_owned(), "on".to_owned());
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Active)
        .unwrap();
    let task = task_on(&cluster, service, 2);
    (cluster, service, task)
}

#[test]
fn singleton_waits_until_its_node_is_removed() {
    type Change = fn(&mut VirtualCluster, ServiceId);
    let changes: [Change; 4] = [
        |_, _| {},
        |cluster, id| {
            cluster
                .update_service(id, |spec| spec.task.force_update += 1)
                .unwrap();
        },
        |cluster, _| {
            cluster
                .update_node(node(2), |spec| spec.availability = Availability::Drain)
                .unwrap();
        },
        |cluster, id| {
            cluster.scale_service(id, 0).unwrap();
            cluster.run_for(SOON);
            cluster.scale_service(id, 1).unwrap();
        },
    ];
    for change in changes {
        let (mut cluster, service, _) = singleton();
        cluster.silence(node(2));
        cluster.run_for(secs(20));
        change(&mut cluster, service);
        cluster.run_for(secs(600));
        assert_eq!(cluster.running_on(node(1)), []);
        cluster.remove_node(node(2), false).unwrap();
        cluster.run_for(SOON);
        assert_eq!(cluster.running_on(node(1)).len(), 1);
    }
}

#[test]
fn singleton_refuses_overlapping_replacements_and_tells_its_node() {
    let (mut cluster, service, task) = singleton();
    assert!(
        cluster
            .update_service(service, |spec| spec.update.order = UpdateOrder::StartFirst)
            .is_err()
    );
    assert!(cluster.rebalance_service(service, 1).is_err());
    assert!(cluster.running_on(node(2))[0].restart_labels.at_most_once);
    cluster
        .update_service(service, |spec| spec.labels = [].into())
        .unwrap();
    cluster.run_for(SOON);
    let assigned = &cluster.running_on(node(2))[0];
    assert_eq!(
        (assigned.id, assigned.restart_labels.at_most_once),
        (task.id, false)
    );
}

/// Returns a cluster with a database on node 3 and its client `api` on node 2, and the IDs of the two services.
fn application(order: UpdateOrder) -> (VirtualCluster, ServiceId, ServiceId) {
    let mut cluster = VirtualCluster::new(4, 7);
    let network = cluster.create_network(network_spec("net")).unwrap();
    let mut create_on = |number: u128, mut spec: ServiceSpec| {
        let others = || (1..=4).filter(move |other| *other != number);
        for other in others() {
            cluster
                .update_node(node(other), |it| it.availability = Availability::Pause)
                .unwrap();
        }
        spec.task.networks.push(NetworkAttachment {
            network,
            aliases: Vec::new(),
        });
        let service = cluster.create_service(spec).unwrap();
        converge(&mut cluster, service, 1);
        for other in others() {
            cluster
                .update_node(node(other), |it| it.availability = Availability::Active)
                .unwrap();
        }
        service
    };
    let (mut database, mut api) = (service_spec("db", 1), service_spec("api", 1));
    database.task.container.options.mounts.push(volume("data"));
    api.update.order = order;
    let (database, api) = (create_on(3, database), create_on(2, api));
    (cluster, database, api)
}

fn hang(cluster: &mut VirtualCluster, number: u128) {
    cluster.silence(node(number));
    cluster.run_for(secs(4));
    cluster.report_reachable(node(1), &[node(number)]);
    cluster.run_for(secs(1));
}

fn update_state(cluster: &VirtualCluster, service: ServiceId) -> UpdateState {
    cluster
        .store
        .service(service)
        .unwrap()
        .update
        .as_ref()
        .unwrap()
        .state
}

#[test]
fn update_waits_for_stale_node_with_only_backend() {
    let remedies: [fn(&mut VirtualCluster); 3] = [
        |cluster| cluster.resume(node(3)),
        |cluster| cluster.report_reachable(node(1), &[]),
        |cluster| {
            let ignore = |it: &mut mesh_model::spec::NodeSpec| {
                drop(it.labels.insert(IGNORE_IF_STALE.into(), "on".into()));
            };
            cluster.update_node(node(3), ignore).unwrap();
        },
    ];
    for (order, remedy) in [UpdateOrder::StopFirst, UpdateOrder::StartFirst]
        .into_iter()
        .cycle()
        .zip(remedies)
    {
        let (mut cluster, _, api) = application(order);
        let old = task_on(&cluster, api, 2);
        hang(&mut cluster, 3);
        cluster
            .update_service(api, |spec| spec.task.force_update += 1)
            .unwrap();
        cluster.run_for(secs(60));
        cluster.new_leader();
        cluster.run_for(secs(1));
        cluster.report_reachable(node(1), &[node(3)]);
        cluster.run_for(secs(60));
        assert_eq!(
            (ids(&cluster.live(api)), update_state(&cluster, api)),
            (vec![old.id], UpdateState::Updating)
        );
        let waits = Wait::all(&cluster.store, cluster.store.task(old.id).unwrap());
        assert!(
            matches!(waits[..], [Wait::StaleBackend(it)] if it.node == Some(node(3)) && it.service_name.as_str() == "db"),
            "{waits:?}"
        );
        remedy(&mut cluster);
        cluster.run_for(secs(30));
        assert_eq!(
            (is_live(&cluster, &old), update_state(&cluster, api)),
            (false, UpdateState::Completed)
        );
    }
}

#[test]
fn node_that_becomes_stale_during_update_keeps_old_task_running() {
    let (mut cluster, _, api) = application(UpdateOrder::StartFirst);
    cluster.set_behaviour(Behaviour {
        step: secs(2),
        ..Behaviour::default()
    });
    let old = task_on(&cluster, api, 2);
    cluster
        .update_service(api, |spec| spec.task.force_update += 1)
        .unwrap();
    hang(&mut cluster, 3);
    cluster.run_for(secs(60));
    assert_eq!(
        (is_live(&cluster, &old), update_state(&cluster, api)),
        (true, UpdateState::Updating)
    );
    cluster.resume(node(3));
    cluster.run_for(secs(30));
    assert_eq!(
        (is_live(&cluster, &old), update_state(&cluster, api)),
        (false, UpdateState::Completed)
    );
}

#[test]
fn drain_waits_for_stale_node_but_failover_does_not() {
    let (mut cluster, _, api) = application(UpdateOrder::StopFirst);
    let old = task_on(&cluster, api, 2);
    hang(&mut cluster, 3);
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(60));
    assert_eq!(ids(&cluster.live(api)), [old.id]);
    cluster.silence(node(2));
    cluster.run_for(secs(15));
    assert_eq!((cluster.running(api), is_live(&cluster, &old)), (1, false));
}

#[test]
fn restore_adopts_only_tasks_with_same_spec() {
    let (mut cluster, database, api) = application(UpdateOrder::StopFirst);
    let backup = cluster.store.clone();
    let first = task_on(&cluster, database, 3);
    end(&mut cluster, &first, TaskState::Failed);
    cluster
        .update_service(api, |spec| spec.task.force_update += 1)
        .unwrap();
    cluster.run_for(secs(30));
    let (restarted, updated) = (cluster.live(database).remove(0), cluster.live(api).remove(0));
    assert!(backup.task(restarted.id).is_none());
    cluster.restore(&backup);
    cluster.run_for(secs(30));
    let adopted = cluster.live(database).remove(0);
    assert_eq!(
        (adopted.id, &adopted.endpoints),
        (restarted.id, &restarted.endpoints)
    );
    assert!(adopted.accepts_connections());
    assert_eq!((cluster.running(api), is_live(&cluster, &updated)), (1, false));
    cluster.check_assignments();
}

#[test]
fn restored_leader_sends_no_assignments_until_nodes_have_reported() {
    let (mut cluster, _, api) = application(UpdateOrder::StopFirst);
    let backup = cluster.store.clone();
    cluster.silence(node(4));
    cluster.restore(&backup);
    let sent = cluster.sent.full + cluster.sent.increments;
    cluster.run_for(secs(14));
    assert_eq!(cluster.sent.full + cluster.sent.increments, sent);
    assert_eq!(cluster.node(node(2)).status.state, NodeState::Ready);
    cluster.run_for(secs(3));
    assert_eq!(cluster.running(api), 1);
    cluster.check_assignments();
}

#[test]
fn restore_does_not_adopt_task_on_old_generation_of_volume() {
    let (mut cluster, database, _) = application(UpdateOrder::StopFirst);
    let (backup, first) = (cluster.store.clone(), task_on(&cluster, database, 3));
    end(&mut cluster, &first, TaskState::Failed);
    cluster.run_for(secs(30));
    let restarted = cluster.live(database).remove(0);
    let mut newer = cluster.disk(node(3)).copies["data"];
    newer.copy.stamp = newer.copy.stamp.map(mesh_model::object::Stamp::next);
    cluster.disk(node(4)).copies.insert("data".to_owned(), newer);
    cluster.restore(&backup);
    cluster.run_for(secs(30));
    assert!(cluster.store.task(restarted.id).is_none());
    assert_eq!(cluster.running_on(node(3)), []);
}

#[test]
fn workers_that_died_together_block_nothing_and_are_given_up() {
    let (mut cluster, _, api) = application(UpdateOrder::StopFirst);
    let web = cluster.create_service(service_spec("web", 4)).unwrap();
    converge(&mut cluster, web, 4);
    for number in [3, 4] {
        cluster.silence(node(number));
    }
    cluster.run_for(secs(20));
    cluster
        .update_service(api, |spec| spec.task.force_update += 1)
        .unwrap();
    cluster.run_for(secs(200));
    assert_eq!(
        (update_state(&cluster, api), cluster.live(web).len()),
        (UpdateState::Completed, 6)
    );
    cluster.run_for(Duration::from_mins(15));
    assert_eq!(
        by_node(&cluster, web).into_keys().collect::<Vec<_>>(),
        [node(1), node(2)]
    );
}

#[test]
fn relaxed_placement_lets_replacement_of_dead_task_start() {
    let mut cluster = VirtualCluster::new(2, 7);
    let mut spec = service_spec("web", 2);
    spec.task.placement.max_replicas_per_node = 1;
    let web = cluster.create_service(spec).unwrap();
    converge(&mut cluster, web, 2);
    cluster.silence(node(2));
    cluster.run_for(secs(15));
    cluster
        .update_service(web, |spec| spec.task.placement.max_replicas_per_node = 2)
        .unwrap();
    cluster.run_for(secs(30));
    assert_eq!(by_node(&cluster, web), [(node(1), 2)].into());
}

#[test]
fn failed_replacement_of_silent_task_is_reported() {
    let job = ServiceMode::ReplicatedJob {
        max_concurrent: 2,
        total_completions: 2,
    };
    for mode in [ServiceMode::Replicated { replicas: 2 }, job] {
        let mut cluster = VirtualCluster::new(2, 7);
        let mut spec = ServiceSpec {
            mode,
            ..service_spec("web", 2)
        };
        spec.task.restart.max_attempts = 1;
        let web = cluster.create_service(spec).unwrap();
        converge(&mut cluster, web, 2);
        let breaks = Some((TaskState::Starting, TaskState::Failed));
        cluster.set_behaviour(Behaviour {
            breaks,
            ..Behaviour::default()
        });
        cluster.silence(node(2));
        cluster.run_for(secs(30));
        assert!(
            failed_task(&cluster.store, cluster.store.service(web).unwrap()).is_some(),
            "{mode:?}"
        );
    }
}

fn singleton_spec() -> ServiceSpec {
    let mut spec = service_spec("singleton", 1);
    spec.labels.insert(AT_MOST_ONCE.to_owned(), "on".to_owned());
    spec
}

/// Runs the cluster for 30 seconds, and returns the highest number of tasks that ran at once.
fn most_running(cluster: &mut VirtualCluster) -> usize {
    let mut most = 0;
    for _ in 0..300 {
        cluster.run_for(Duration::from_millis(100));
        let count = |number| cluster.agent(node(number)).running().count();
        most = most.max((1..=3).map(count).sum());
    }
    most
}

#[test]
fn restored_singleton_waits_for_task_that_cannot_be_adopted() {
    let mut cluster = VirtualCluster::new(3, 7);
    slow_starts(&mut cluster);
    let service = cluster.create_service(singleton_spec()).unwrap();
    converge(&mut cluster, service, 1);
    let backup = cluster.store.clone();
    cluster
        .update_service(service, |spec| spec.task.force_update += 1)
        .unwrap();
    cluster.run_for(secs(30));
    let updated = cluster.live(service).remove(0);
    cluster.restore(&backup);
    cluster
        .run_until(secs(20), |it| it.store.task(updated.id).is_some())
        .unwrap();
    assert_eq!(
        cluster.store.task(updated.id).unwrap().desired_state,
        TaskState::Shutdown
    );
    assert_eq!(most_running(&mut cluster), 1);
    assert_eq!(
        (cluster.running(service), is_live(&cluster, &updated)),
        (1, false)
    );
}

#[test]
fn recreated_singleton_waits_for_silent_task_of_removed_service() {
    let mut cluster = VirtualCluster::new(3, 7);
    cluster
        .update_node(node(1), |it| it.availability = Availability::Drain)
        .unwrap();
    let removed = cluster.create_service(singleton_spec()).unwrap();
    converge(&mut cluster, removed, 1);
    let silent = cluster.live(removed)[0].node.unwrap();
    cluster.silence(silent);
    cluster.run_for(secs(20));
    cluster.remove_service(removed).unwrap();
    let service = cluster.create_service(singleton_spec()).unwrap();
    assert_eq!((most_running(&mut cluster), cluster.running(service)), (1, 0));
    cluster.resume(silent);
    assert_eq!((most_running(&mut cluster), cluster.running(service)), (1, 1));
}

#[test]
fn restore_adopts_tasks_that_were_pending_in_backup() {
    let mut cluster = VirtualCluster::new(3, 7);
    let set_all = |cluster: &mut VirtualCluster, numbers: &[u128], availability| {
        for number in numbers {
            cluster
                .update_node(node(*number), |it| it.availability = availability)
                .unwrap();
        }
    };
    set_all(&mut cluster, &[1, 2, 3], Availability::Pause);
    let mut spec = service_spec("web", 3);
    let network = cluster.create_network(network_spec("net")).unwrap();
    spec.task.networks.push(NetworkAttachment {
        network,
        aliases: Vec::new(),
    });
    let web = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(1));
    let backup = cluster.store.clone();
    set_all(&mut cluster, &[2], Availability::Active);
    converge(&mut cluster, web, 3);
    let before = ids(&cluster.live(web));
    cluster.restore(&backup);
    cluster.run_for(secs(30));
    assert_eq!(ids(&cluster.live(web)), before);
    assert!(
        cluster
            .live(web)
            .iter()
            .all(|task| task.node == Some(node(2)) && task.accepts_connections())
    );
    cluster.check_assignments();
}

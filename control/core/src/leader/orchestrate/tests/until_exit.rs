//! Tests of the label `mesh.until-exit`.

use mesh_model::label::UNTIL_EXIT;
use mesh_model::object::{ContainerStatus, Health, UpdateState};

use super::*;
use crate::status::finished_replicas;

fn started(condition: RestartCondition) -> (VirtualCluster, ServiceId, Task) {
    let mut cluster = VirtualCluster::new(3, 5);
    let mut spec = service_spec("seed", 1);
    spec.task.restart.condition = condition;
    spec.task
        .container
        .labels
        .insert(UNTIL_EXIT.to_owned(), "on".to_owned());
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    let task = cluster.live(service)[0].clone();
    (cluster, service, task)
}

fn drain(cluster: &mut VirtualCluster, task: &Task) {
    cluster
        .update_node(task.node.unwrap(), |spec| spec.availability = Availability::Drain)
        .unwrap();
}

#[test]
fn interrupted_task_is_replaced_under_every_condition() {
    let interruptions: [fn(&mut VirtualCluster, &Task); 4] = [
        drain,
        |cluster, task| cluster.silence(task.node.unwrap()),
        |cluster, task| end(cluster, task, TaskState::Shutdown),
        |cluster, task| {
            let mut task = task.clone();
            task.status.state = TaskState::Failed;
            task.status.container = Some(ContainerStatus {
                container_id: String::new(),
                pid: 0,
                exit_code: Some(0),
                health: Health::Unhealthy,
                ..ContainerStatus::default()
            });
            let writes = vec![crate::store::Write::update(task.into())];
            cluster
                .commit(&crate::store::Transaction {
                    at: cluster.now,
                    writes,
                })
                .unwrap();
        },
    ];
    for condition in [RestartCondition::None, RestartCondition::OnFailure] {
        for (at, interrupt) in interruptions.iter().enumerate() {
            let (mut cluster, service, task) = started(condition);
            interrupt(&mut cluster, &task);
            cluster.run_for(secs(120));
            assert_eq!(cluster.running(service), 1, "{condition:?} {at}");
            assert_ne!(cluster.live(service)[0].id, task.id);
        }
    }
}

#[test]
fn exited_task_stays_ended_when_its_node_is_drained() {
    for (condition, state, finished) in [
        (RestartCondition::OnFailure, TaskState::Complete, 1),
        (RestartCondition::None, TaskState::Failed, 0),
    ] {
        let (mut cluster, service, task) = started(condition);
        end(&mut cluster, &task, state);
        cluster.run_for(secs(1));
        drain(&mut cluster, &task);
        cluster.new_leader();
        cluster.run_for(secs(60));
        assert_eq!(cluster.store.service_tasks(service).count(), 1);
        assert_eq!(
            finished_replicas(&cluster.store, cluster.store.service(service).unwrap()),
            finished
        );
    }
}

#[test]
fn exit_pauses_update_unless_both_versions_finish() {
    for (has_finished, state, result) in [
        (true, TaskState::Complete, UpdateState::Completed),
        (true, TaskState::Failed, UpdateState::Paused),
        (false, TaskState::Complete, UpdateState::Paused),
    ] {
        let (mut cluster, service, task) = started(RestartCondition::OnFailure);
        if has_finished {
            end(&mut cluster, &task, TaskState::Complete);
        }
        cluster.run_for(secs(1));
        cluster
            .update_service(service, |spec| spec.task.force_update += 1)
            .unwrap();
        cluster
            .run_until(secs(60), |it| {
                it.live(service).iter().all(|live| live.id != task.id)
            })
            .unwrap();
        converge(&mut cluster, service, 1);
        let task = cluster.live(service)[0].clone();
        end(&mut cluster, &task, state);
        cluster.run_for(secs(60));
        assert_eq!(
            cluster
                .store
                .service(service)
                .unwrap()
                .update
                .as_ref()
                .unwrap()
                .state,
            result
        );
    }
}

//! Tests for how an update affects a service's versions, previous spec and update status.

use mesh_model::object::{JobStatus, Rebalance, Service};

use super::*;

fn object(fixture: &Fixture, id: ServiceId) -> &Service {
    fixture.store.service(id).unwrap()
}

#[test]
fn spec_version_increments_only_when_update_affects_tasks() {
    let cases: Vec<(Change, u64)> = vec![
        (|spec| drop(spec.labels.insert("a".into(), "b".into())), 1),
        (|spec| spec.mode = ServiceMode::Replicated { replicas: 3 }, 1),
        (|spec| spec.rollback.parallelism = 4, 1),
        (|spec| spec.task.container.image = "mesh/whoami:2".into(), 2),
        (|spec| spec.task.container.image = "mesh/whoami:2".into(), 2),
        (|spec| spec.task.force_update += 1, 3),
        (|spec| spec.endpoint.ports.push(tcp(8080)), 3),
        (|spec| spec.endpoint.ports.push(tcp(8081)), 3),
        (|spec| spec.endpoint.ports.clear(), 3),
        (|spec| spec.endpoint.ports.push(tcp(8080)), 3),
        (
            |spec| {
                spec.endpoint
                    .ports
                    .push(port(80, PublishMode::Host, Protocol::Tcp));
            },
            4,
        ),
        (
            |spec| spec.task.placement.constraints = vec!["node.role==worker".parse().unwrap()],
            5,
        ),
    ];
    let mut fixture = Fixture::new();
    let id = fixture.service(service_spec("web", 1)).unwrap();
    for (at, (change, version)) in cases.into_iter().enumerate() {
        fixture.update(id, change).unwrap();
        assert_eq!(object(&fixture, id).spec_version, version, "change {at}");
        assert_eq!(
            object(&fixture, id).update.is_some(),
            version > 1,
            "an update starts before the first task exists"
        );
    }
}

#[test]
fn update_saves_previous_spec_unless_nothing_changed() {
    let mut fixture = Fixture::new();
    let id = fixture.service(service_spec("web", 1)).unwrap();
    assert_eq!(object(&fixture, id).previous_spec, None);
    for replicas in [2, 3] {
        let before = object(&fixture, id).spec.clone();
        fixture
            .update(id, |spec| spec.mode = ServiceMode::Replicated { replicas })
            .unwrap();
        assert_eq!(object(&fixture, id).previous_spec.as_deref(), Some(&before));
        fixture.update(id, |_| {}).unwrap();
        assert_eq!(
            object(&fixture, id).previous_spec.as_deref(),
            Some(&before),
            "a no-op update keeps the previous spec"
        );
    }
}

#[test]
fn outdated_version_number_is_accepted_if_only_service_status_changed() {
    let mut fixture = Fixture::new();
    let id = fixture.service(service_spec("web", 1)).unwrap();
    let read = object(&fixture, id).clone();
    let mut written = read.clone();
    let moving = std::collections::BTreeSet::new();
    written.rebalance = Some(Rebalance {
        parallelism: 1,
        started_at: AT,
        moving,
        moved: 0,
    });
    fixture.apply(&Transaction {
        at: AT,
        writes: vec![crate::store::Write::update(written.into())],
    });
    assert_ne!(object(&fixture, id).meta.version, read.meta.version);
    let spec = ServiceSpec {
        mode: ServiceMode::Replicated { replicas: 2 },
        ..read.spec.clone()
    };
    let update = |fixture: &Fixture, spec| update_service(&fixture.store, id, read.meta.version, spec, AT);
    let updated = update(&fixture, spec.clone()).unwrap();
    fixture.apply(&updated);
    let stale = update(&fixture, spec);
    assert_eq!(
        kind_and_message(stale).0,
        RefusalKind::OutOfSequence,
        "a spec change makes the version stale"
    );
}

#[test]
fn rollback_fails_if_service_has_no_previous_spec_or_version_is_stale() {
    let mut fixture = Fixture::new();
    let missing = ServiceId::from_bits(9);
    assert_eq!(
        kind_and_message(rollback_service(&fixture.store, missing, 1, AT)).0,
        RefusalKind::NotFound
    );
    let id = fixture.service(service_spec("web", 1)).unwrap();
    let version = object(&fixture, id).meta.version;
    let refusal = format!("service {id} does not have a previous spec");
    assert_eq!(
        kind_and_message(rollback_service(&fixture.store, id, version, AT)),
        (RefusalKind::FailedPrecondition, refusal)
    );
    fixture.update(id, |spec| spec.task.force_update = 1).unwrap();
    let stale = rollback_service(&fixture.store, id, version, AT);
    assert_eq!(
        kind_and_message(stale),
        (RefusalKind::OutOfSequence, "update out of sequence".into())
    );
}

#[test]
fn rollback_fails_if_previous_spec_uses_network_that_was_removed() {
    let mut fixture = Fixture::new();
    let net = fixture.network(network_spec("net")).unwrap();
    let id = fixture.service(joining("web", &[net])).unwrap();
    fixture.update(id, |spec| spec.task.networks.clear()).unwrap();
    let gone = remove_network(&fixture.store, net, AT).unwrap();
    fixture.apply(&gone);
    let back = rollback_service(&fixture.store, id, object(&fixture, id).meta.version, AT);
    assert_eq!(
        kind_and_message(back),
        (RefusalKind::NotFound, format!("network {net} not found"))
    );
}

#[test]
fn changing_task_spec_of_job_starts_new_iteration() {
    let mut fixture = Fixture::new();
    let mut spec = service_spec("job", 1);
    spec.mode = ServiceMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 3,
    };
    let id = fixture.service(spec).unwrap();
    let later = Timestamp(99);
    let change = |fixture: &mut Fixture, change: Change| {
        let old = object(fixture, id).clone();
        let mut spec = old.spec.clone();
        change(&mut spec);
        let transaction = update_service(&fixture.store, id, old.meta.version, spec, later).unwrap();
        fixture.apply(&transaction);
        assert_eq!(object(fixture, id).update, None);
        object(fixture, id).job.unwrap()
    };
    let first = JobStatus {
        iteration: 0,
        last_execution: AT,
    };
    assert_eq!(
        change(&mut fixture, |spec| drop(
            spec.labels.insert("a".into(), "b".into())
        )),
        first
    );
    let more = |spec: &mut ServiceSpec| {
        spec.mode = ServiceMode::ReplicatedJob {
            max_concurrent: 2,
            total_completions: 9,
        };
    };
    assert_eq!(
        change(&mut fixture, more),
        first,
        "changing the completions does not start a new iteration"
    );
    let second = JobStatus {
        iteration: 1,
        last_execution: later,
    };
    assert_eq!(change(&mut fixture, |spec| spec.task.force_update += 1), second);
    let back = rollback_service(&fixture.store, id, object(&fixture, id).meta.version, AT).unwrap();
    fixture.apply(&back);
    let service = object(&fixture, id);
    assert_eq!(
        (service.job.unwrap().iteration, service.update.as_ref()),
        (2, None)
    );
}

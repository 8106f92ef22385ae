//! Tests of canary updates, which replace only a percentage of a service's tasks and then wait.

use mesh_abi::edge::EdgeCounters;
use mesh_model::balancing::Canary;
use mesh_model::canary_analysis::{Analysis, Evidence, Verdict};
use mesh_model::label::{DEPENDS_ON, UPDATE_CANARY, UPDATE_CANARY_AUTO};
use mesh_model::spec::{ServiceMode, ServiceSpec};
use mesh_traffic::{Counts, Edge, Party, VersionReport};

use super::*;
use crate::command::record_canary_analysis;
use crate::features::canary_analysis::Analyzer;

fn set_share(cluster: &mut VirtualCluster, service: ServiceId, share: &str) {
    cluster
        .update_service(service, |spec| {
            spec.labels = [(UPDATE_CANARY.into(), share.into())].into();
        })
        .unwrap();
}

/// Runs the cluster for two minutes, and asserts that the update is waiting at its canary percentage. Returns the
/// number of running tasks with the old image, followed by the number with the new image.
fn when_held(cluster: &mut VirtualCluster, service: ServiceId) -> [usize; 2] {
    cluster.run_for(secs(120));
    cluster.check_assignments();
    assert!(
        update(cluster, service).is_held(),
        "{:?}",
        update(cluster, service)
    );
    [GOOD, NEXT].map(|image| images(cluster, service).get(image).copied().unwrap_or(0))
}

#[test]
fn update_stops_at_canary_percentage_until_label_is_removed() {
    let (mut cluster, service) = updating(
        3,
        10,
        UpdateConfig {
            parallelism: 0,
            ..UpdateConfig::default()
        },
    );
    set_share(&mut cluster, service, "15%");
    set_image(&mut cluster, service, NEXT);
    assert_eq!(when_held(&mut cluster, service), [8, 2]);
    cluster.new_leader();
    assert_eq!(when_held(&mut cluster, service), [8, 2]);
    for (share, tasks) in [("50%", [5, 5]), ("1%", [5, 5]), ("99%", [1, 9])] {
        set_share(&mut cluster, service, share);
        assert!(!update(&cluster, service).is_held());
        assert_eq!(when_held(&mut cluster, service), tasks);
    }
    cluster
        .update_service(service, |spec| spec.labels = [].into())
        .unwrap();
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 10));
}

#[test]
fn update_to_old_version_replaces_canary() {
    let (mut cluster, service) = updating(2, 4, UpdateConfig::default());
    set_share(&mut cluster, service, "25%");
    for _ in 0..2 {
        set_image(&mut cluster, service, NEXT);
        assert_eq!(when_held(&mut cluster, service), [3, 1]);
        set_image(&mut cluster, service, GOOD);
        until_state(&mut cluster, service, UpdateState::Completed);
        assert_eq!(images(&cluster, service), all(GOOD, 4));
    }
}

#[test]
fn canary_update_keeps_one_old_task_and_can_be_rolled_back() {
    let (mut cluster, service) = updating(2, 1, UpdateConfig::default());
    set_share(&mut cluster, service, "10%");
    set_image(&mut cluster, service, NEXT);
    assert_eq!(when_held(&mut cluster, service), [1, 0]);
    assert!(update(&cluster, service).message.contains("scale the service up"));
    cluster.scale_service(service, 2).unwrap();
    assert_eq!(when_held(&mut cluster, service), [1, 1]);
    assert!(update(&cluster, service).message.contains("gets 10%"));
    cluster.rollback_service(service).unwrap();
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    converge(&mut cluster, service, 1);
    assert_eq!(images(&cluster, service), all(GOOD, 1));
}

#[test]
fn failed_canary_update_is_rolled_back_to_original_spec() {
    let config = UpdateConfig {
        failure_action: FailureAction::Rollback,
        max_failure_ratio: 0.5,
        ..UpdateConfig::default()
    };
    let (mut cluster, service) = updating(2, 4, config);
    set_share(&mut cluster, service, "10%");
    set_image(&mut cluster, service, NEXT);
    assert_eq!(when_held(&mut cluster, service), [3, 1]);
    set_image(&mut cluster, service, BAD);
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert_eq!(images(&cluster, service), all(GOOD, 4));
}

/// Starts an automatic canary update of four replicas, and waits until the canary task is running.
fn automatic() -> (VirtualCluster, ServiceId) {
    let (mut cluster, service) = updating(2, 4, UpdateConfig::default());
    let labels =
        [(UPDATE_CANARY, "10%"), (UPDATE_CANARY_AUTO, "on")].map(|(key, value)| (key.into(), value.into()));
    let release =
        |spec: &mut ServiceSpec| (spec.labels, spec.task.container.image) = (labels.into(), NEXT.into());
    cluster.update_service(service, release).unwrap();
    let is_ready = |cluster: &VirtualCluster| {
        object(cluster, service)
            .analysis()
            .is_some_and(|it| it.ready_at.is_some())
    };
    cluster.run_until(secs(60), is_ready).unwrap();
    (cluster, service)
}

/// Replaces the leader, waits 10 s and records the measurements of that time. `requests` is the number of requests
/// that the canary received, and `failed` is how many of them failed.
fn analyse(cluster: &mut VirtualCluster, service: ServiceId, requests: u64, failed: u64) {
    cluster.new_leader();
    cluster.run_for(secs(5));
    let mut analysis = object(cluster, service).running_analysis().unwrap();
    let report = |version, requests, failed_connections| {
        let mut counters = EdgeCounters::default();
        counters.latency[0][0] = requests;
        VersionReport {
            edge: Edge {
                caller: Party::Outside,
                target: Party::Service("web".to_owned()),
                port: 80,
                udp: false,
            },
            version,
            client: 0,
            counts: Counts {
                opened: requests,
                responses: [0, requests - failed_connections, 0, 0, failed_connections],
                failed_connections,
                ..Counts::between(&EdgeCounters::default(), &counters)
            },
        }
    };
    let (node, mut analyzer) = (
        cluster.store.nodes().next().unwrap().id,
        Analyzer::new(analysis.clone()),
    );
    let monitor = object(cluster, service).spec.update.monitor;
    for round in 0..=4 {
        let [requests, failed] = [requests, failed].map(|total| total * round / 4);
        let reports = vec![
            report(1, 9 * requests, 0),
            report(analysis.spec_version, requests, failed),
        ];
        analysis = analyzer
            .add_round([(node, reports)], analysis.ready_at, monitor, cluster.now)
            .clone();
        cluster.run_for(secs(1));
    }
    let other = Analysis {
        spec_version: analysis.spec_version + 1,
        ..analysis.clone()
    };
    assert_eq!(
        record_canary_analysis(&cluster.store, service, &other, cluster.now),
        None
    );
    if let Some(transaction) = record_canary_analysis(&cluster.store, service, &analysis, cluster.now) {
        cluster.commit(&transaction).unwrap();
    }
}

#[test]
fn automatic_canary_passes_only_after_enough_requests() {
    let (mut cluster, service) = automatic();
    analyse(&mut cluster, service, 0, 0);
    assert!(!update(&cluster, service).is_held());
    (0..3).for_each(|_| analyse(&mut cluster, service, 1, 0));
    assert_eq!(when_held(&mut cluster, service), [3, 1]);
    assert!(
        update(&cluster, service)
            .message
            .contains("too little traffic, the new version has served 3 of the 500")
    );
    (0..2).for_each(|_| analyse(&mut cluster, service, 250, 0));
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 4));
    assert!(
        object(&cluster, service)
            .analysis()
            .unwrap()
            .to_string()
            .starts_with("passed: 0 of 503 requests")
    );
    // The canary labels remain set, so the next update must start a new analysis.
    set_image(&mut cluster, service, GOOD);
    assert_eq!(
        object(&cluster, service).running_analysis().unwrap().evidence,
        Evidence::default()
    );
}

#[test]
fn failed_automatic_canary_loses_its_traffic_and_is_rolled_back() {
    let (mut cluster, service) = automatic();
    let canary = object(&cluster, service).canary().unwrap();
    (0..2).for_each(|_| analyse(&mut cluster, service, 20, 4));
    assert_eq!(
        object(&cluster, service).rejected_canary(),
        Some(Canary { percent: 0, ..canary })
    );
    let message = "update rolled back because 7 of 35 requests (20.0%) failed on the new version, and 0 of 315 \
                   requests (0.0%) on the old version";
    assert_eq!(update(&cluster, service).message, message);
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    cluster.check_assignments();
    assert_eq!(
        (
            images(&cluster, service),
            object(&cluster, service).rejected_canary()
        ),
        (all(GOOD, 4), None)
    );
    assert_eq!(
        object(&cluster, service).analysis().unwrap().verdict,
        Verdict::Failed
    );
    // The failed update added the canary labels. They must survive its rollback, so that the next update is also
    // analysed.
    set_image(&mut cluster, service, NEXT);
    assert!(object(&cluster, service).running_analysis().is_some());
}

#[test]
fn canary_rollback_keeps_replica_and_label_changes_made_during_analysis() {
    let (mut cluster, service) = automatic();
    let change = |spec: &mut ServiceSpec| {
        spec.mode = ServiceMode::Replicated { replicas: 6 };
        spec.labels.insert("mesh.allow".into(), "none".into());
    };
    cluster.update_service(service, change).unwrap();
    analyse(&mut cluster, service, 20, 10);
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert_eq!(images(&cluster, service), all(GOOD, 6));
    assert_eq!(object(&cluster, service).spec.labels["mesh.allow"], "none");
}

#[test]
fn canary_rollback_drops_options_of_its_own_route() {
    let (mut cluster, service) = automatic();
    let release = |spec: &mut ServiceSpec| {
        spec.task.force_update += 1;
        spec.labels.insert("mesh.https".into(), "new:80".into());
    };
    cluster.update_service(service, release).unwrap();
    cluster
        .update_service(service, |spec| {
            spec.labels.extend([("mesh.route.hsts@new".into(), "on".into())]);
        })
        .unwrap();
    cluster.rollback_service(service).unwrap();
    assert_eq!(object(&cluster, service).spec.labels.check_request(), Ok(()));
}

#[test]
fn scaling_down_does_not_promote_an_automatic_canary() {
    let (mut cluster, service) = automatic();
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 1 }
        })
        .unwrap();
    cluster.run_for(secs(60));
    assert_eq!(images(&cluster, service), all(GOOD, 1));
    assert!(
        update(&cluster, service)
            .message
            .contains("analysis held: the service has too few replicas")
    );
}

#[test]
fn automatic_canary_requires_a_percentage_and_can_be_disabled() {
    let (mut cluster, service) = automatic();
    let refusal = cluster
        .update_service(service, |spec| {
            drop(spec.labels.edit(|labels| labels.remove(UPDATE_CANARY)));
        })
        .unwrap_err();
    assert!(
        refusal
            .to_string()
            .contains("requires the label mesh.update-canary"),
        "{refusal}"
    );
    set_share(&mut cluster, service, "10%");
    assert_eq!(
        (
            when_held(&mut cluster, service),
            object(&cluster, service).analysis()
        ),
        ([3, 1], None)
    );
}

#[test]
fn dependent_waits_until_canary_of_dependency_is_promoted() {
    let (mut cluster, web) = updating(2, 2, UpdateConfig::default());
    let mut spec = service_spec("proxy", 1);
    spec.labels
        .insert(DEPENDS_ON.to_owned(), "web:healthy".to_owned());
    let proxy = cluster.create_service(spec).unwrap();
    converge(&mut cluster, proxy, 1);
    set_share(&mut cluster, web, "50%");
    set_image(&mut cluster, web, NEXT);
    set_image(&mut cluster, proxy, NEXT);
    assert_eq!(when_held(&mut cluster, web), [1, 1]);
    assert_eq!(images(&cluster, proxy), all(GOOD, 1));
    cluster
        .update_service(web, |spec| spec.labels = [].into())
        .unwrap();
    until_state(&mut cluster, proxy, UpdateState::Completed);
}

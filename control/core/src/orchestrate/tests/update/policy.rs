//! Tests that updates, deployments and rollbacks change a network policy only on request.

use proptest::prelude::*;

use super::*;
use crate::command;
use crate::label::{ALLOW, Labels, POLICY_LABELS, Parsed, STACK, ServiceValues, UNSET};
use crate::testing::cases;

/// The values that a request can give each of the [`POLICY_LABELS`].
const VALUES: [[&str; 3]; 4] = [
    ["/app:80", "none", UNSET],
    ["192.0.2.1", "none", UNSET],
    ["example.com", "none", UNSET],
    ["audit", "enforce", UNSET],
];

fn with_automatic_rollback() -> (VirtualCluster, ServiceId) {
    updating(2, 2, UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() })
}

#[test]
fn automatic_rollback_keeps_policy_and_warns() {
    let (mut cluster, service) = with_automatic_rollback();
    let labels = [(STACK, "shop"), (ALLOW, "*")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    cluster
        .update_service(service, |spec| {
            (spec.labels, spec.task.container.image) = (labels.into(), BAD.into());
        })
        .unwrap();
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert_eq!(images(&cluster, service), all(GOOD, 2));
    assert_eq!(object(&cluster, service).spec.labels[ALLOW], "/shop_*");
    assert!(update(&cluster, service).message.contains("the network policy was kept"));
}

/// Replaces the image and all labels of a service. meshctl records its stack deployments, and Docker's CLI does not.
fn replace(cluster: &mut VirtualCluster, id: ServiceId, image: &str, labels: Labels, is_recorded: bool) {
    let old = object(cluster, id);
    let (version, mut spec) = (old.meta.version, old.spec.clone());
    (spec.labels, spec.task.container.image) = (labels.into(), image.into());
    let mut change = command::update_service(&cluster.store, id, version, spec, cluster.now).unwrap();
    if is_recorded {
        command::record_deployment(&cluster.store, &mut change, cluster.store.index());
    }
    cluster.commit(&change).unwrap();
}

proptest! {
    #![proptest_config(cases(60))]

    #[test]
    fn policy_changes_only_on_explicit_request(
        steps in prop::collection::vec((0..5_u8, 0..3_usize, prop::array::uniform4(0..8_usize), 0..8_u64), 1..15),
    ) {
        let (mut cluster, service) = with_automatic_rollback();
        let mut requested = Parsed::<ServiceValues>::default();
        for (action, image, choices, pause) in steps {
            match action {
                // A rollback is refused if there is nothing to undo.
                0 => drop(cluster.rollback_service(service)),
                1 => drop(super::releases::roll_back(&mut cluster)),
                _ => {
                    // A choice beyond the values omits the label.
                    let chosen = |at: usize| VALUES[at].get(choices[at]).copied().map(str::to_owned);
                    let labels: Labels =
                        (0..4_usize).filter_map(|at| Some((POLICY_LABELS[at].to_owned(), chosen(at)?))).collect();
                    requested.extend(labels.clone());
                    replace(&mut cluster, service, [GOOD, NEXT, BAD][image], labels, action > 2);
                }
            }
            prop_assert_eq!(object(&cluster, service).spec.labels.parsed(), requested.parsed());
            cluster.run_for(secs(pause));
            prop_assert_eq!(object(&cluster, service).spec.labels.parsed(), requested.parsed());
        }
    }
}

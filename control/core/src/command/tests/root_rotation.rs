//! Tests for root CA rotation.

use mesh_model::secret::SecretString;

use super::*;

const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n";

fn new_root(signer: u8) -> NewRoot {
    NewRoot {
        trust: CERTIFICATE.repeat(3),
        signer: [signer; 32],
        signing_key: SecretString::new("new key"),
        worker_token: SecretString::new("new worker"),
        manager_token: SecretString::new("new manager"),
    }
}

fn renew(fixture: &mut Fixture, number: u128) {
    let signer = fixture.store.cluster().unwrap().signer;
    let transaction = record_certificate(&fixture.store, NodeId::from_bits(number), signer, AT).unwrap();
    fixture.apply(&transaction);
}

/// Returns a three-node cluster in which a root rotation has just begun.
fn rotating() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.join(2, |_| {}).unwrap();
    fixture.join(3, |_| {}).unwrap();
    assert_eq!(root_stage(&fixture.store), Ok(RootStage::Steady));
    let transaction = begin_root_rotation(&fixture.store, new_root(2), AT).unwrap();
    fixture.apply(&transaction);
    fixture
}

fn nodes(numbers: &[u128]) -> Vec<NodeId> {
    numbers.iter().map(|number| NodeId::from_bits(*number)).collect()
}

#[test]
fn signing_ca_and_trusted_roots_are_updated_when_rotation_begins() {
    let fixture = rotating();
    let cluster = fixture.store.cluster().unwrap();
    assert_eq!(
        (cluster.trust.as_str(), cluster.signer),
        (CERTIFICATE.repeat(3).as_str(), [2; 32])
    );
    assert_eq!(cluster.signing_key.expose(), "new key");
    assert_eq!(
        (cluster.worker_token.expose(), cluster.manager_token.expose()),
        ("new worker", "new manager")
    );
    assert_eq!(
        root_stage(&fixture.store),
        Ok(RootStage::Waiting(nodes(&[1, 2, 3])))
    );
}

#[test]
fn rotation_finishes_only_after_all_nodes_renew_their_certificates() {
    let mut fixture = rotating();
    renew(&mut fixture, 2);
    let early = finish_root_rotation(&fixture.store, CERTIFICATE.to_owned(), AT);
    let refusal = format!(
        "cannot finish the root rotation: 2 nodes still have a certificate from the old root (one of them \
         is {}). Nodes renew their certificates when they are reachable; remove lost nodes with `node rm`",
        NodeId::from_bits(1)
    );
    assert_eq!(
        kind_and_message(early),
        (RefusalKind::FailedPrecondition, refusal)
    );
    renew(&mut fixture, 1);
    assert_eq!(root_stage(&fixture.store), Ok(RootStage::Waiting(nodes(&[3]))));
    renew(&mut fixture, 3);
    assert_eq!(root_stage(&fixture.store), Ok(RootStage::Renewed));
    let transaction = finish_root_rotation(&fixture.store, CERTIFICATE.to_owned(), AT).unwrap();
    fixture.apply(&transaction);
    let cluster = fixture.store.cluster().unwrap();
    assert_eq!((cluster.trust.as_str(), cluster.signer), (CERTIFICATE, [2; 32]));
    assert_eq!(root_stage(&fixture.store), Ok(RootStage::Steady));
    let again = finish_root_rotation(&fixture.store, "else".to_owned(), AT).unwrap();
    assert!(again.writes.is_empty(), "finishing is idempotent");
}

#[test]
fn root_ca_rotation_ignores_nodes_that_left_or_were_removed() {
    let mut fixture = rotating();
    renew(&mut fixture, 1);
    let left = leave_cluster(&fixture.store, NodeId::from_bits(2), false, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&left);
    assert_eq!(root_stage(&fixture.store), Ok(RootStage::Waiting(nodes(&[3]))));
    let gone = remove_node(&fixture.store, NodeId::from_bits(3), true, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&gone);
    assert_eq!(root_stage(&fixture.store), Ok(RootStage::Renewed));
    // A new node joins with a certificate from the old root CA. The rotation must now wait for that node to renew its
    // certificate too.
    fixture.join(4, |_| {}).unwrap();
    assert_eq!(root_stage(&fixture.store), Ok(RootStage::Waiting(nodes(&[4]))));
}

#[test]
fn rotation_is_rejected_if_already_in_progress_or_root_is_unchanged() {
    let fixture = rotating();
    let kind = RefusalKind::FailedPrecondition;
    let second = begin_root_rotation(&fixture.store, new_root(3), AT);
    let refusal = "a root certificate rotation is already in progress; try again after every node has renewed its \
         certificate";
    assert_eq!(kind_and_message(second), (kind, refusal.into()));
    let same = begin_root_rotation(&Fixture::new().store, new_root(1), AT);
    assert_eq!(
        kind_and_message(same),
        (
            kind,
            "the new root certificate is the same as the current one".into()
        )
    );
    let store = Store::default();
    assert_eq!(
        kind_and_message(begin_root_rotation(&store, new_root(2), AT)).1,
        "this cluster has not been initialized"
    );
    assert_eq!(
        kind_and_message(root_stage(&store)).1,
        "this cluster has not been initialized"
    );
}

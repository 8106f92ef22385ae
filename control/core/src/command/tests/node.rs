//! Tests for joining, updating and removing nodes.

use super::*;

type Joining = fn(&mut JoinNode);

#[test]
fn repeated_join_has_no_effect_and_invalid_join_is_rejected() {
    let mut fixture = Fixture::new();
    let id = fixture.join(2, |_| {}).unwrap();
    let known = fixture.store.node(id).unwrap().clone();
    fixture
        .join(2, |join| join.description.hostname = "else".to_owned())
        .unwrap();
    assert_eq!(fixture.store.node(id), Some(&known));
    let cases: [(Joining, &str); 5] = [
        (
            |join| join.description.hostname.clear(),
            "invalid hostname: must be 1 to 255 bytes long",
        ),
        (
            |join| join.data_path_addr = "0.0.0.0".parse().unwrap(),
            "invalid data path address: 0.0.0.0 is not a unicast address that other nodes can reach",
        ),
        (
            |join| join.data_path_addr = "fd00::1".parse().unwrap(),
            "the data path address fd00::1 is an IPv6 address, which only an encrypted cluster supports; run \
             `meshctl swarm update --encryption on` on a manager, and try again when it has finished",
        ),
        (
            |join| join.addr = "224.0.0.1".parse().unwrap(),
            "invalid advertise address: 224.0.0.1 is not a unicast address",
        ),
        (
            |join| join.spec.name = Some("no name".into()),
            "invalid name: must be valid as a DNS name component",
        ),
    ];
    for (change, refusal) in cases {
        assert_eq!(
            kind_and_message(fixture.join(3, change)),
            (RefusalKind::InvalidArgument, refusal.into())
        );
    }
}

#[test]
fn invalid_node_updates_and_removals_are_rejected() {
    let mut fixture = Fixture::new();
    let worker = fixture.join(2, |_| {}).unwrap();
    let version = fixture.node(2).meta.version;
    let drained = NodeSpec {
        availability: Availability::Drain,
        ..NodeSpec::default()
    };
    let stale = update_node(
        &fixture.store,
        worker,
        version + 1,
        drained.clone(),
        &NONE_REACHABLE,
        AT,
    );
    assert_eq!(
        kind_and_message(stale),
        (RefusalKind::OutOfSequence, "update out of sequence".into())
    );
    let nameless = NodeSpec {
        name: Some("no_name".into()),
        ..NodeSpec::default()
    };
    let refusal = kind_and_message(update_node(
        &fixture.store,
        worker,
        version,
        nameless,
        &NONE_REACHABLE,
        AT,
    ))
    .1;
    assert_eq!(refusal, "invalid name: must be valid as a DNS name component");
    let transaction = update_node(&fixture.store, worker, version, drained, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&transaction);
    assert_eq!(fixture.node(2).spec.availability, Availability::Drain);
    let refusal = kind_and_message(remove_node(&fixture.store, worker, false, &NONE_REACHABLE, AT)).1;
    assert_eq!(
        refusal,
        format!("node {worker} is not down and can't be removed"),
        "a new node may still connect"
    );
    let gone = remove_node(&fixture.store, worker, true, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&gone);
    assert!(fixture.store.node(worker).is_none());
}

#[test]
fn node_that_left_cluster_can_be_removed_without_force() {
    let mut fixture = Fixture::new();
    let worker = fixture.join(2, |_| {}).unwrap();
    let left = leave_cluster(&fixture.store, worker, false, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&left);
    let node = fixture.node(2);
    assert_eq!(node.status.state, NodeState::Disconnected);
    assert_eq!(node.status.message, "the node left the cluster");
    let again = leave_cluster(&fixture.store, worker, false, &NONE_REACHABLE, AT).unwrap();
    assert!(again.writes.is_empty(), "leaving is idempotent");
    let gone = remove_node(&fixture.store, worker, false, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&gone);
}

#[test]
fn rejoining_node_keeps_its_name_and_availability() {
    let mut fixture = Fixture::new();
    let worker = fixture.join(2, |_| {}).unwrap();
    let mut spec = fixture.node(2).spec.clone();
    (spec.availability, spec.name) = (Availability::Drain, Some("two".to_owned()));
    let version = fixture.node(2).meta.version;
    let update = update_node(&fixture.store, worker, version, spec, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&update);
    let left = leave_cluster(&fixture.store, worker, false, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&left);
    let mut back = join_request(2);
    back.issuer = [7; 32];
    back.description.hostname = "renamed".to_owned();
    (back.addr, back.data_path_addr) = ("192.0.2.7".parse().unwrap(), "192.0.2.8".parse().unwrap());
    back.spec.role = Role::Manager;
    let transaction = rejoin_node(&fixture.store, back.clone(), &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&transaction);
    let node = fixture.node(2);
    assert_eq!(
        (node.issuer, node.description.hostname.as_str()),
        ([7; 32], "renamed")
    );
    assert_eq!(
        (node.status.addr, node.status.data_path_addr),
        (back.addr, back.data_path_addr)
    );
    assert_eq!(
        (node.status.state, node.status.message.as_str()),
        (NodeState::Down, "waiting for the node to connect")
    );
    assert_eq!(node.spec.role, Role::Manager, "the request determines the role");
    assert_eq!(
        (node.spec.availability, node.spec.name.as_deref()),
        (Availability::Drain, Some("two"))
    );
    let again = rejoin_node(&fixture.store, back, &NONE_REACHABLE, AT).unwrap();
    assert!(again.writes.is_empty(), "rejoining is idempotent");
    let invalid = JoinNode {
        addr: "0.0.0.0".parse().unwrap(),
        ..join_request(2)
    };
    assert_eq!(
        kind_and_message(rejoin_node(&fixture.store, invalid, &NONE_REACHABLE, AT)).1,
        "invalid advertise address: 0.0.0.0 is not a unicast address"
    );
}

#[test]
fn hostname_of_node_that_left_can_be_reused() {
    let mut fixture = Fixture::new();
    let worker = fixture.join(2, |_| {}).unwrap();
    let left = leave_cluster(&fixture.store, worker, false, &NONE_REACHABLE, AT).unwrap();
    fixture.apply(&left);
    fixture
        .join(3, |join| join.description.hostname = "n2".to_owned())
        .unwrap();
    assert_eq!(fixture.store.find_node("n2").unwrap().id, NodeId::from_bits(3));
}

#[test]
fn recording_a_node_certificate_stores_its_issuer() {
    let mut fixture = Fixture::new();
    let worker = fixture.join(2, |_| {}).unwrap();
    let transaction = record_certificate(&fixture.store, worker, [7; 32], AT).unwrap();
    fixture.apply(&transaction);
    assert_eq!(fixture.node(2).issuer, [7; 32]);
    assert!(
        record_certificate(&fixture.store, worker, [7; 32], AT)
            .unwrap()
            .writes
            .is_empty()
    );
}

#[test]
fn live_node_cannot_be_removed_or_have_its_address_reused() {
    let mut cluster = crate::testing::VirtualCluster::new(2, 1);
    let id = NodeId::from_bits(2);
    for unschedulable_reason in ["", "its disk is full"] {
        cluster.report_unschedulable(id, unschedulable_reason);
        cluster.run_for(std::time::Duration::from_secs(1));
        assert_eq!(
            cluster.node(id).status.state == NodeState::Ready,
            unschedulable_reason.is_empty()
        );
        let refusal = cluster.remove_node(id, false).unwrap_err();
        assert_eq!(
            refusal.to_string(),
            format!("node {id} is not down and can't be removed")
        );
        let mut twin = join_request(3);
        twin.data_path_addr = cluster.node(id).status.data_path_addr;
        let refusal = cluster.join(twin).unwrap_err();
        assert_eq!(
            refusal.to_string(),
            format!(
                "invalid data path address: 172.16.0.2 is the address of node {id}; each node needs its own address"
            )
        );
    }
    let mut back = join_request(2);
    back.description.hostname = "back".to_owned();
    rejoin_node(&cluster.store, back, &NONE_REACHABLE, AT)
        .expect("a node does not conflict with its own address");
    cluster.remove_node(id, true).unwrap();
}

#[test]
fn prefix_that_matches_several_node_ids_is_rejected_as_ambiguous() {
    let mut fixture = Fixture::new();
    fixture.join(2, |_| {}).unwrap();
    let refusal = Refusal::from(fixture.store.find_node("0").unwrap_err());
    assert_eq!(refusal.kind(), RefusalKind::Ambiguous);
}

//! Tests of the stages of encryption, and of node numbers and keys.

use std::net::{IpAddr, Ipv4Addr};

use mesh_model::assignment::PeerView;
use mesh_model::encryption::{Stage, is_assigned_number};
use mesh_model::engine_info::EngineInfo;
use mesh_model::label::ENCRYPTION;
use mesh_model::spec::Role;

use super::*;
use crate::command::JoinNode;
use crate::features::encryption::{tunnel_only_nodes, wants_encryption};
use crate::leader::dispatch::{NodeDirectory, full};

const HOME: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 5);

fn switch(cluster: &mut VirtualCluster, mode: &str) -> Result<Stage, Refusal> {
    cluster.update_cluster(|spec| spec.labels.extend([(ENCRYPTION.to_owned(), mode.to_owned())]))?;
    cluster.run_for(SOON);
    Ok(cluster.store.encryption())
}

fn report(cluster: &mut VirtualCluster, number: u128, info: &EngineInfo) {
    cluster.describe(node(number), |reported| *reported.engine = info.clone());
    cluster.run_for(SOON);
    cluster.check_assignments();
}

/// Makes nodes 1 and 2 apply the current stage, and returns the stage that follows.
fn apply(cluster: &mut VirtualCluster, unreachable_peers: Vec<Ipv4Addr>) -> Stage {
    let stage = cluster.store.encryption();
    let info = EngineInfo {
        encryption_stage: Some(stage),
        ..EngineInfo::default()
    };
    report(cluster, 1, &info);
    assert_eq!(
        cluster.store.encryption(),
        stage,
        "the leader must wait for node 2"
    );
    report(
        cluster,
        2,
        &EngineInfo {
            unreachable_peers,
            ..info
        },
    );
    cluster.store.encryption()
}

fn encrypted(nodes: u32) -> VirtualCluster {
    let mut init = init_request();
    init.spec
        .labels
        .extend([(ENCRYPTION.to_owned(), "on".to_owned())]);
    VirtualCluster::with(init, nodes, 1)
}

fn behind_nat(number: u8) -> JoinNode {
    let mut join = join_request(number.into());
    join.description.addresses = vec![HOME.into()];
    JoinNode {
        addr: HOME.into(),
        data_path_addr: HOME.into(),
        source: Some([203, 0, 113, number].into()),
        ..join
    }
}

fn peer(cluster: &VirtualCluster, number: u128) -> PeerView {
    cluster.check_assignments();
    full(&cluster.store, node(1), &NodeDirectory::of(&cluster.store)).peers[&node(number)].clone()
}

#[test]
fn encryption_switch_waits_for_live_nodes() {
    let mut cluster = VirtualCluster::new(3, 1);
    cluster.silence(node(3));
    until(&mut cluster, 3, NodeState::Down).unwrap();
    assert_eq!(switch(&mut cluster, "on"), Ok(Stage::Preparing));
    assert!(peer(&cluster, 3).is_away);
    assert_eq!(peer(&cluster, 2).candidates, [join_request(2).addr]);
    assert_eq!(apply(&mut cluster, vec![HOME]), Stage::Preparing);
    assert_eq!(apply(&mut cluster, vec![]), Stage::Encrypting);
    cluster.new_leader();
    assert_eq!(apply(&mut cluster, vec![]), Stage::On);
    cluster.update_cluster(|spec| spec.labels = [].into()).unwrap();
    assert!(wants_encryption(&cluster.store));
    assert_eq!(switch(&mut cluster, "off"), Ok(Stage::Releasing));
    assert_eq!(apply(&mut cluster, vec![]), Stage::Decrypting);
    assert_eq!(apply(&mut cluster, vec![]), Stage::Off);
    assert_eq!(
        peer(&cluster, 3),
        PeerView {
            is_unproven: peer(&cluster, 3).is_unproven,
            ..PeerView::at(join_request(3).addr)
        }
    );
}

#[test]
fn stuck_encryption_switch_can_be_reversed() {
    let mut cluster = VirtualCluster::new(2, 1);
    switch(&mut cluster, "on").unwrap();
    assert_eq!(switch(&mut cluster, "off"), Ok(Stage::Decrypting));
    assert_eq!(switch(&mut cluster, "on"), Ok(Stage::Preparing));
    apply(&mut cluster, vec![]);
    assert_eq!(switch(&mut cluster, "off"), Ok(Stage::Releasing));
    assert_eq!(switch(&mut cluster, "on"), Ok(Stage::Encrypting));
}

#[test]
fn init_encrypts_for_public_or_ipv6_address() {
    for (addr, data_path_addr, stage) in [
        ("8.8.8.8", "172.16.0.1", Stage::On),
        ("2a01::1", "172.16.0.1", Stage::On),
        ("fd00::1", "fd00::1", Stage::On),
        ("fd00::1", "100.64.0.1", Stage::Off),
        ("2001:db8::1", "203.0.113.1", Stage::Off),
    ] {
        let mut init = init_request();
        (init.node.addr, init.node.data_path_addr) = (addr.parse().unwrap(), data_path_addr.parse().unwrap());
        let cluster = VirtualCluster::with(init, 1, 1);
        assert_eq!(cluster.store.encryption(), stage, "{addr}");
        assert!(cluster.node(node(1)).status.number().is_ipv4());
    }
}

#[test]
fn plaintext_cluster_refuses_join_behind_nat() {
    let mut cluster = VirtualCluster::new(1, 1);
    assert!(
        cluster
            .join(behind_nat(2))
            .unwrap_err()
            .to_string()
            .contains("swarm update --encryption on")
    );
    let mut multi_homed = behind_nat(2);
    multi_homed.description.addresses.push([203, 0, 113, 2].into());
    cluster.join(multi_homed).unwrap();
}

#[test]
fn nodes_behind_nat_share_private_address() {
    let mut cluster = encrypted(1);
    for number in [2, 3] {
        cluster.join(behind_nat(number)).unwrap();
    }
    cluster.run_for(SOON);
    let [first, second] = [2, 3].map(|number| peer(&cluster, number));
    assert!(is_assigned_number(first.address) && first.address != second.address && !first.is_unproven);
    assert_eq!(second.addresses, [HOME, [203, 0, 113, 3].into()]);
    assert_eq!(second.candidates, [HOME]);
    let status = &cluster.node(node(3)).status;
    assert_eq!(
        (status.state, status.addr, &*status.message),
        (NodeState::Ready, second.address, "")
    );
    assert!(
        switch(&mut cluster, "off")
            .unwrap_err()
            .to_string()
            .contains("n2, n3")
    );
    let promoted = cluster.update_node(node(2), |spec| spec.role = Role::Manager);
    assert!(matches!(promoted, Err(Refusal::ManagerBehindNat { .. })));
}

#[test]
fn early_rejoin_is_refused_instead_of_numbered() {
    let (mut again, address) = (join_request(3), join_request(2).data_path_addr);
    (again.data_path_addr, again.source) = (address, Some(address));
    assert!(
        encrypted(2)
            .join(again)
            .unwrap_err()
            .to_string()
            .contains("is the address of node")
    );
}

#[test]
fn number_is_assigned_once_after_address_change() {
    let mut cluster = encrypted(2);
    let addresses: [IpAddr; 3] = ["fd00::2", "172.16.0.1", "240.0.0.9"].map(|text| text.parse().unwrap());
    for address in addresses {
        cluster.set_address(node(2), address);
        cluster.run_for(SOON);
        assert_eq!(peer(&cluster, 2).address, IpAddr::from([240, 0, 0, 2]));
        assert_eq!(
            cluster.node(node(2)).status.data_path_addr == address,
            !is_assigned_number(address)
        );
        assert_eq!(peer(&cluster, 1).address, join_request(1).addr);
    }
}

#[test]
fn number_of_down_node_needs_proof() {
    let addr = join_request(2).addr;
    for (source, numbered) in [(Some(addr), "n2"), (None, "n3")] {
        let mut cluster = encrypted(2);
        cluster.silence(node(2));
        until(&mut cluster, 2, NodeState::Down).unwrap();
        cluster
            .join(JoinNode {
                addr,
                data_path_addr: addr,
                source,
                ..join_request(3)
            })
            .unwrap();
        cluster.run_for(SOON);
        assert_eq!(tunnel_only_nodes(&cluster.store), [numbered]);
    }
}

#[test]
fn public_key_of_another_node_is_ignored() {
    let key = |end| EngineInfo {
        public_keys: vec![format!("{}{end}", "B".repeat(41))],
        ..EngineInfo::default()
    };
    let mut cluster = encrypted(2);
    report(&mut cluster, 1, &key("AA="));
    report(&mut cluster, 1, &EngineInfo::default());
    report(&mut cluster, 2, &key("IA="));
    let mut join = join_request(3);
    *join.description.engine = key("AA=");
    cluster.join(join).unwrap();
    cluster.run_for(SOON);
    assert_eq!(
        [1, 2, 3].map(|number| peer(&cluster, number).public_keys.len()),
        [1, 0, 0]
    );
    assert!(cluster.node(node(2)).status.message.contains("public key"));
}

#[test]
fn encrypted_network_marks_ingress_endpoint() {
    let mut cluster = VirtualCluster::new(1, 1);
    let mut network = network_spec("private");
    network
        .labels
        .extend([(mesh_model::label::ENCRYPTED.to_owned(), String::new())]);
    let network = cluster.create_network(network).unwrap();
    let mut spec = service_spec("web", 1);
    spec.task.networks = vec![attachment(network)];
    spec.endpoint.ports = vec![crate::leader::dispatch::tests::ingress_port(80)];
    cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let endpoints = &cluster.agent(node(1)).set().endpoints;
    assert_eq!(endpoints.len(), 2);
    assert!(
        endpoints
            .values()
            .all(|view| view.is_encrypted == (view.network != network))
    );
}

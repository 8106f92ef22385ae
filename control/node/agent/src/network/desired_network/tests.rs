//! Tests of the network state that the agent computes for the dataplane from a sample set of assignments.

use std::collections::BTreeSet;

use mesh_dataplane::Reachability;
use mesh_model::assignment::PeerView;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::object::EndpointId;

use super::*;
use crate::network::dns_table::dns_table;
use crate::samples::{self, HERE, INGRESS, address, net};

fn ids(ids: &[u32]) -> BTreeSet<u32> {
    ids.iter().copied().collect()
}

fn vip(state: &DesiredState, vni: u32) -> &Vip {
    state.vips.iter().find(|vip| vip.vni == vni).unwrap()
}

#[test]
fn endpoint_is_local_only_if_its_task_runs_on_this_node() {
    let state = desired_state(&samples::set(), &samples::facts());
    assert_eq!(
        state.endpoints.keys().copied().collect::<Vec<_>>(),
        [2, 3, 102, 103]
    );
    assert_eq!(
        state.endpoints[&3].location,
        Location::Remote([192, 0, 2, 12].into())
    );
    let Location::Local(first) = &state.endpoints[&2].location else {
        panic!("{state:?}")
    };
    assert_eq!((first.ifname.as_str(), first.default_route), ("eth0", true));
    assert_eq!(first.dns_client, Some(samples::local().dns_client));
    let Location::Local(second) = &state.endpoints[&102].location else {
        panic!("{state:?}")
    };
    assert_eq!(
        (second.ifname.as_str(), second.default_route, second.dns_client),
        ("eth1", false, None)
    );
    assert_eq!(state.networks[&4097].mtu, 1450);
    assert!(state.networks[&4098].internal && !state.networks[&4097].internal);
    assert_eq!(state.peers, [[192, 0, 2, 12].into()].into());
}

#[test]
fn default_route_avoids_internal_networks() {
    let mut set = samples::set();
    set.networks.get_mut(&net(INGRESS)).unwrap().internal = true;
    let state = desired_state(&set, &samples::facts());
    let routes: Vec<bool> = [2, 102]
        .into_iter()
        .map(|id| match &state.endpoints[&id].location {
            Location::Local(local) => local.default_route,
            Location::Remote(_) => panic!("{id} is local"),
        })
        .collect();
    assert_eq!(routes, [false, true]);
    for view in set.networks.values_mut() {
        view.internal = true;
    }
    let none = desired_state(&set, &samples::facts())
        .endpoints
        .values()
        .any(|endpoint| matches!(&endpoint.location, Location::Local(local) if local.default_route));
    assert!(!none);
}

#[test]
fn backends_of_vip_are_active_endpoints_on_same_network() {
    let state = desired_state(&samples::set(), &samples::facts());
    assert_eq!(vip(&state, 4097).backends, ids(&[102, 103]));
    assert_eq!(vip(&state, 4096).backends, ids(&[2, 3]));
    assert_eq!(vip(&state, 4098).backends, ids(&[]));
    let port = &state.published[0];
    assert_eq!(
        (port.published.get(), port.target.get(), port.protocol),
        (8080, 80, Protocol::Tcp)
    );
    assert_eq!(port.backends, ids(&[2, 3]));
}

#[test]
fn host_mode_port_has_only_local_backends() {
    let mut set = samples::set();
    set.services
        .get_mut(&ServiceId::from_bits(samples::WEB))
        .unwrap()
        .published[0]
        .mode = port::PublishMode::Host;
    assert_eq!(
        desired_state(&set, &samples::facts()).published[0].backends,
        ids(&[2])
    );
    let elsewhere = LocalFacts {
        tasks: BTreeMap::new(),
        ..samples::facts()
    };
    assert!(desired_state(&set, &elsewhere).published.is_empty());
}

#[test]
fn host_mode_port_is_guarded_only_on_nodes_with_tasks() {
    let (mut set, web) = (samples::set(), ServiceId::from_bits(samples::WEB));
    let guarded = |set: &AssignmentSet| -> Vec<_> {
        desired_state(set, &samples::facts())
            .guarded
            .into_iter()
            .map(|port| port.addresses)
            .collect()
    };
    assert_eq!(guarded(&set), []);
    let lists = vec![mesh_policy::RuleList {
        label: Label::Allow,
        rules: Vec::new().into(),
        audit: false,
    }];
    set.services.get_mut(&web).unwrap().clients = Some(Policy {
        id: 1,
        service: "Web".into(),
        lists,
    });
    assert_eq!(guarded(&set), [None]);
    set.services.get_mut(&web).unwrap().published[0].mode = port::PublishMode::Host;
    let peers = std::sync::Arc::make_mut(&mut set.peers);
    peers
        .get_mut(&NodeId::from_bits(samples::THERE))
        .unwrap()
        .addresses = vec![[9, 9, 9, 9].into()];
    peers.insert(NodeId::from_bits(99), PeerView::at([192, 0, 2, 99].into()));
    let behind_nat = PeerView {
        addresses: vec![[8, 8, 8, 8].into()],
        ..PeerView::at([192, 0, 2, 11].into())
    };
    peers.insert(samples::facts().node.id, behind_nat);
    let expected = [[8, 8, 8, 8], [9, 9, 9, 9], [192, 0, 2, 11], [192, 0, 2, 12]];
    assert_eq!(guarded(&set), [Some(expected.map(IpAddr::from).into())]);
}

#[test]
fn claim_does_not_cancel_proof_of_address() {
    let mut set = samples::set();
    for (id, last) in [(98, 12), (99, 200)] {
        let claim = PeerView {
            is_unproven: true,
            ..PeerView::at([192, 0, 2, last].into())
        };
        std::sync::Arc::make_mut(&mut set.peers).insert(NodeId::from_bits(id), claim);
    }
    assert_eq!(
        desired_state(&set, &samples::facts()).unproven_peers,
        [[192, 0, 2, 200].into()].into()
    );
}

#[test]
fn inactive_endpoint_is_reachable_but_not_a_backend() {
    let mut set = samples::set();
    for id in [3, 103] {
        set.endpoints.get_mut(&EndpointId(id)).unwrap().active = false;
    }
    let state = desired_state(&set, &samples::facts());
    assert!(state.endpoints.contains_key(&103));
    assert_eq!(vip(&state, 4097).backends, ids(&[102]));
    assert_eq!(state.published[0].backends, ids(&[2]));
    let found = |set: &AssignmentSet, name: &str| {
        dns_table(set, &samples::facts(), 1).zones[&4097].names[name]
            .addresses
            .clone()
    };
    assert_eq!(found(&set, "tasks.web"), [address(1, 2)]);
    assert_eq!(
        found(&set, "web.3.t3"),
        [address(1, 3)],
        "the task name still resolves"
    );
    set.services
        .get_mut(&ServiceId::from_bits(samples::WEB))
        .unwrap()
        .vips
        .clear();
    assert_eq!(found(&set, "web"), [address(1, 2)]);
}

#[test]
fn down_node_is_removed_from_backends_and_dns() {
    let mut set = samples::set();
    for id in [3, 103] {
        set.endpoints.get_mut(&EndpointId(id)).unwrap().node_is_away = true;
    }
    let state = desired_state(&set, &samples::facts());
    assert_eq!(
        (&vip(&state, 4097).backends, &state.published[0].backends),
        (&ids(&[102]), &ids(&[2]))
    );
    assert!(
        state.endpoints.contains_key(&103),
        "existing connections continue"
    );
    assert_eq!(
        dns_table(&set, &samples::facts(), 1).zones[&4097].names["tasks.web"].addresses,
        [address(1, 2)]
    );
}

#[test]
fn failed_local_task_is_removed_from_backends_without_waiting_for_manager() {
    let mut facts = samples::facts();
    facts.tasks.get_mut(&TaskId::from_bits(2)).unwrap().serving = false;
    let state = desired_state(&samples::set(), &facts);
    assert_eq!(vip(&state, 4097).backends, ids(&[103]));
    assert_eq!(state.published[0].backends, ids(&[3]));
    assert!(state.endpoints.contains_key(&102));
    let table = dns_table(&samples::set(), &facts, 1);
    assert_eq!(table.zones[&4097].names["tasks.web"].addresses, [address(1, 3)]);
}

#[test]
fn task_without_network_namespace_has_no_endpoints() {
    let facts = LocalFacts {
        tasks: BTreeMap::new(),
        ..samples::facts()
    };
    let state = desired_state(&samples::set(), &facts);
    assert_eq!(state.endpoints.keys().copied().collect::<Vec<_>>(), [3, 103]);
    assert_eq!(vip(&state, 4097).backends, ids(&[103]));
    assert_eq!(
        dns_table(&samples::set(), &facts, 1).clients.len(),
        1,
        "only the node is a DNS client"
    );
}

#[test]
fn endpoint_on_unknown_node_is_omitted() {
    let mut set = samples::set();
    std::sync::Arc::make_mut(&mut set.peers).remove(&NodeId::from_bits(samples::THERE));
    let state = desired_state(&set, &samples::facts());
    assert_eq!(state.endpoints.keys().copied().collect::<Vec<_>>(), [2, 102]);
    assert_eq!(state.published[0].backends, ids(&[2]));
}

#[test]
fn peer_is_ignored_if_it_has_same_address_as_local_node() {
    let mut set = samples::set();
    std::sync::Arc::make_mut(&mut set.peers).insert(
        NodeId::from_bits(samples::THERE),
        mesh_model::assignment::PeerView::at(samples::node().data_path_addr),
    );
    let state = desired_state(&set, &samples::facts());
    assert!(state.peers.is_empty());
    assert_eq!(state.endpoints.keys().copied().collect::<Vec<_>>(), [2, 102]);
}

#[test]
fn test_fixtures_use_same_id_for_local_node() {
    assert_eq!(samples::node().id, NodeId::from_bits(HERE));
}

#[test]
fn task_without_networks_gets_egress_and_external_dns() {
    let mut facts = samples::facts();
    facts
        .tasks
        .get_mut(&TaskId::from_bits(2))
        .unwrap()
        .endpoints
        .clear();
    let state = desired_state(&samples::set(), &facts);
    mesh_dataplane::validate::validate(&state).unwrap();
    let mut local = state
        .endpoints
        .values()
        .filter(|at| matches!(at.location, Location::Local(_)));
    let Location::Local(egress) = &local.next().unwrap().location else {
        unreachable!()
    };
    assert!(egress.default_route && local.next().is_none());
    let table = dns_table(&samples::set(), &facts, 1);
    let client = &table.clients[&samples::local().dns_client];
    assert!(client.zones.is_empty() && !client.internal);
}

#[test]
fn peer_reachability_determines_whether_remote_task_is_a_backend() {
    use Reachability::{Lost, Reachable};
    // Task 2 runs on this node and task 3 on a peer node. The columns are:
    // 1. Whether the managers have lost contact with the peer.
    // 2. The result of this node's liveness probe of the peer.
    // 3. Whether task 2 is ready for traffic.
    // 4. The tasks that are expected to be load balancer backends.
    // 5. Whether task 3 is expected to keep its network endpoint.
    let cases: [(_, _, _, &[u8], _); 5] = [
        (false, Lost, true, &[2], true),
        (false, Lost, false, &[3], true),
        (true, Reachable, true, &[2, 3], true),
        (true, Lost, true, &[2], false),
        (true, Lost, false, &[], false),
    ];
    for case @ (away, probed, serving, tasks, lives) in cases {
        let (mut set, mut facts) = (samples::set(), samples::facts());
        set.endpoints.get_mut(&EndpointId(103)).unwrap().node_is_away = away;
        facts.peers.insert(NodeId::from_bits(samples::THERE), probed);
        facts.tasks.get_mut(&TaskId::from_bits(2)).unwrap().serving = serving;
        let state = desired_state(&set, &facts);
        let backends = tasks.iter().map(|task| 100 + u32::from(*task)).collect();
        assert_eq!(
            (&vip(&state, 4097).backends, state.endpoints.contains_key(&103)),
            (&backends, lives),
            "{case:?}"
        );
        let named: Vec<_> = tasks.iter().map(|task| address(1, *task)).collect();
        assert_eq!(
            dns_table(&set, &facts, 1).zones[&4097].names["tasks.web"].addresses,
            named,
            "{case:?}"
        );
        assert_eq!(
            state.probed, state.peers,
            "the peer is still probed, so that its recovery is detected"
        );
    }
}

#[test]
fn own_zone_is_preferred_unless_service_needs_all_tasks() {
    let edits: [fn(&mut ServiceView); 5] = [
        |_| {},
        |it| it.balancing.ignores_zones = true,
        |it| it.balancing.affinity = true,
        |it| it.balancing.method = Some(balancing::Method::Maglev),
        |it| {
            it.canary = Some(balancing::Canary {
                spec_version: 9,
                percent: 10,
            });
        },
    ];
    for (edit, count) in edits.into_iter().zip([1, 2, 2, 2, 2]) {
        let (mut set, facts) = (samples::set(), samples::facts());
        let own = PeerView {
            zone: Some("home".to_owned()),
            ..PeerView::at(facts.node.data_path_addr)
        };
        std::sync::Arc::make_mut(&mut set.peers).insert(facts.node.id, own);
        let web = set.endpoints[&EndpointId(2)].service;
        edit(&mut set.services[&web]);
        let state = desired_state(&set, &facts);
        assert_eq!(
            [
                vip(&state, 4097).backends.len(),
                state.published[0].backends.len()
            ],
            [count; 2]
        );
        set.services[&web].vips.clear();
        let table = dns_table(&set, &facts, 1);
        assert_eq!(
            ["web", "tasks.web"].map(|name| table.zones[&4097].names[name].addresses.len()),
            [count, 2]
        );
    }
}

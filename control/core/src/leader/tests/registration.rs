//! Tests of the validation of node descriptions and addresses.

use mesh_model::object::NodeDescription;

use super::*;

/// Returns the number of live tasks of `service` on node `number`.
fn tasks_on(cluster: &VirtualCluster, service: mesh_model::id::ServiceId, number: u128) -> usize {
    cluster
        .live(service)
        .iter()
        .filter(|task| task.node == Some(node(number)))
        .count()
}

#[test]
fn node_cannot_claim_hostname_in_use() {
    let mut cluster = VirtualCluster::new(3, 1);
    let mut spec = service_spec("db", 1);
    spec.task.placement.constraints = vec!["node.hostname==n2".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    cluster.describe(node(3), |reported| reported.hostname = "N2".to_owned());
    cluster.run_for(SOON);
    let status = &cluster.node(node(3)).status;
    assert_eq!(
        (status.state, cluster.node(node(3)).description.hostname.as_str()),
        (NodeState::Ready, "n3")
    );
    let warning = format!(
        "host name N2 is already used by node {}; keeping the previous value",
        node(2)
    );
    assert_eq!(status.message, warning);
    cluster.scale_service(service, 6).unwrap();
    cluster.run_for(SOON);
    cluster.silence(node(2));
    cluster.run_for(secs(60));
    assert_eq!(
        tasks_on(&cluster, service, 3),
        0,
        "the hostname stays reserved while its owner is down"
    );
    cluster.remove_node(node(2), true).unwrap();
    cluster.run_for(secs(5));
    let found = cluster.node(node(3));
    assert_eq!(
        (found.description.hostname.as_str(), found.status.message.as_str()),
        ("N2", "")
    );
    assert_eq!(
        tasks_on(&cluster, service, 3),
        6,
        "the hostname is free once its owner is removed"
    );
}

#[test]
fn duplicate_hostname_gets_suffix_until_original_node_is_removed() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut spec = service_spec("db", 1);
    spec.task.placement.constraints = vec!["node.hostname==n2".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    let mut twin = join_request(3);
    twin.description.hostname = "N2".to_owned();
    cluster.join(twin.clone()).unwrap();
    cluster.describe(node(3), |reported| reported.hostname = "N2".to_owned());
    cluster.silence(node(2));
    cluster.run_for(secs(60));
    let found = cluster.node(node(3));
    assert_eq!(
        found.description.hostname,
        format!("N2-{}", &node(3).to_string()[..5])
    );
    assert_eq!(
        tasks_on(&cluster, service, 3),
        0,
        "the duplicate must not get the owner's tasks"
    );
    // Check that a node cannot take another node's hostname by rejoining the cluster with a new certificate.
    let back = command::rejoin_node(
        &cluster.store,
        twin,
        &std::collections::BTreeSet::new(),
        cluster.now,
    )
    .unwrap();
    assert!(
        back.writes
            .iter()
            .all(|write| !format!("{write:?}").contains("\"N2\"")),
        "{back:?}"
    );
    cluster.remove_node(node(2), true).unwrap();
    cluster.run_for(secs(5));
    assert_eq!(
        (
            cluster.node(node(3)).description.hostname.as_str(),
            tasks_on(&cluster, service, 3)
        ),
        ("N2", 1)
    );
}

#[test]
fn advertise_address_is_rejected_if_another_node_has_it() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let joined = command::join_node(&store, join_request(2), now).unwrap();
    let actions = commit(&mut leader, &mut store, &joined, now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    let Event::SessionOpened {
        node,
        session,
        description,
        addr,
        data_path_addr,
        source,
        held,
    } = opened(2, 8)
    else {
        unreachable!()
    };
    let others = store.node(self::node(1)).unwrap().status.addr;
    let event = Event::SessionOpened {
        node,
        session,
        description,
        addr: others,
        data_path_addr,
        source,
        held,
    };
    let actions = leader.step(event, now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    let status = &store.node(node).unwrap().status;
    assert_eq!((status.state, status.addr), (NodeState::Ready, addr));
    assert!(status.message.contains("advertise address"), "{}", status.message);
}

#[test]
fn data_path_address_is_unproven_without_session_from_it() {
    let (mut leader, mut store, mut entropy, mut now) = single_node_leader();
    let joined = command::join_node(&store, join_request(2), now).unwrap();
    let actions = commit(&mut leader, &mut store, &joined, now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    assert!(store.node(node(2)).unwrap().status.is_data_path_unproven);
    let (own, claimed) = (join_request(2).addr, [203, 0, 113, 9].into());
    for (reported, from, is_unproven) in [
        (own, Some(own), false),
        (claimed, Some(own), true),
        (own, None, true),
    ] {
        let mut event = opened(2, 8);
        if let Event::SessionOpened {
            data_path_addr,
            source,
            ..
        } = &mut event
        {
            (*data_path_addr, *source) = (reported, from.map(Source::direct));
        }
        now = now + Duration::from_secs(1);
        let actions = leader.step(event, now, &mut entropy);
        settle(&mut leader, &mut store, actions, now, &mut entropy);
        let status = &store.node(node(2)).unwrap().status;
        assert_eq!(
            (status.data_path_addr, status.is_data_path_unproven),
            (reported, is_unproven)
        );
    }
}

#[test]
fn node_description_is_truncated_and_sanitized() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.describe(node(2), |reported| {
        reported.hostname = "n2\x1b[2K\nforged   Ready".to_owned();
        reported.os = "linux\n".to_owned();
        reported.arch = "x".repeat(1 << 20);
        reported.engine_version = "y".repeat(4 << 20);
        reported.engine.runtime = Some("runc\x1b[31m".to_owned());
    });
    cluster.report_unschedulable(node(1), &"full\n".repeat(1 << 20));
    cluster.run_for(SOON);
    let NodeDescription {
        hostname,
        os,
        arch,
        engine_version,
        engine,
        ..
    } = &cluster.node(node(2)).description;
    assert_eq!(
        (hostname.as_str(), os.as_str()),
        ("n2--2K-forged---Ready", "linux ")
    );
    assert_eq!((arch.len(), engine_version.len()), (64, 64));
    assert_eq!(engine.runtime.as_deref(), Some("runc [31m"));
    let message = &cluster.node(node(1)).status.message;
    assert_eq!((message.len(), message.contains('\n')), (1024, false));
}

#[test]
fn session_is_refused_if_node_description_is_too_large() {
    let (mut leader, _, mut entropy, now) = single_node_leader();
    let Event::SessionOpened {
        node,
        session,
        mut description,
        addr,
        data_path_addr,
        source,
        held,
    } = opened(1, 8)
    else {
        unreachable!()
    };
    let names = |kind: u32| {
        (0..1000)
            .map(|piece| format!("{kind}-{piece}-{}", "x".repeat(200)))
            .collect()
    };
    let kinds = (0..10).map(|kind| {
        (
            format!("gpu{kind}"),
            mesh_model::spec::GenericAmount::Named(names(kind)),
        )
    });
    description.generic = kinds.collect();
    let event = Event::SessionOpened {
        node,
        session,
        description,
        addr,
        data_path_addr,
        source,
        held,
    };
    let refused = leader.step(event, now, &mut entropy).close;
    assert!(
        matches!(refused[..], [(_, SessionEnd::Description(_))]),
        "{refused:?}"
    );
}

#[test]
fn leader_limits_how_often_node_descriptions_are_written() {
    let mut cluster = VirtualCluster::new(2, 1);
    let (begun, before) = (cluster.now, cluster.applied);
    for number in 0..200 {
        cluster.describe(node(2), |reported| reported.engine_version = number.to_string());
        cluster.report_unschedulable(node(1), &number.to_string());
        cluster.run_for(Duration::from_millis(250));
    }
    let (written, took) = (cluster.applied - before, cluster.now.since(begun).as_secs());
    assert!(
        written <= 2 * (10 + took / 2 + 1),
        "{written} log entries in {took} s"
    );
    cluster.run_for(secs(3));
    assert_eq!(
        cluster.node(node(2)).description.engine_version,
        "199",
        "the latest description should be stored"
    );
    assert_eq!(cluster.node(node(1)).status.message, "199");
    cluster.silence(node(2));
    cluster.run_for(secs(4));
    assert_eq!(
        state(&cluster, 2),
        NodeState::Down,
        "marking a node down must not be rate limited"
    );
}

#[test]
fn join_rejects_address_of_existing_node() {
    let mut cluster = VirtualCluster::new(2, 1);
    let public = [[172, 17, 0, 1].into(), [203, 0, 113, 2].into()];
    cluster.describe(node(2), |reported| reported.engine.published_on = public.to_vec());
    cluster.run_for(SOON);
    let advertised = command::JoinNode {
        addr: cluster.node(node(2)).status.addr,
        ..join_request(3)
    };
    let further = command::JoinNode {
        data_path_addr: [203, 0, 113, 2].into(),
        ..join_request(3)
    };
    for request in [advertised, further] {
        let refusal = command::join_node(&cluster.store, request, cluster.now)
            .unwrap_err()
            .to_string();
        assert!(
            refusal.contains(&format!("is the address of node {}", node(2))),
            "{refusal}"
        );
    }
}

const NO_ADDRESS: [u8; 4] = [0; 4];

#[test]
fn tasks_of_node_without_data_path_are_replaced_unless_they_have_volumes() {
    let mut cluster = VirtualCluster::new(3, 1);
    let web = cluster.create_service(service_spec("web", 3)).unwrap();
    let mut spec = service_spec("db", 3);
    spec.task.container.options.mounts = vec![crate::testing::volume("data")];
    let db = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let with_volumes =
        |cluster: &VirtualCluster| cluster.live(db).iter().map(|task| task.id).collect::<Vec<_>>();
    let before = with_volumes(&cluster);
    assert_eq!((tasks_on(&cluster, web, 3), tasks_on(&cluster, db, 3)), (1, 1));
    // Node 3 keeps reconnecting without a data path address. Its new sessions must not postpone the replacement of its
    // tasks.
    for _ in 0..10 {
        cluster.set_address(node(3), NO_ADDRESS.into());
        cluster.run_for(SOON);
    }
    let status = &cluster.node(node(3)).status;
    assert!(
        status.state == NodeState::Down && status.message.contains("data path address"),
        "{status:?}"
    );
    assert_eq!((tasks_on(&cluster, web, 3), cluster.running(web)), (0, 3));
    cluster.set_address(node(3), [192, 0, 2, 99].into());
    until(&mut cluster, 3, NodeState::Ready).unwrap();
    assert_eq!(with_volumes(&cluster), before);
}

#[test]
fn nodes_stay_ready_if_majority_loses_data_path_address() {
    let mut cluster = VirtualCluster::new(3, 1);
    for number in [1, 2] {
        cluster.set_address(node(number), NO_ADDRESS.into());
    }
    cluster.run_for(secs(60));
    assert_eq!([state(&cluster, 1), state(&cluster, 2)], [NodeState::Ready; 2]);
}

#[test]
fn two_nodes_can_swap_data_path_addresses() {
    let mut cluster = VirtualCluster::new(3, 1);
    cluster.run_for(SOON);
    let swapped = [(2, join_request(3).addr), (3, join_request(2).addr)];
    for (number, addr) in swapped {
        cluster.set_address(node(number), addr);
    }
    cluster.run_for(secs(20));
    for (number, addr) in swapped {
        let status = &cluster.node(node(number)).status;
        assert_eq!((status.state, status.data_path_addr), (NodeState::Ready, addr));
    }
}

#[test]
fn finalizing_an_upgrade_sends_new_cluster_version_to_agents() {
    let mut cluster = VirtualCluster::new(2, 1);
    let next = cluster.store.cluster_version() + 1;
    for number in [1, 2] {
        cluster.describe(node(number), |reported| reported.versions.max = next);
    }
    cluster.run_for(SOON);
    cluster
        .commit(&crate::command::finalize_upgrade(&cluster.store, cluster.now).unwrap())
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!(cluster.agent(node(2)).set().role_spec.cluster_version, next);
}

#[test]
fn registration_rejects_node_with_incompatible_version() {
    let store = VirtualCluster::new(1, 1).store;
    let crate::command::JoinNode {
        mut description,
        addr,
        ..
    } = crate::testing::join_request(2);
    description.versions.min = store.cluster_version() + 1;
    let refusal =
        super::super::registration::Registration::new(&store, description, addr, addr, None).unwrap_err();
    assert!(
        matches!(refusal, crate::command::refusal::Refusal::UnsupportedVersion(_)),
        "{refusal}"
    );
}

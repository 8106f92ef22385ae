//! What nodes tell of themselves, and how much of it is believed.

use super::*;
use crate::object::NodeDescription;

/// The service's tasks on a node.
fn tasks_on(cluster: &VirtualCluster, service: crate::id::ServiceId, number: u128) -> usize {
    cluster.live(service).iter().filter(|task| task.node == Some(node(number))).count()
}

#[test]
fn a_node_takes_no_host_name_of_another_and_so_none_of_its_tasks() {
    let mut cluster = VirtualCluster::new(3, 1);
    let mut spec = service_spec("db", 1);
    spec.task.placement.constraints = vec!["node.hostname==n2".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    cluster.describe(node(3), |told| told.hostname = "N2".to_owned());
    cluster.run_for(SOON);
    let status = &cluster.node(node(3)).status;
    assert_eq!((status.state, cluster.node(node(3)).description.hostname.as_str()), (NodeState::Ready, "n3"));
    let trouble = format!("host name N2 is that of node {} already: its last one is kept", node(2));
    assert_eq!(status.message, trouble);
    cluster.scale_service(service, 6).unwrap();
    cluster.run_for(SOON);
    cluster.silence(node(2));
    cluster.run_for(secs(60));
    assert_eq!(tasks_on(&cluster, service, 3), 0, "not even while the other is away");
    cluster.remove_node(node(2), true).unwrap();
    cluster.run_for(secs(5));
    let found = cluster.node(node(3));
    assert_eq!((found.description.hostname.as_str(), found.status.message.as_str()), ("N2", ""));
    assert_eq!(tasks_on(&cluster, service, 3), 6, "nobody else is called so now");
}

#[test]
fn a_node_that_joins_with_anothers_host_name_is_told_apart_until_that_one_has_gone() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut spec = service_spec("db", 1);
    spec.task.placement.constraints = vec!["node.hostname==n2".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    let mut twin = join_request(3);
    twin.description.hostname = "N2".to_owned();
    cluster.join(twin.clone()).unwrap();
    cluster.describe(node(3), |told| told.hostname = "N2".to_owned());
    cluster.silence(node(2));
    cluster.run_for(secs(60));
    let found = cluster.node(node(3));
    assert_eq!(found.description.hostname, format!("N2-{}", &node(3).to_string()[..5]));
    assert_eq!(tasks_on(&cluster, service, 3), 0, "neither its tasks nor their secrets");
    // It does not come by the name by a new certificate, either.
    let back =
        command::rejoin_node(&cluster.store, twin, &std::collections::BTreeSet::new(), cluster.now).unwrap();
    assert!(back.writes.iter().all(|write| !format!("{write:?}").contains("\"N2\"")), "{back:?}");
    cluster.remove_node(node(2), true).unwrap();
    cluster.run_for(secs(5));
    assert_eq!(
        (cluster.node(node(3)).description.hostname.as_str(), tasks_on(&cluster, service, 3)),
        ("N2", 1)
    );
}

#[test]
fn a_node_takes_no_address_that_constraints_know_another_by() {
    let (mut leader, mut store, mut entropy, now) = alone();
    let joined = command::join_node(&store, join_request(2), now).unwrap();
    let actions = commit(&mut leader, &mut store, &joined, now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    let Event::SessionOpened { node, session, description, addr, data_path_addr, held } = opened(2, 8) else {
        unreachable!()
    };
    let others = store.node(self::node(1)).unwrap().status.addr;
    let event = Event::SessionOpened { node, session, description, addr: others, data_path_addr, held };
    let actions = leader.step(event, now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    let status = &store.node(node).unwrap().status;
    assert_eq!((status.state, status.addr), (NodeState::Ready, addr));
    assert!(status.message.contains("advertise address"), "{}", status.message);
}

#[test]
fn what_a_node_tells_of_itself_is_short_and_writes_no_lines_of_its_own() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.describe(node(2), |told| {
        told.hostname = "n2\x1b[2K\nforged   Ready".to_owned();
        told.os = "linux\n".to_owned();
        told.arch = "x".repeat(1 << 20);
        told.engine_version = "y".repeat(4 << 20);
        told.engine_labels = [("disk".to_owned(), "ssd\x1b[31m".to_owned())].into();
    });
    cluster.hinder(node(1), &"full\n".repeat(1 << 20));
    cluster.run_for(SOON);
    let NodeDescription { hostname, os, arch, engine_version, engine_labels, .. } =
        &cluster.node(node(2)).description;
    assert_eq!((hostname.as_str(), os.as_str()), ("n2--2K-forged---Ready", "linux "));
    assert_eq!((arch.len(), engine_version.len()), (64, 64));
    assert_eq!(engine_labels["disk"], "ssd [31m");
    let message = &cluster.node(node(1)).status.message;
    assert_eq!((message.len(), message.contains('\n')), (1024, false));
}

#[test]
fn a_node_that_tells_more_than_can_be_kept_gets_no_session() {
    let (mut leader, _, mut entropy, now) = alone();
    let Event::SessionOpened { node, session, mut description, addr, data_path_addr, held } = opened(1, 8)
    else {
        unreachable!()
    };
    let names = |kind: u32| (0..1000).map(|piece| format!("{kind}-{piece}-{}", "x".repeat(200))).collect();
    let kinds = (0..10).map(|kind| (format!("gpu{kind}"), crate::spec::GenericAmount::Named(names(kind))));
    description.generic = kinds.collect();
    let event = Event::SessionOpened { node, session, description, addr, data_path_addr, held };
    let refused = leader.step(event, now, &mut entropy).close;
    assert!(matches!(refused[..], [(_, SessionEnd::Description(_))]), "{refused:?}");
}

#[test]
fn a_node_that_tells_of_itself_without_end_is_written_down_now_and_then() {
    let mut cluster = VirtualCluster::new(2, 1);
    let (begun, before) = (cluster.now, cluster.applied);
    for number in 0..200 {
        cluster.describe(node(2), |told| told.engine_version = number.to_string());
        cluster.hinder(node(1), &number.to_string());
        cluster.run_for(Duration::from_millis(250));
    }
    let (written, took) = (cluster.applied - before, cluster.now.since(begun).as_secs());
    assert!(written <= 2 * (10 + took / 2 + 1), "{written} log entries in {took} s");
    cluster.run_for(secs(3));
    assert_eq!(cluster.node(node(2)).description.engine_version, "199", "the last word counts");
    assert_eq!(cluster.node(node(1)).status.message, "199");
    cluster.silence(node(2));
    cluster.run_for(secs(4));
    assert_eq!(state(&cluster, 2), NodeState::Down, "that it is gone waits for nothing");
}

#[test]
fn nobody_joins_with_an_address_of_a_node_that_is_there() {
    let mut cluster = VirtualCluster::new(2, 1);
    let public = (crate::label::PUBLISHED_ON.to_owned(), "172.17.0.1,203.0.113.2".to_owned());
    cluster.describe(node(2), |told| told.engine_labels = [public.clone()].into());
    cluster.run_for(SOON);
    let advertised = command::JoinNode { addr: cluster.node(node(2)).status.addr, ..join_request(3) };
    let further = command::JoinNode { data_path_addr: [203, 0, 113, 2].into(), ..join_request(3) };
    for request in [advertised, further] {
        let refusal = command::join_node(&cluster.store, request, cluster.now).unwrap_err().to_string();
        assert!(refusal.contains(&format!("is the address of node {}", node(2))), "{refusal}");
    }
}

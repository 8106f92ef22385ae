//! Tests of the assignments that nodes receive. They also check that applying all incremental updates yields the full
//! assignment set.

mod random;
mod role_spec;

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::assignment::{AssignmentChanges, AssignmentSet, AssignmentUpdate, GapError};
use mesh_model::id::{NetworkId, NodeId};
use mesh_model::object::{Health, TaskState};
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{FileTarget, Labels, NetworkAttachment, SecretReference, ServiceSpec};

use crate::testing::{Behaviour, VirtualCluster, join_request, network_spec, service_spec};

const SOON: Duration = Duration::from_secs(2);

fn node(number: u32) -> NodeId {
    NodeId::from_bits(number.into())
}

fn joining(name: &str, replicas: u32, networks: &[NetworkId]) -> ServiceSpec {
    let mut spec = service_spec(name, replicas);
    let attachment = |network: &NetworkId| NetworkAttachment {
        network: *network,
        aliases: vec!["alias".to_owned()],
    };
    spec.task.networks = networks.iter().map(attachment).collect();
    spec
}

fn on_node(mut spec: ServiceSpec, hostname: &str) -> ServiceSpec {
    spec.task.placement.constraints = vec![format!("node.hostname=={hostname}").parse().unwrap()];
    spec
}

pub(crate) fn ingress_port(port: u16) -> PublishedPort {
    let target = Port::new(80).unwrap();
    PublishedPort {
        published: Port::new(port),
        target,
        protocol: Protocol::Tcp,
        mode: PublishMode::Ingress,
    }
}

fn set(cluster: &mut VirtualCluster, number: u32) -> AssignmentSet {
    cluster.agent(node(number)).set().clone()
}

#[test]
fn every_node_receives_ingress_network_and_peers() {
    let mut cluster = VirtualCluster::new(3, 1);
    let assignments = set(&mut cluster, 2);
    let ingress = cluster.store.ingress_network().unwrap();
    assert_eq!(
        assignments.networks.keys().copied().collect::<Vec<_>>(),
        [ingress.id]
    );
    let view = &assignments.networks[&ingress.id];
    assert_eq!(
        (view.name.as_str(), view.ingress, view.subnet, view.vni),
        ("ingress", true, ingress.subnet, ingress.vni)
    );
    assert_eq!(
        assignments.peers.keys().copied().collect::<Vec<_>>(),
        [node(1), node(2), node(3)]
    );
    assert_eq!(
        assignments.peers[&node(3)].address,
        cluster.node(node(3)).status.data_path_addr
    );
    assert!(
        assignments.tasks.is_empty() && assignments.endpoints.is_empty() && assignments.services.is_empty()
    );
    assert_eq!(assignments.settings.data_path_port, 4789);
}

#[test]
fn network_is_sent_only_to_nodes_with_tasks_in_it() {
    let mut cluster = VirtualCluster::new(3, 1);
    let net = cluster.create_network(network_spec("net")).unwrap();
    let web = cluster
        .create_service(on_node(joining("web", 2, &[net]), "n1"))
        .unwrap();
    cluster.run_for(SOON);
    let (first, second) = (set(&mut cluster, 1), set(&mut cluster, 2));
    assert!(first.networks.contains_key(&net) && !second.networks.contains_key(&net));
    assert_eq!(
        (first.tasks.len(), first.endpoints.len(), second.endpoints.len()),
        (2, 2, 0)
    );
    let view = &first.services[&web];
    assert_eq!(
        (view.name.as_str(), view.vips.len(), view.published.len()),
        ("web", 1, 0)
    );
    assert_eq!(view.aliases[&net], ["alias"]);
    assert!(!second.services.contains_key(&web));
    assert_eq!(second.names.services[&web], mesh_model::name::digest("web"));
    assert_eq!(second.names.networks[&net].name, "net");
    // Create a second service in the same network, with one task on node n2. Node n2 must then receive all of the
    // network's endpoints and services.
    let other = cluster
        .create_service(on_node(joining("other", 1, &[net]), "n2"))
        .unwrap();
    cluster.run_for(SOON);
    let second = set(&mut cluster, 2);
    assert_eq!(
        (second.endpoints.len(), second.services.len(), second.tasks.len()),
        (3, 2, 1)
    );
    cluster.check_assignments();
    // Node n2 runs only one task. Remove that task's service. The network must then disappear from the assignments of
    // n2.
    cluster.remove_service(other).unwrap();
    cluster.run_for(SOON);
    let second = set(&mut cluster, 2);
    assert!(second.networks.len() == 1 && second.endpoints.is_empty() && second.services.is_empty());
    cluster.check_assignments();
}

#[test]
fn published_ports_are_sent_to_every_node() {
    let mut cluster = VirtualCluster::new(3, 1);
    let net = cluster.create_network(network_spec("net")).unwrap();
    let mut spec = on_node(joining("web", 2, &[net]), "n1");
    spec.endpoint.ports = vec![ingress_port(8080)];
    let web = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let third = set(&mut cluster, 3);
    let ingress = cluster.store.ingress_network().unwrap().id;
    assert_eq!(third.endpoints.len(), 2);
    assert!(
        third
            .endpoints
            .values()
            .all(|endpoint| endpoint.network == ingress && endpoint.active && endpoint.node == node(1))
    );
    let view = &third.services[&web];
    assert_eq!(
        (view.published[0].published.get(), view.published[0].target.get()),
        (8080, 80)
    );
    assert!(
        view.vips.is_empty() && view.aliases.is_empty(),
        "VIPs and aliases of other networks must not be sent"
    );
    assert_eq!(set(&mut cluster, 1).endpoints.len(), 4);
    cluster
        .update_service(web, |spec| spec.endpoint.ports.push(ingress_port(8081)))
        .unwrap();
    assert_eq!(set(&mut cluster, 3).services[&web].published.len(), 2);
    cluster
        .update_service(web, |spec| spec.endpoint.ports.clear())
        .unwrap();
    assert!(!set(&mut cluster, 3).services.contains_key(&web));
    cluster.check_assignments();
}

/// Returns the number of endpoints in the assignments of node 2, and how many of those endpoints are active.
fn endpoint_counts(cluster: &mut VirtualCluster) -> (usize, usize) {
    let assignments = set(cluster, 2);
    (
        assignments.endpoints.len(),
        assignments
            .endpoints
            .values()
            .filter(|endpoint| endpoint.active)
            .count(),
    )
}

#[test]
fn endpoint_is_active_only_while_task_runs() {
    let mut cluster = VirtualCluster::new(2, 1);
    let slow = Behaviour {
        step: Duration::from_secs(1),
        stop: Duration::from_secs(5),
        ..Behaviour::default()
    };
    cluster.set_behaviour(slow);
    let mut spec = on_node(service_spec("web", 1), "n1");
    spec.endpoint.ports = vec![ingress_port(80)];
    let web = cluster.create_service(spec).unwrap();
    cluster.run_for(Duration::from_millis(500));
    assert_eq!(
        endpoint_counts(&mut cluster),
        (1, 0),
        "the address is routed as soon as the task is assigned"
    );
    cluster.run_for(Duration::from_secs(4));
    assert_eq!(endpoint_counts(&mut cluster), (1, 0));
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(endpoint_counts(&mut cluster), (1, 1));
    cluster.remove_service(web).unwrap();
    cluster.run_for(Duration::from_millis(10));
    assert_eq!(
        endpoint_counts(&mut cluster),
        (1, 0),
        "a stopping task is inactive but stays routed until it has ended"
    );
    assert!(
        set(&mut cluster, 1)
            .tasks
            .values()
            .all(|task| task.desired_state == TaskState::Remove)
    );
    cluster.run_for(Duration::from_secs(6));
    assert_eq!(endpoint_counts(&mut cluster), (0, 0));
    assert!(set(&mut cluster, 1).tasks.is_empty());
}

#[test]
fn endpoint_is_inactive_while_its_task_fails_health_checks() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut spec = on_node(service_spec("web", 1), "n1");
    spec.endpoint.ports = vec![ingress_port(80)];
    let web = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let task = cluster.live(web)[0].id;
    for (health, active) in [
        (Health::Healthy, 1),
        (Health::Failing, 0),
        (Health::Healthy, 1),
        (Health::Failing, 0),
        (Health::Unhealthy, 0),
    ] {
        cluster.agent(node(1)).report_health(task, health);
        let is_stored = |cluster: &VirtualCluster| {
            let status = &cluster.store.task(task).expect("the task").status;
            status.container.as_ref().map(|container| container.health) == Some(health)
        };
        assert!(cluster.run_until(SOON, is_stored).is_some(), "{health:?}");
        assert_eq!(endpoint_counts(&mut cluster), (1, active), "{health:?}");
        assert_eq!(cluster.running(web), 1, "the task stays RUNNING");
    }
    cluster.check_assignments();
}

#[test]
fn endpoints_of_down_node_become_inactive() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut spec = service_spec("web", 2);
    spec.endpoint.ports = vec![ingress_port(80)];
    cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    cluster.silence(node(2));
    cluster.run_for(Duration::from_secs(10));
    let assignments = set(&mut cluster, 1);
    let active: BTreeSet<_> = assignments
        .endpoints
        .values()
        .filter(|it| it.active)
        .map(|it| it.node)
        .collect();
    assert_eq!(active, [node(1)].into());
    assert!(
        assignments
            .endpoints
            .values()
            .any(|endpoint| endpoint.node == node(2) && !endpoint.active)
    );
    assert!(
        assignments.peers.contains_key(&node(2)),
        "a down node remains a peer"
    );
}

#[test]
fn task_status_is_not_sent_back_to_the_reporting_agent() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster
        .create_service(on_node(service_spec("web", 1), "n2"))
        .unwrap();
    cluster.run_for(SOON);
    let assignments = set(&mut cluster, 2);
    let task = assignments.tasks.values().next().unwrap();
    assert_eq!(
        task.status.state,
        TaskState::Assigned,
        "the agent's copy keeps the status from assignment time"
    );
    assert_eq!(
        cluster.store.task(task.id).unwrap().status.state,
        TaskState::Running
    );
    cluster.check_assignments();
    cluster.agent(node(2)).forget();
    cluster.describe(node(2), |_| {});
    cluster.run_for(SOON);
    let assignments = set(&mut cluster, 2);
    assert_eq!(
        assignments.tasks.values().next().unwrap().status.state,
        TaskState::Running,
        "a full set carries the current status"
    );
}

#[test]
fn list_of_peers_is_updated_when_node_joins_or_is_removed() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.join(join_request(3)).unwrap();
    assert_eq!(set(&mut cluster, 1).peers.len(), 3);
    cluster.remove_node(node(3), true).unwrap();
    assert_eq!(set(&mut cluster, 1).peers.len(), 2);
    cluster.check_assignments();
}

#[test]
fn default_ingress_network_can_be_replaced_by_custom_network() {
    let mut cluster = VirtualCluster::new(2, 1);
    let first = cluster.store.ingress_network().unwrap().id;
    let gone = crate::command::remove_network(&cluster.store, first, cluster.now).unwrap();
    cluster.commit(&gone).unwrap();
    assert!(set(&mut cluster, 1).networks.is_empty());
    let spec = mesh_model::spec::NetworkSpec {
        ingress: true,
        ..network_spec("door")
    };
    let second = cluster.create_network(spec).unwrap();
    assert_eq!(
        set(&mut cluster, 1).networks.keys().copied().collect::<Vec<_>>(),
        [second]
    );
    let mut spec = service_spec("web", 2);
    spec.endpoint.ports = vec![ingress_port(80)];
    cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    assert_eq!(set(&mut cluster, 2).endpoints.len(), 2);
    cluster.check_assignments();
}

#[test]
fn cached_assignment_digest_matches_digest_computed_from_scratch() {
    let mut cluster = VirtualCluster::new(4, 1);
    let mut digests = super::digests::DigestCache::default();
    let net = cluster.create_network(network_spec("net")).unwrap();
    let mut check = |cluster: &VirtualCluster| {
        let mut seen = BTreeSet::new();
        for number in 1..=4 {
            let directory = super::NodeDirectory::of(&cluster.store);
            let digest = digests.of(&cluster.store, node(number), &directory);
            assert_eq!(
                digest,
                super::full(&cluster.store, node(number), &directory).digest(),
                "node {number}"
            );
            seen.insert(digest);
        }
        assert!(
            seen.len() > 1,
            "manager and workers should have different digests"
        );
    };
    check(&cluster);
    // Give the nodes different assignments by using the network `net` on only two of the four nodes. The ingress
    // network is still assigned to all four.
    for name in ["n1", "n2"] {
        let mut spec = on_node(joining(&format!("on-{name}"), 1, &[net]), name);
        spec.endpoint.ports = vec![PublishedPort {
            published: None,
            ..ingress_port(80)
        }];
        cluster.create_service(spec).unwrap();
        check(&cluster);
        cluster.run_for(SOON);
        check(&cluster);
    }
    cluster
        .update_node(node(3), |spec| {
            spec.availability = mesh_model::spec::Availability::Drain;
        })
        .unwrap();
    check(&cluster);
}

#[test]
fn incremental_update_that_skips_a_version_is_rejected() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut agent = set(&mut cluster, 1);
    let before = agent.clone();
    let mut version = 10;
    let mut changes = AssignmentChanges::default();
    assert!(changes.is_empty());
    changes.peers.insert(node(2), None);
    let increment = |from, to| AssignmentUpdate::Increment {
        from,
        to,
        changes: Box::new(changes.clone()),
    };
    let gap = agent.apply_update(&mut version, increment(9, 11));
    assert_eq!(gap, Err(GapError { have: 10, from: 9 }));
    assert_eq!((&agent, version), (&before, 10));
    agent.apply_update(&mut version, increment(10, 11)).unwrap();
    assert!(!agent.peers.contains_key(&node(2)) && version == 11);
    assert_ne!(agent.digest(), before.digest());
    let full = AssignmentUpdate::Full {
        version: 3,
        set: Box::new(before.clone()),
    };
    agent.apply_update(&mut version, full).unwrap();
    assert_eq!((agent.digest(), version), (before.digest(), 3));
}

#[test]
fn assignment_digest_does_not_depend_on_task_status() {
    let mut cluster = VirtualCluster::new(1, 1);
    cluster.create_service(service_spec("web", 1)).unwrap();
    cluster.run_for(SOON);
    let assignments = set(&mut cluster, 1);
    let mut other = assignments.clone();
    let task = other.tasks.values_mut().next().unwrap();
    (task.status.state, task.status.message, task.meta.version) = (TaskState::Failed, "x".to_owned(), 99);
    assert_eq!(other.digest(), assignments.digest());
    other.tasks.values_mut().next().unwrap().desired_state = TaskState::Shutdown;
    assert_ne!(other.digest(), assignments.digest());
}

#[test]
fn secrets_reach_only_nodes_that_use_them() {
    let mut cluster = VirtualCluster::new(2, 1);
    let data = mesh_model::content::Data::new(&b"hunter2"[..]);
    let spec = mesh_model::content::ContentSpec {
        name: "key".parse().unwrap(),
        labels: Labels::new(),
        data: data.clone(),
    };
    let secret = cluster.create_content(spec).unwrap();
    let file = FileTarget {
        path: "key".to_owned(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode: 0o400,
    };
    let mut spec = on_node(service_spec("web", 1), "n1");
    spec.task.container.secrets = vec![SecretReference {
        secret,
        name: "key".to_owned(),
        file,
    }];
    let web = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    assert_eq!(set(&mut cluster, 1).secrets[&secret].data, data);
    assert!(set(&mut cluster, 2).secrets.is_empty());
    cluster.remove_service(web).unwrap();
    cluster.run_for(SOON);
    assert!(
        set(&mut cluster, 1).secrets.is_empty(),
        "the secret should be withdrawn with its last task"
    );
    cluster.check_assignments();
}

#[test]
fn renaming_node_updates_templated_task_hostnames() {
    let mut cluster = VirtualCluster::new(2, 1);
    let network = cluster.create_network(network_spec("net")).unwrap();
    let mut spec = joining("web", 2, &[network]);
    spec.task.container.hostname = Some("web-{{.Node.Hostname}}".to_owned());
    cluster.create_service(spec).unwrap();
    cluster.run_for(Duration::from_secs(5));
    cluster.describe(node(1), |description| description.hostname = "renamed".to_owned());
    // Check often, because the periodic digest comparison would repair stale assignments.
    for _ in 0..500 {
        cluster.run_for(Duration::from_millis(10));
        cluster.check_assignments();
    }
    assert_eq!(cluster.node(node(1)).description.hostname, "renamed");
}

//! Property test of the dispatcher under random service, node and leader changes.

use mesh_model::content::{ContentSpec, Data};
use mesh_model::id::ServiceId;
use mesh_model::label;
use mesh_model::object::ManagerStatus;
use mesh_model::spec::{Availability, FileTarget, Labels, Role, SecretReference, ServiceMode};
use proptest::prelude::*;

use super::*;
use crate::command::{self, NewRoot};
use crate::store::History;

/// Applies one random change to the cluster.
fn disturb(cluster: &mut VirtualCluster, services: &mut Vec<ServiceId>, nets: &[NetworkId], round: u32) {
    let pick =
        |cluster: &mut VirtualCluster, of: usize| usize::try_from(cluster.below(of.max(1) as u64)).unwrap();
    let number = 1 + u32::try_from(cluster.below(4)).unwrap();
    let what = cluster.below(17);
    let service = services.get(pick(cluster, services.len())).copied();
    match (what, service) {
        (0 | 1, _) | (2..=4, None) => {
            let nets: Vec<_> = nets.iter().filter(|_| cluster.below(2) == 0).copied().collect();
            let replicas = u32::try_from(cluster.below(5)).unwrap();
            let mut spec = joining(&format!("s{round}"), replicas, &nets);
            if cluster.below(2) == 0 {
                spec.endpoint.ports = vec![PublishedPort {
                    published: None,
                    ..ingress_port(80)
                }];
            }
            if cluster.below(2) == 0 {
                spec.task.container.secrets = vec![secret(cluster, round)];
            }
            services.extend(cluster.create_service(spec).ok());
        }
        (2, Some(service)) => {
            let replicas = u32::try_from(cluster.below(6)).unwrap();
            cluster
                .update_service(service, |spec| spec.mode = ServiceMode::Replicated { replicas })
                .unwrap();
        }
        (3, Some(service)) => {
            let change = |spec: &mut ServiceSpec| {
                spec.endpoint.ports.clear();
                spec.task.container.secrets.clear();
            };
            cluster.update_service(service, change).unwrap();
            let all: Vec<_> = cluster.store.secrets().iter().map(|secret| secret.id).collect();
            for id in all {
                // Ignore the error, because removing a secret fails while a service uses it.
                drop(cluster.remove_content(id));
            }
        }
        (4, Some(service)) => {
            services.retain(|other| *other != service);
            cluster.remove_service(service).unwrap();
        }
        (5, _) => cluster.silence(node(number)),
        (6, _) => cluster.resume(node(number)),
        (7, _) => {
            let all = [Availability::Active, Availability::Pause, Availability::Drain];
            let availability = all[pick(cluster, 3)];
            cluster
                .update_node(node(number), |spec| spec.availability = availability)
                .unwrap();
        }
        (8, _) => cluster.new_leader(),
        (9, _) => cluster.new_leader_with(History::default()),
        (10, _) => cluster.describe(node(number), |_| {}),
        (11, _) => drop(cluster.leave_cluster(node(number))),
        (12, _) => change_root(cluster),
        (13 | 14, Some(service)) => {
            let (key, value) = (
                mesh_policy::Label::ALL[pick(cluster, 3)].key(),
                ["none", ""][pick(cluster, 2)],
            );
            let version = cluster.store.service(service).unwrap().meta.version;
            let change = |spec: &mut ServiceSpec| {
                spec.labels
                    .insert(label::CONFIRM_OPENING.to_owned(), version.to_string());
                spec.labels.insert(key.to_owned(), value.to_owned());
                let protocol = if key == label::EGRESS || spec.task.networks.is_empty() {
                    ""
                } else {
                    "80/http"
                };
                spec.labels
                    .insert(label::PROTOCOL.to_owned(), protocol.to_owned());
                spec.labels
                    .edit(|labels| labels.retain(|_, value| !value.is_empty()));
            };
            cluster.update_service(service, change).unwrap();
        }
        (15, _) => {
            let mode = ["allow", "audit", "deny"][pick(cluster, 3)].to_owned();
            cluster
                .update_cluster(|spec| drop(spec.labels.insert(label::DEFAULT_POLICY.to_owned(), mode)))
                .unwrap();
        }
        _ => change_role(cluster, node(number)),
    }
}

/// Creates a secret and returns a reference to it for a task spec.
fn secret(cluster: &mut VirtualCluster, round: u32) -> SecretReference {
    let name = format!("key{round}");
    let data = Data::new(name.as_bytes().to_vec());
    let spec = ContentSpec {
        name: name.parse().unwrap(),
        labels: Labels::new(),
        data,
    };
    let file = FileTarget {
        path: name.clone(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode: 0o400,
    };
    SecretReference {
        secret: cluster.create_content(spec).unwrap(),
        name,
        file,
    }
}

/// Performs the next step of a node's promotion or demotion. If the node's Raft membership does not match its role, the
/// node joins or leaves Raft. Otherwise its role changes.
fn change_role(cluster: &mut VirtualCluster, id: NodeId) {
    let role = cluster.node(id).spec.role;
    let other = if role == Role::Manager {
        Role::Worker
    } else {
        Role::Manager
    };
    let status = ManagerStatus {
        raft_id: cluster.below(u64::MAX) + 1,
        addr: ([192, 0, 2, 1], 2377).into(),
    };
    let step = match cluster.node(id).manager {
        None if role == Role::Manager => command::enter_raft(&cluster.store, id, status, cluster.now),
        Some(_) if role == Role::Worker => command::leave_raft(&cluster.store, id, cluster.now),
        _ => return drop(cluster.update_node(id, |spec| spec.role = other)),
    };
    cluster.commit(&step.unwrap()).unwrap();
}

/// Starts a root CA rotation, or finishes the one in progress.
fn change_root(cluster: &mut VirtualCluster) {
    let signer = [u8::try_from(cluster.below(200)).unwrap(); 32];
    let trust = "-----BEGIN CERTIFICATE-----".repeat(3);
    let root = NewRoot {
        trust,
        signer,
        signing_key: mesh_model::secret::SecretString::new("key"),
        worker_token: mesh_model::secret::SecretString::new("new worker"),
        manager_token: mesh_model::secret::SecretString::new("new manager"),
    };
    let begun = command::begin_root_rotation(&cluster.store, root, cluster.now);
    let step =
        begun.or_else(|_| command::finish_root_rotation(&cluster.store, "new".to_owned(), cluster.now));
    if let Ok(step) = step {
        cluster.commit(&step).unwrap();
    }
}

proptest! {
    #![proptest_config(crate::testing::cases(16))]

    /// Each connected agent builds its assignments from incremental updates. The result must equal the assignments
    /// computed directly from the store, even if Raft proposals are lost. Once the cluster is idle, every service must
    /// have its desired replicas and no status report may be outstanding.
    #[test]
    fn incremental_updates_yield_the_full_assignment_set(seed: u64, loss in prop_oneof![Just(0_u64), Just(20), Just(60)]) {
        let mut cluster = VirtualCluster::new(4, seed);
        cluster.loss = loss;
        let nets: Vec<_> = (0..3).map(|n| cluster.create_network(network_spec(&format!("net{n}"))).unwrap()).collect();
        let mut services = Vec::new();
        for round in 0..40 {
            disturb(&mut cluster, &mut services, &nets, round);
            for _ in 0..cluster.below(4) {
                let pause = Duration::from_millis(cluster.below(400));
                cluster.run_for(pause);
                cluster.check_assignments();
            }
        }
        for number in 1..=4 {
            cluster.resume(node(number));
            cluster.update_node(node(number), |spec| spec.availability = Availability::Active).unwrap();
        }
        cluster.loss = 0;
        cluster.run_for(Duration::from_secs(20));
        cluster.check_assignments();
        prop_assert_eq!(cluster.agents_with_pending_reports(), 0);
        for service in services {
            let ServiceMode::Replicated { replicas } = cluster.store.service(service).unwrap().spec.mode else { continue };
            prop_assert_eq!(cluster.running(service), replicas as usize);
            let slots: BTreeSet<_> = cluster.live(service).iter().map(|task| task.slot).collect();
            prop_assert_eq!(slots.len(), replicas as usize, "each slot should have one live task");
        }
    }
}

//! Tests for the commands that change cluster state, including the exact error messages of rejected commands.

mod attachment;
mod cluster;
mod content;
mod fields;
mod labels;
mod network;
mod node;
mod options;
mod policy;
mod raft_members;
mod requests;
mod restore;
mod root_rotation;
mod routes;
mod update;

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::id::{NetworkId, NodeId, ServiceId};
use mesh_model::object::{ManagerStatus, Node, NodeState, VNI_MIN};
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{
    Availability, ClusterSpec, EndpointMode, NetworkAttachment, NetworkSpec, NodeSpec, Role, ServiceMode,
    ServiceSpec,
};
use mesh_model::time::Timestamp;

use super::*;
use crate::store::{Store, Transaction};
use crate::testing::{Seeded, init_request, join_request, network_spec, scale_service, service_spec};

const AT: Timestamp = Timestamp(5);

/// An empty set of reachable managers, for commands whose result does not depend on the quorum.
const NONE_REACHABLE: BTreeSet<u64> = BTreeSet::new();

/// A test store that applies each command's transaction immediately.
struct Fixture {
    store: Store,
    entropy: Seeded,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self {
            store: Store::default(),
            entropy: Seeded(3),
        };
        let begin = init_cluster(&fixture.store, init_request(), AT, &mut fixture.entropy).unwrap();
        fixture.apply(&begin);
        fixture
    }

    fn apply(&mut self, transaction: &Transaction) {
        let index = self.store.index() + 1;
        self.store.apply(index, transaction).unwrap();
    }

    fn network(&mut self, spec: NetworkSpec) -> Result<NetworkId, Refusal> {
        let (id, transaction) = create_network(&self.store, spec, AT, &mut self.entropy)?;
        self.apply(&transaction);
        Ok(id)
    }

    fn service(&mut self, spec: ServiceSpec) -> Result<ServiceId, Refusal> {
        let (id, transaction) = create_service(&self.store, spec, AT, &mut self.entropy)?;
        self.apply(&transaction);
        Ok(id)
    }

    fn update(&mut self, id: ServiceId, change: impl FnOnce(&mut ServiceSpec)) -> Result<(), Refusal> {
        let old = self.store.service(id).unwrap().clone();
        let mut spec = old.spec.clone();
        change(&mut spec);
        let transaction = update_service(&self.store, id, old.meta.version, spec, AT)?;
        self.apply(&transaction);
        Ok(())
    }

    /// Returns the stored node whose ID is `number`.
    fn node(&self, number: u128) -> &Node {
        self.store.node(NodeId::from_bits(number)).unwrap()
    }

    fn join(&mut self, number: u32, change: impl FnOnce(&mut JoinNode)) -> Result<NodeId, Refusal> {
        let mut request = join_request(number);
        change(&mut request);
        let id = request.id;
        let transaction = join_node(&self.store, request, AT)?;
        self.apply(&transaction);
        Ok(id)
    }
}

fn port(published: u16, mode: PublishMode, protocol: Protocol) -> PublishedPort {
    PublishedPort {
        published: Port::new(published),
        target: Port::new(80).unwrap(),
        protocol,
        mode,
    }
}

fn tcp(published: u16) -> PublishedPort {
    port(published, PublishMode::Ingress, Protocol::Tcp)
}

fn publishing(name: &str, ports: &[PublishedPort]) -> ServiceSpec {
    let mut spec = service_spec(name, 1);
    spec.endpoint.ports = ports.to_vec();
    spec
}

fn joining(name: &str, networks: &[NetworkId]) -> ServiceSpec {
    let mut spec = service_spec(name, 1);
    spec.task.networks = networks
        .iter()
        .map(|network| NetworkAttachment {
            network: *network,
            aliases: Vec::new(),
        })
        .collect();
    spec
}

fn in_subnet(name: &str, subnet: &str) -> NetworkSpec {
    NetworkSpec {
        subnet: Some(subnet.parse().unwrap()),
        ..network_spec(name)
    }
}

fn kind_and_message<T: std::fmt::Debug>(outcome: Result<T, Refusal>) -> (RefusalKind, String) {
    let refusal = outcome.unwrap_err();
    (refusal.kind(), refusal.to_string())
}

/// Returns a manager status with the given Raft ID.
fn status(raft_id: u64) -> ManagerStatus {
    ManagerStatus {
        raft_id,
        addr: ([192, 0, 2, 10], 2377).into(),
    }
}

type Change = fn(&mut ServiceSpec);

#[test]
fn duplicate_names_and_second_ingress_network_are_rejected() {
    let mut fixture = Fixture::new();
    fixture.service(service_spec("web", 1)).unwrap();
    fixture.network(network_spec("net")).unwrap();
    let service = fixture.service(service_spec("Web", 1));
    let kind = RefusalKind::AlreadyExists;
    assert_eq!(
        kind_and_message(service),
        (
            kind,
            "name conflicts with an existing object: service Web already exists".into()
        )
    );
    let network = fixture.network(network_spec("net"));
    assert_eq!(
        kind_and_message(network),
        (
            kind,
            "name conflicts with an existing object: network net already exists".into()
        )
    );
    fixture.service(service_spec("net", 1)).unwrap();
    let second = NetworkSpec {
        ingress: true,
        ..network_spec("second")
    };
    assert_eq!(
        kind_and_message(fixture.network(second)),
        (kind, "ingress network (ingress) is already present".into())
    );
}

#[test]
fn unknown_ids_return_not_found() {
    let mut fixture = Fixture::new();
    let missing = |what: &str| {
        (
            RefusalKind::NotFound,
            format!("{what} 0000000000000000000000009 not found"),
        )
    };
    let (service, network) = (ServiceId::from_bits(9), NetworkId::from_bits(9));
    assert_eq!(
        kind_and_message(fixture.service(joining("a", &[network]))),
        missing("network")
    );
    assert_eq!(
        kind_and_message(update_service(
            &fixture.store,
            service,
            1,
            service_spec("a", 1),
            AT
        )),
        missing("service")
    );
    assert_eq!(
        kind_and_message(scale_service(&fixture.store, service, 1, 2, AT)),
        missing("service")
    );
    assert_eq!(
        kind_and_message(remove_service(&fixture.store, service, AT)),
        missing("service")
    );
    assert_eq!(
        kind_and_message(remove_network(&fixture.store, network, AT)),
        missing("network")
    );
    let node = NodeId::from_bits(9);
    assert_eq!(
        kind_and_message(update_node(
            &fixture.store,
            node,
            1,
            NodeSpec::default(),
            &NONE_REACHABLE,
            AT
        )),
        missing("node")
    );
    assert_eq!(
        kind_and_message(remove_node(&fixture.store, node, true, &NONE_REACHABLE, AT)),
        missing("node")
    );
    assert_eq!(
        kind_and_message(leave_cluster(&fixture.store, node, true, &NONE_REACHABLE, AT)),
        missing("node")
    );
    assert_eq!(
        kind_and_message(rejoin_node(&fixture.store, join_request(9), &NONE_REACHABLE, AT)),
        missing("node")
    );
    assert_eq!(
        kind_and_message(record_certificate(&fixture.store, node, [2; 32], AT)),
        missing("node")
    );
    assert_eq!(
        kind_and_message(enter_raft(&fixture.store, node, status(9), AT)),
        missing("node")
    );
    assert_eq!(
        kind_and_message(leave_raft(&fixture.store, node, AT)),
        missing("node")
    );
    assert_eq!(
        kind_and_message(force_new_cluster(&fixture.store, node, &status(9), AT)),
        missing("node")
    );
}

#[test]
fn port_conflict_error_says_who_uses_the_port() {
    let mut fixture = Fixture::new();
    let node = fixture
        .join(2, |join| {
            join.description.listening = vec![(Port::new(22).unwrap(), Protocol::Tcp)];
        })
        .unwrap();
    let web = fixture.service(publishing("web", &[tcp(8080)])).unwrap();
    let host = fixture
        .service(publishing(
            "host",
            &[port(9090, PublishMode::Host, Protocol::Tcp)],
        ))
        .unwrap();
    let kind = RefusalKind::FailedPrecondition;
    let refusals = [
        (
            tcp(8080),
            format!("port '8080' is already in use by service 'web' ({web}) as an ingress port"),
        ),
        (
            tcp(9090),
            format!("port '9090' is already in use by service 'host' ({host}) as a host-published port"),
        ),
        (
            port(8080, PublishMode::Host, Protocol::Tcp),
            format!("port '8080' is already in use by service 'web' ({web}) as an ingress port"),
        ),
        (
            tcp(2377),
            "port 2377/tcp is reserved for cluster management".into(),
        ),
        (
            port(7946, PublishMode::Ingress, Protocol::Udp),
            "port 7946/udp is reserved for node liveness probes".into(),
        ),
        (
            port(4789, PublishMode::Host, Protocol::Udp),
            "port 4789/udp is reserved for overlay network traffic".into(),
        ),
        (
            tcp(22),
            format!("port 22/tcp is in use by a process on node n2 ({node})"),
        ),
    ];
    for (requested, refusal) in refusals {
        assert_eq!(
            kind_and_message(fixture.service(publishing("other", &[requested]))),
            (kind, refusal)
        );
    }
    // Remove the node `n2` from the cluster. Port 22 was in use only on that node, so a service must now be able to
    // publish it.
    let mut away = fixture.store.clone();
    let left = leave_cluster(&away, node, true, &NONE_REACHABLE, AT).unwrap();
    away.apply(away.index() + 1, &left).unwrap();
    create_service(&away, publishing("other", &[tcp(22)]), AT, &mut Seeded(99)).unwrap();
    let free = [
        port(8080, PublishMode::Ingress, Protocol::Udp),
        port(9090, PublishMode::Host, Protocol::Tcp),
        port(22, PublishMode::Host, Protocol::Tcp),
        port(2377, PublishMode::Ingress, Protocol::Udp),
        port(4789, PublishMode::Ingress, Protocol::Tcp),
    ];
    fixture.service(publishing("other", &free)).unwrap();
}

#[test]
fn released_port_can_be_published_again() {
    let mut fixture = Fixture::new();
    let web = fixture
        .service(publishing("web", &[tcp(8080), tcp(8081)]))
        .unwrap();
    fixture
        .update(web, |spec| spec.endpoint.ports = vec![tcp(8081), tcp(8082)])
        .unwrap();
    fixture.service(publishing("other", &[tcp(8080)])).unwrap();
    assert!(fixture.service(publishing("third", &[tcp(8082)])).is_err());
    let gone = remove_service(&fixture.store, web, AT).unwrap();
    fixture.apply(&gone);
    fixture.service(publishing("third", &[tcp(8082)])).unwrap();
}

#[test]
fn service_cannot_publish_port_without_ingress_network() {
    let mut fixture = Fixture::new();
    let ingress = fixture.store.ingress_network().unwrap().id;
    let gone = remove_network(&fixture.store, ingress, AT).unwrap();
    fixture.apply(&gone);
    let refusal = "service needs ingress network, but no ingress network is present";
    assert_eq!(
        kind_and_message(fixture.service(publishing("a", &[tcp(80)]))),
        (RefusalKind::FailedPrecondition, refusal.into())
    );
    fixture
        .network(NetworkSpec {
            ingress: true,
            ..network_spec("door")
        })
        .unwrap();
    fixture.service(publishing("a", &[tcp(80)])).unwrap();
}

#[test]
fn service_update_requires_current_version() {
    let mut fixture = Fixture::new();
    let id = fixture.service(service_spec("web", 1)).unwrap();
    let spec = fixture.store.service(id).unwrap().spec.clone();
    let stale = update_service(&fixture.store, id, 1, spec, AT);
    assert_eq!(
        kind_and_message(stale),
        (RefusalKind::OutOfSequence, "update out of sequence".into())
    );
    fixture
        .update(id, |spec| spec.mode = ServiceMode::Replicated { replicas: 4 })
        .unwrap();
    let service = fixture.store.service(id).unwrap();
    assert_eq!(
        service.previous_spec.as_ref().unwrap().mode,
        ServiceMode::Replicated { replicas: 1 }
    );
    let scaled = scale_service(&fixture.store, id, service.meta.version, 9, AT).unwrap();
    fixture.apply(&scaled);
    assert_eq!(
        fixture.store.service(id).unwrap().spec.mode,
        ServiceMode::Replicated { replicas: 9 }
    );
}

#[test]
fn update_rejects_name_and_mode_changes() {
    let mut fixture = Fixture::new();
    let id = fixture.service(service_spec("web", 1)).unwrap();
    let renamed = fixture.update(id, |spec| spec.name = "other".parse().unwrap());
    assert_eq!(
        kind_and_message(renamed).1,
        "invalid name: renaming services is not supported"
    );
    let changed = fixture.update(id, |spec| spec.mode = ServiceMode::Global);
    assert_eq!(
        kind_and_message(changed).1,
        "invalid mode: service mode change is not allowed"
    );
    let mut spec = service_spec("agent", 1);
    spec.mode = ServiceMode::Global;
    let agent = fixture.service(spec).unwrap();
    let version = fixture.store.service(agent).unwrap().meta.version;
    let scaled = scale_service(&fixture.store, agent, version, 2, AT);
    assert_eq!(
        kind_and_message(scaled).1,
        "invalid mode: scale can only be used with replicated or replicated-job mode"
    );
}

#[test]
fn service_keeps_its_vip_until_endpoint_mode_is_changed() {
    let mut fixture = Fixture::new();
    let net = fixture.network(network_spec("net")).unwrap();
    let mut spec = joining("web", &[net]);
    spec.endpoint.ports = vec![tcp(8080)];
    let id = fixture.service(spec).unwrap();
    let endpoint = |fixture: &Fixture| fixture.store.service(id).unwrap().endpoint.clone();
    let vip = endpoint(&fixture).vips;
    fixture
        .update(id, |spec| spec.labels = [("a".to_owned(), "b".to_owned())].into())
        .unwrap();
    fixture
        .update(id, |spec| spec.endpoint.ports.push(tcp(8081)))
        .unwrap();
    fixture.update(id, |spec| spec.update.parallelism = 2).unwrap();
    assert_eq!(endpoint(&fixture).vips, vip, "updates keep the VIP");
    assert_eq!(endpoint(&fixture).ports.len(), 2);
    fixture.update(id, |spec| spec.endpoint.ports.clear()).unwrap();
    fixture
        .update(id, |spec| spec.endpoint.mode = EndpointMode::Dnsrr)
        .unwrap();
    assert!(endpoint(&fixture).vips.is_empty());
    fixture
        .update(id, |spec| spec.endpoint.mode = EndpointMode::Vip)
        .unwrap();
    assert_ne!(
        endpoint(&fixture).vips,
        vip,
        "a released VIP is not reused immediately"
    );
}

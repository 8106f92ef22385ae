//! Specs and requests with default values for tests.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use mesh_model::id::{ClusterId, NodeId};
use mesh_model::name::Name;
use mesh_model::object::{ManagerStatus, NodeDescription};
use mesh_model::secret::SecretString;
use mesh_model::spec::{
    ClusterSpec, ContainerSpec, EndpointSpec, Labels, Mount, MountSource, NetworkSpec, NodeSpec, Placement,
    ResourceAmount, Resources, RestartPolicy, Role, ServiceMode, ServiceSpec, TaskSpec, UpdateConfig,
};

use crate::command::{InitCluster, JoinNode};

fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

/// Returns a request for a new cluster with node 1 as its manager.
pub fn init_request() -> InitCluster {
    let mut node = join_request(1);
    node.spec.role = Role::Manager;
    node.manager = Some(ManagerStatus {
        raft_id: 1,
        addr: (node.addr, 2377).into(),
    });
    InitCluster {
        id: ClusterId::from_bits(1),
        spec: ClusterSpec::default(),
        trust: "root".to_owned(),
        signer: [1; 32],
        signing_key: SecretString::new("key"),
        unlock_key: SecretString::new("SWMKEY-1-unlock"),
        worker_token: SecretString::new("worker"),
        manager_token: SecretString::new("manager"),
        node,
    }
}

/// Returns a join request for a worker with ID `number`, host name `n<number>`, 4 cores and 8 GiB of memory.
pub fn join_request(number: u32) -> JoinNode {
    let addr = IpAddr::V4(Ipv4Addr::from_bits(0xac10_0000 + number));
    JoinNode {
        id: NodeId::from_bits(u128::from(number)),
        spec: NodeSpec::default(),
        description: NodeDescription {
            hostname: format!("n{number}"),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            resources: ResourceAmount {
                nano_cpus: 4_000_000_000,
                memory_bytes: 8 << 30,
            },
            engine_version: "test".to_owned(),
            ..NodeDescription::default()
        },
        addr,
        data_path_addr: addr,
        source: None,
        issuer: [1; 32],
        manager: None,
    }
}

/// Returns the spec of a replicated service with no restart delay.
pub fn service_spec(service: &str, replicas: u32) -> ServiceSpec {
    ServiceSpec {
        name: name(service),
        labels: [].into(),
        mode: ServiceMode::Replicated { replicas },
        task: TaskSpec {
            container: ContainerSpec {
                image: "mesh/whoami:1".to_owned(),
                ..ContainerSpec::default()
            },
            resources: Resources::default(),
            restart: RestartPolicy {
                delay: Duration::ZERO,
                ..RestartPolicy::default()
            },
            placement: Placement::default(),
            networks: Vec::new(),
            force_update: 0,
        },
        endpoint: EndpointSpec::default(),
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        registry_login: SecretString::default(),
        spelling: mesh_model::spec::Spelling::default(),
    }
}

/// Returns the spec of a network with default settings and an automatically allocated subnet.
pub fn network_spec(network: &str) -> NetworkSpec {
    NetworkSpec {
        name: name(network),
        labels: [].into(),
        subnet: None,
        gateway: None,
        internal: false,
        attachable: false,
        ingress: false,
        mtu: None,
        ip_range: None,
        other_options: Labels::new(),
    }
}

/// Returns a mount of the local volume `name` at `/data`.
pub fn volume(name: &str) -> Mount {
    let source = MountSource::Volume {
        name: Some(name.to_owned()),
        driver: String::new(),
        driver_options: BTreeMap::new(),
        labels: [].into(),
        no_copy: false,
        subpath: None,
    };
    Mount {
        target: "/data".to_owned(),
        read_only: false,
        source,
    }
}

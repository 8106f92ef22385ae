//! The machines of a cluster, with what they report and what the managers observe.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use minicbor::{Decode, Encode};

use super::{Meta, ReportDetails, VolumeCopy, VolumeReport};
use crate::engine_info::EngineInfo;
use crate::id::NodeId;
use crate::port::{Port, Protocol};
use crate::spec::{GenericAmount, NodeSpec, TaskSpec};
use crate::time::Timestamp;
use crate::version::VersionRange;

/// A machine that has joined the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Node {
    /// The node ID, which is assigned on joining and is the common name (CN) in the node's certificate.
    #[n(0)]
    pub id: NodeId,
    #[n(1)]
    pub meta: Meta,
    /// The settings that the operator controls.
    #[n(2)]
    pub spec: NodeSpec,
    /// The properties that the node's agent last reported.
    #[n(3)]
    pub description: NodeDescription,
    /// The node's state as the managers observe it.
    #[n(4)]
    pub status: NodeStatus,
    /// The node's Raft membership, or `None` if it is not a member. The desired role is `spec.role`.
    #[n(5)]
    pub manager: Option<ManagerStatus>,
    /// SHA-256 of the DER-encoded root certificate that signed the node's certificate.
    #[cbor(n(6), with = "minicbor::bytes")]
    pub issuer: [u8; 32],
}

/// The properties that a node's agent reports about its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeDescription {
    #[n(0)]
    pub hostname: String,
    /// The operating system, such as `linux`.
    #[n(1)]
    pub os: String,
    /// The CPU architecture, such as `x86_64` or `aarch64`.
    #[n(2)]
    pub arch: String,
    /// The total CPU and memory available to tasks.
    #[n(3)]
    pub resources: crate::spec::ResourceAmount,
    /// The node's total generic resources, such as GPUs. The key is the kind of resource.
    #[n(4)]
    pub generic: BTreeMap<String, GenericAmount>,
    /// The version of meshd on the node.
    #[n(5)]
    pub engine_version: String,
    /// The state of the node's runtime and dataplane. The tag makes the unsupported releases refuse the description
    /// because of its version, instead of reporting corrupt data.
    #[cbor(n(6), tag(60004))]
    pub engine: Box<EngineInfo>,
    /// The destinations of the node's routes. Subnet allocation avoids these ranges where possible.
    #[cbor(n(7), with = "mesh_encoding::foreign")]
    pub routes: Vec<IpNet>,
    /// Ports on which host processes on this node already listen.
    ///
    /// The scheduler avoids this node for tasks that publish one of these ports in host mode. Managers also reject a
    /// request that starts publishing one of these ports in ingress mode. The managers skip that check if this node is
    /// down, has left the cluster or is a drained worker.
    #[n(8)]
    pub listening: Vec<(Port, Protocol)>,
    /// The cluster versions that the node's meshd supports.
    #[n(9)]
    pub versions: VersionRange,
    /// The node's named volumes. In the store, `None` means that the node has reported none. In a message from the
    /// node, `None` leaves the stored report unchanged.
    #[cbor(n(10), skip_if = "mesh_encoding::is_default")]
    pub volumes: Option<VolumeReport>,
    /// The IPv4 addresses of the node's interfaces, and the IPv6 addresses of its uplinks. They are not verified.
    #[cbor(n(11), skip_if = "mesh_encoding::is_default")]
    pub addresses: Vec<IpAddr>,
}

impl NodeDescription {
    /// Decodes only the field `versions`, which is readable even if the description comes from an unsupported release.
    pub fn decode_versions(encoded: &[u8]) -> Option<VersionRange> {
        #[derive(Decode)]
        struct VersionsField(#[n(9)] VersionRange);
        mesh_encoding::decode(encoded)
            .ok()
            .map(|VersionsField(versions)| versions)
    }
}

impl Node {
    /// Returns the zone in which the node counts when the tasks of `spec` are spread. Explicit placement preferences
    /// replace the spreading across zones.
    pub fn spread_zone(&self, spec: &TaskSpec) -> Option<&str> {
        self.spec
            .labels
            .parsed()
            .zone
            .as_deref()
            .filter(|_| spec.placement.preferences.is_empty())
    }

    /// Returns the copies of volumes that the node has reported, by name.
    pub fn volume_copies(&self) -> impl Iterator<Item = (&String, &VolumeCopy)> {
        self.description.volumes.iter().flat_map(|report| &report.copies)
    }

    pub fn volume_details(&self) -> Option<&ReportDetails> {
        self.description.volumes.as_ref()?.details.as_ref()
    }

    /// Returns the node's copy of the volume `name`, as the node has reported it.
    pub fn volume_copy(&self, name: &str) -> Option<&VolumeCopy> {
        self.description.volumes.as_ref()?.copies.get(name)
    }
}

/// The liveness of a node, as the managers observe it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub enum NodeState {
    /// The node has joined but not yet connected, or reports itself as unschedulable. It keeps its tasks but gets no
    /// new ones.
    #[default]
    #[n(0)]
    Unknown,
    /// The node's agent is sending heartbeats.
    #[n(1)]
    Ready,
    /// The node has missed three heartbeats in a row, or has had no usable data path address for that long.
    #[n(2)]
    Down,
    /// The node has left the cluster and can be removed.
    #[n(3)]
    Disconnected,
}

impl NodeState {
    /// Returns whether the node is down or has left, so that the state of its tasks is unknown.
    pub fn is_down_or_left(self) -> bool {
        matches!(self, Self::Down | Self::Disconnected)
    }
}

/// A node's state and addresses, as recorded by the managers.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NodeStatus {
    #[n(0)]
    pub state: NodeState,
    /// An explanation of the state, such as why the node is not ready.
    #[n(1)]
    pub message: String,
    /// The node's advertise address, used for management traffic. If a node with an `assigned_number` advertises
    /// another node's address, this is the number, so that a `node.ip` constraint matches only the address's owner.
    #[n(2)]
    pub addr: IpAddr,
    /// The node's underlay address for overlay tunnels.
    #[n(3)]
    pub data_path_addr: IpAddr,
    /// A deadline whose meaning depends on the node's state. If the node is down, its tasks are replaced at this time.
    /// If the node announced a restart or has yet to connect to a restored cluster, it is not marked down before this
    /// time. Otherwise the value is `None`.
    #[n(4)]
    pub replace_at: Option<Timestamp>,
    /// Whether the node's latest session came from an address other than `data_path_addr`, or there has been none.
    #[cbor(n(5), skip_if = "mesh_encoding::is_default")]
    pub is_data_path_unproven: bool,
    /// The number from 240.0.0.0/8 that identifies the node if `data_path_addr` cannot, because that address is behind
    /// NAT, is an IPv6 address, or also belongs to another node. Such a node is reachable only through the tunnel.
    #[n(6)]
    pub assigned_number: Option<Ipv4Addr>,
    /// The source address of the node's latest session, if NAT has translated it.
    #[n(7)]
    pub nat_addr: Option<IpAddr>,
    /// The leader's explanation for the silence of a node that is down.
    #[cbor(n(8), skip_if = "mesh_encoding::is_default")]
    pub silence: Silence,
    /// Whether the node's tasks in the store come from a cluster backup, and have not been compared with those that the
    /// node runs. See `leader/adoption.rs` in `mesh-core`.
    #[cbor(n(9), skip_if = "mesh_encoding::is_default")]
    pub awaits_adoption: bool,
}

/// The evidence that the tasks of a node are still running although the node is down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Silence {
    /// There is no such evidence, or the node is not down.
    #[default]
    #[n(0)]
    Unexplained,
    /// The node's dataplane responds to the probes of other nodes.
    #[n(1)]
    DaemonOnly,
    /// A majority of the workers fell silent together, so the fault may be the leader's own.
    #[n(2)]
    Widespread,
}

impl NodeStatus {
    /// Returns the IPv4 address that identifies the node in the dataplane.
    pub fn number(&self) -> IpAddr {
        self.assigned_number.map_or(self.data_path_addr, IpAddr::V4)
    }

    /// Returns whether the node receives no assignments, although its tasks probably still serve with the old ones.
    pub fn is_stale(&self) -> bool {
        match self.state {
            NodeState::Down => self.silence == Silence::DaemonOnly,
            NodeState::Unknown | NodeState::Ready => self.replace_at.is_some(),
            NodeState::Disconnected => false,
        }
    }

    /// Returns whether the node's tasks must be replaced. This is the case if the node has left the cluster, or if it
    /// is down and the deadline `replace_at` has passed.
    pub fn has_lost_tasks(&self, now: Timestamp) -> bool {
        match self.state {
            NodeState::Disconnected => true,
            NodeState::Down => self.replace_at.is_none_or(|at| at <= now),
            NodeState::Unknown | NodeState::Ready => false,
        }
    }
}

/// A manager's membership in the Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ManagerStatus {
    /// The manager's Raft ID, which is never reused.
    #[n(0)]
    pub raft_id: u64,
    /// The address and port of the manager's management endpoint.
    #[n(1)]
    pub addr: std::net::SocketAddr,
}

//! The errors with which the cluster rejects a request to change its state. Where Docker Swarm has an equivalent error,
//! the message uses Swarm's wording.

use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::ObjectKind;
use mesh_model::port::{Port, Protocol};
use mesh_model::version::{ClusterVersion, UnsupportedVersion};

use crate::store::LookupError;

/// The category of a [`Refusal`]. The API server maps it to an HTTP status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusalKind {
    /// The request refers to an object that does not exist.
    NotFound,
    /// A name or ID prefix in the request matches several objects.
    Ambiguous,
    /// The object to create already exists.
    AlreadyExists,
    /// The object has changed since the client read it.
    OutOfSequence,
    /// The request contains an invalid value.
    InvalidArgument,
    /// The request is valid, but not allowed in the cluster's current state.
    FailedPrecondition,
    /// The cluster has run out of addresses, ports or IDs.
    Exhausted,
    /// The user's role does not allow the request.
    PermissionDenied,
}

/// The reason why a command rejected a request. `Display` gives the message for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// An object that the request refers to does not exist or is ambiguous.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The cluster has not been initialised yet.
    #[error("this cluster has not been initialized")]
    NoCluster,
    /// The cluster has already been initialised.
    #[error("this node is already part of a cluster")]
    AlreadyInitialized,
    /// Another service or network already has the name.
    #[error("name conflicts with an existing object: {kind} {name} already exists")]
    NameTaken { kind: ObjectKind, name: String },
    /// Another secret, config or user already has the name.
    #[error("{kind} {name} already exists")]
    ContentExists { kind: ObjectKind, name: String },
    /// The cluster already has an ingress network.
    #[error("ingress network ({name}) is already present")]
    IngressPresent { name: String },
    /// The object has changed since the client read it.
    #[error("update out of sequence")]
    OutOfSequence,
    /// A field has an invalid value.
    #[error("invalid {field}: {reason}")]
    Invalid {
        /// The name of the field, such as `labels` or `env[2]`.
        field: String,
        reason: String,
    },
    /// A node has exceeded its limit of what it may add to the cluster state.
    #[error("invalid {field}: {reason}")]
    OverLimit { field: String, reason: String },
    /// The data of a secret or config is empty or too large.
    #[error("{rule}")]
    ContentSize {
        /// The error message, which states the minimum and maximum size of the data.
        rule: &'static str,
    },
    /// An update would change the name or data of a secret or config.
    #[error("only updates to Labels are allowed")]
    OnlyLabels,
    /// A secret or config cannot be removed because services use it.
    #[error("{kind} '{name}' is in use by the following {}: {}", if services.len() == 1 { "service" } else { "services" }, services.join(", "))]
    ContentInUse {
        kind: ObjectKind,
        name: String,
        /// The sorted names of the services that use the secret or config.
        services: Vec<String>,
    },
    /// A service references secrets or configs that do not exist. A reference with a valid ID but the wrong name also
    /// counts as missing.
    #[error("{kind}{} not found: {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))]
    ReferencesMissing {
        kind: ObjectKind,
        /// The names of the missing objects, as they appear in the service's spec.
        names: Vec<String>,
    },
    /// Two secrets or configs have the same target path.
    #[error("{kind} references '{first}' and '{second}' have a conflicting target: '{target}'")]
    TargetTaken {
        /// Whether the second of the two conflicting references is a secret or a config.
        kind: ObjectKind,
        first: String,
        second: String,
        target: String,
    },
    /// A change removes restrictions, and the user has not confirmed it.
    #[error(
        "this change opens access: {}. Keep the restrictions, or confirm the change with meshctl's --confirm-opening{}",
        openings.join("; "),
        version.map_or_default(|it| format!(" or the service label {}={it}", mesh_model::label::CONFIRM_OPENING))
    )]
    Opens {
        openings: Vec<String>,
        /// The version of the service, unless the change is a deployment.
        version: Option<u64>,
    },
    /// A deployer has requested a change that only an administrator may make.
    #[error("permission denied: a deployer cannot {change}; an administrator must deploy this change once")]
    NeedsAdmin { change: String },
    /// A deployer has requested something that no deployment by an administrator makes possible.
    #[error("permission denied: a deployer cannot {action}")]
    NotForDeployers { action: String },
    #[error("stack {stack} has no services; see `meshctl stack ls`")]
    NoStack { stack: String },
    #[error("cannot roll back stack {stack}: {reason}")]
    CannotRollBack { stack: String, reason: String },
    /// A rollback was requested for a service that has no previous spec.
    #[error("service {service} does not have a previous spec")]
    NoPreviousSpec { service: ServiceId },
    /// The service cannot be rebalanced, because its tasks must stay on the nodes that hold their local volumes.
    #[error(
        "the tasks of service {service} are pinned to the nodes that have their volumes; move each with its data by \
         running `meshctl volume move VOLUME NODE`"
    )]
    PinnedByVolumes { service: String },
    #[error("cannot run service {service}: {reason}")]
    CannotRun { service: String, reason: &'static str },
    /// A requested move of a local volume is not possible.
    #[error("cannot move volume {name}: {reason}")]
    VolumeCannotMove { name: String, reason: String },
    /// A request conflicts with the scope or the state of a volume. `reason` also names the alternatives.
    #[error("volume {name} {reason}")]
    VolumeConflict { name: String, reason: String },
    /// A failover was requested for a node that may still be writing.
    #[error("node {hostname} cannot fail over, because {reason}")]
    NodeNotLost { hostname: String, reason: String },
    /// The state of the backups does not allow the request.
    #[error("{reason}")]
    BackupConflict { reason: String },
    /// A node that is about to leave or be removed has the only current copy of volumes that services mount.
    #[error(
        "node {node} has the only current copy of these volumes: {}; drain the node or run `meshctl volume move` \
         first, and copy a directory yourself. If the node is lost, run `meshctl node failover {node}`. With --force, \
         their tasks wait until the node joins again, or you restore a backup or run `meshctl volume use`",
        volumes.join(", ")
    )]
    VolumesAtRisk { node: String, volumes: Vec<String> },
    /// Another service already publishes the port.
    #[error("port '{port}' is already in use by service '{name}' ({service}) as {usage}")]
    PortTaken {
        port: Port,
        /// The name of the service that publishes the port.
        name: String,
        service: ServiceId,
        usage: PortUsage,
    },
    /// The port is reserved for the cluster's own traffic.
    #[error("port {port}/{protocol} is reserved for {purpose}")]
    PortReserved {
        port: Port,
        protocol: Protocol,
        purpose: &'static str,
    },
    /// A process on a node already listens on the port.
    #[error("port {port}/{protocol} is in use by a process on node {hostname} ({node})")]
    PortListening {
        port: Port,
        protocol: Protocol,
        hostname: String,
        node: NodeId,
    },
    /// All ports in the dynamic range are in use.
    #[error("cannot assign a published port: all {protocol} ports in {first}-{last} are in use", first = mesh_model::port::DYNAMIC_PORTS.start(), last = mesh_model::port::DYNAMIC_PORTS.end())]
    PortsExhausted { protocol: Protocol },
    /// A network's subnet has no free address.
    #[error("could not find an available IP in network {network} ({subnet})")]
    AddressesExhausted { network: String, subnet: ipnet::IpNet },
    /// The services of a network need more addresses than its subnet has.
    #[error(
        "network {network} ({subnet}) has {usable} addresses, but its services need {needed}: one for each replica and VIP; \
         run fewer replicas, or use a network with a larger subnet"
    )]
    NetworkTooSmall {
        network: String,
        subnet: ipnet::IpNet,
        needed: usize,
        usable: usize,
    },
    /// The cluster's address pool has no free subnet.
    #[error(
        "could not find an available, non-overlapping IPv4 address pool among the defaults to assign to the network"
    )]
    PoolExhausted,
    /// All IDs of one kind, such as VNIs, have been allocated.
    #[error("the cluster has run out of {what}")]
    IdsExhausted {
        /// The kind of ID that has run out, as a plural such as `VNIs`.
        what: &'static str,
    },
    /// Two networks of one service have overlapping subnets.
    #[error(
        "network {first} ({first_subnet}) and network {second} ({second_subnet}) overlap: a service cannot join both"
    )]
    NetworksOverlap {
        first: String,
        first_subnet: ipnet::IpNet,
        second: String,
        second_subnet: ipnet::IpNet,
    },
    /// The requested subnet contains a node's address.
    #[error("subnet {subnet} contains {addr}, the address of node {hostname}")]
    SubnetOnNode {
        subnet: ipnet::IpNet,
        addr: std::net::IpAddr,
        hostname: String,
    },
    /// A network cannot be removed because a service or task uses it.
    #[error("network {network} is in use by {user}")]
    NetworkInUse {
        network: String,
        /// The service or task that uses the network, as `service NAME` or `task NAME`.
        user: String,
    },
    /// A standalone container tried to join a network that is not attachable.
    #[error(
        "Could not attach to network {network}: rpc error: code = PermissionDenied desc = network {network} not \
         manually attachable"
    )]
    NotAttachable { network: String },
    /// A service publishes a port, but the cluster has no ingress network.
    #[error("service needs ingress network, but no ingress network is present")]
    NoIngress,
    /// A node that is not down can only be removed by force.
    #[error("node {node} is not down and can't be removed")]
    NodeNotDown { node: NodeId },
    /// The node to remove is a manager, and the request does not set `force`.
    #[error(
        "node {node} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal"
    )]
    NodeIsManager { node: NodeId },
    /// A node without the manager role tried to join the Raft group.
    #[error("node {node} does not have the manager role; promote it first")]
    NodeNotManager { node: NodeId },
    /// Another node already has the Raft ID.
    #[error("raft id {raft_id} belongs to node {owner}")]
    RaftIdTaken { raft_id: u64, owner: NodeId },
    /// The request would demote the last manager.
    #[error("attempting to demote the last manager of the swarm")]
    LastManager,
    /// Removing the manager would leave the remaining managers without a quorum.
    #[error("can't remove member from the raft: this would result in a loss of quorum")]
    QuorumLoss,
    /// A root CA rotation is already in progress.
    #[error(
        "a root certificate rotation is already in progress; try again after every node has renewed its \
         certificate"
    )]
    RootRotating,
    /// The new root certificate is the same as the current one.
    #[error("the new root certificate is the same as the current one")]
    RootUnchanged,
    /// A root CA rotation cannot finish because some nodes have not renewed their certificates.
    #[error(
        "cannot finish the root rotation: {} nodes still have a certificate from the old root (one of them \
         is {}). Nodes renew their certificates when they are reachable; remove lost nodes with `node rm`",
        nodes.len(),
        nodes.first().map_or_default(ToString::to_string)
    )]
    RootNeeded {
        /// The nodes whose certificates were signed by the old root.
        nodes: Vec<NodeId>,
    },
    /// A node that tries to join or connect does not support the cluster's version.
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    /// An upgrade cannot be finalized, because some nodes do not support the next cluster version.
    #[error(
        "cannot finalize the upgrade: these nodes do not support cluster version {next}: {}. Upgrade meshd on \
         them, or remove them with `meshctl node rm`",
        nodes.join(", ")
    )]
    NodesNotUpgraded {
        next: ClusterVersion,
        /// The sorted host names of the nodes that still have to be upgraded.
        nodes: Vec<String>,
    },
    #[error(
        "{reason}, which only an encrypted cluster supports; run `meshctl swarm update --encryption on` on a \
         manager, and try again when it has finished"
    )]
    EncryptionRequired { reason: mesh_model::encryption::Reason },
    #[error(
        "cannot turn encryption off, because these nodes need the tunnel for NAT, IPv6 or a shared address: {}; \
         remove them first with `meshctl node rm`",
        nodes.join(", ")
    )]
    TunnelInUse { nodes: Vec<String> },
    #[error(
        "node {node} cannot be a manager, because it is behind NAT and other managers cannot connect to it; \
         forward 2377/tcp and 7946/udp to the node, and restart its meshd with --advertise-addr {nat_addr}"
    )]
    ManagerBehindNat {
        node: String,
        nat_addr: std::net::IpAddr,
    },
}

/// The way in which an existing service publishes a port. Port conflict errors include this value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortUsage {
    /// The port is published on every node.
    Ingress,
    /// The port is published on the nodes that run the service's tasks.
    Host,
}

impl std::fmt::Display for PortUsage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Ingress => "an ingress port",
            Self::Host => "a host-published port",
        })
    }
}

impl Refusal {
    /// Returns the category of this error.
    pub fn kind(&self) -> RefusalKind {
        match self {
            Self::Lookup(LookupError::NotFound { .. }) | Self::NoStack { .. } => RefusalKind::NotFound,
            Self::Lookup(LookupError::Ambiguous { .. }) => RefusalKind::Ambiguous,
            Self::NameTaken { .. } | Self::ContentExists { .. } | Self::IngressPresent { .. } => {
                RefusalKind::AlreadyExists
            }
            Self::OutOfSequence => RefusalKind::OutOfSequence,
            Self::NeedsAdmin { .. } | Self::NotForDeployers { .. } => RefusalKind::PermissionDenied,
            Self::Invalid { .. }
            | Self::OverLimit { .. }
            | Self::ContentSize { .. }
            | Self::OnlyLabels
            | Self::ReferencesMissing { .. }
            | Self::TargetTaken { .. }
            | Self::EncryptionRequired { .. } => RefusalKind::InvalidArgument,
            Self::NoCluster
            | Self::AlreadyInitialized
            | Self::PortTaken { .. }
            | Self::PortReserved { .. }
            | Self::PortListening { .. }
            | Self::NetworksOverlap { .. }
            | Self::SubnetOnNode { .. }
            | Self::NetworkInUse { .. }
            | Self::NotAttachable { .. }
            | Self::ContentInUse { .. }
            | Self::NoIngress
            | Self::NoPreviousSpec { .. }
            | Self::Opens { .. }
            | Self::CannotRollBack { .. }
            | Self::PinnedByVolumes { .. }
            | Self::CannotRun { .. }
            | Self::VolumeCannotMove { .. }
            | Self::VolumeConflict { .. }
            | Self::NodeNotLost { .. }
            | Self::BackupConflict { .. }
            | Self::VolumesAtRisk { .. }
            | Self::NodeNotDown { .. }
            | Self::NodeIsManager { .. }
            | Self::NodeNotManager { .. }
            | Self::RaftIdTaken { .. }
            | Self::LastManager
            | Self::QuorumLoss
            | Self::UnsupportedVersion(_)
            | Self::NodesNotUpgraded { .. }
            | Self::TunnelInUse { .. }
            | Self::ManagerBehindNat { .. }
            | Self::RootRotating
            | Self::RootUnchanged
            | Self::RootNeeded { .. } => RefusalKind::FailedPrecondition,
            Self::PortsExhausted { .. }
            | Self::AddressesExhausted { .. }
            | Self::NetworkTooSmall { .. }
            | Self::PoolExhausted
            | Self::IdsExhausted { .. } => RefusalKind::Exhausted,
        }
    }

    /// Creates an error for a field with which a node exceeds its limit.
    pub(crate) fn over_limit(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::OverLimit {
            field: field.into(),
            reason: reason.into(),
        }
    }

    /// Creates an error for an invalid field value.
    pub(crate) fn invalid(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Invalid {
            field: field.into(),
            reason: reason.into(),
        }
    }
}

//! Builds the initial state of a new cluster: its certificate authority, first manager and first transaction.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use mesh_api_server::backend::InitRequest;
use mesh_core::command::{InitCluster, JoinNode, init_cluster};
use mesh_core::store::{Store, Transaction};
use mesh_identity::tls::NodeIdentity;
use mesh_identity::{CertificateAuthority, CertificateRequest, TokenSecret, TrustBundle, UnlockKey};
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::object::ManagerStatus;
use mesh_model::secret::SecretString;
use mesh_model::spec::{Availability, NodeSpec, Role};
use mesh_model::version::VersionRange;
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;

use crate::addresses::Addresses;
use crate::config::Config;
use crate::error::DaemonError;
use crate::manager_lifecycle::FIRST_MANAGER;
use crate::runtime_choice::NodeRuntime;
use crate::state::Membership;

/// The initial state of a new or restored cluster.
pub struct NewCluster {
    /// Trust bundle that contains the cluster's root certificates.
    pub trust: TrustBundle,
    /// Key that encrypts the managers' key files.
    pub unlock: UnlockKey,
    /// Whether managers require the unlock key after a restart.
    pub autolock: bool,
    /// The first manager's certificate and private key.
    pub identity: NodeIdentity,
    /// The first manager's record of its membership in the cluster.
    pub membership: Membership,
    /// The cluster's VXLAN port.
    pub data_path_port: u16,
    /// The store from the backup, or `None` for a new cluster. The transaction `first` is applied on top of this store.
    pub backup: Option<Store>,
    /// The transaction that initializes the store.
    pub first: Transaction,
}

impl NewCluster {
    /// Generates the IDs, keys and join tokens of a new cluster. Fails if the requested spec is invalid, or a
    /// certificate cannot be created.
    pub fn new(
        config: &Config,
        mut request: InitRequest,
        addresses: &Addresses,
    ) -> Result<Self, DaemonError> {
        if let Some(port) = config.data_path_port.filter(|_| !request.has_data_path_port) {
            request.spec.data_path_port = port;
        }
        let data_path_port = request.spec.data_path_port;
        let entropy = &mut SystemEntropy;
        let (cluster, node) = (ClusterId::new(entropy), NodeId::new(entropy));
        let authority = CertificateAuthority::create(cluster, SystemTime::now())?;
        let membership = first_membership(
            node,
            cluster,
            addresses,
            NodeRuntime::select(request.runtime, config),
        );
        let (validity, autolock) = (request.spec.certificate_life, request.spec.autolock);
        let unlock = UnlockKey::new(entropy);
        let first = first_transaction(config, request, &membership, &authority, &unlock)?;
        let trust = TrustBundle::single(authority.root().clone());
        let identity = own_identity(&authority, &membership, validity)?;
        Ok(Self {
            trust,
            unlock,
            autolock,
            identity,
            membership,
            data_path_port,
            backup: None,
            first,
        })
    }
}

/// Returns the membership of a cluster's first manager.
pub fn first_membership(
    node: NodeId,
    cluster: ClusterId,
    addresses: &Addresses,
    runtime: NodeRuntime,
) -> Membership {
    Membership {
        node,
        cluster,
        role: Role::Manager,
        raft_id: Some(FIRST_MANAGER),
        listen_addr: addresses.listen,
        advertise_addr: addresses.advertise,
        advertise_port: addresses.advertise_port,
        data_path_addr: addresses.data_path,
        address_origins: addresses.origins.clone(),
        managers: vec![SocketAddr::new(addresses.advertise, addresses.advertise_port)],
        runtime,
        leaving: false,
        forcing: false,
        joined_through: crate::state::JoinAddresses::default(),
        cluster_version: VersionRange::SUPPORTED.max,
    }
}

/// Returns the request that adds a cluster's first manager to the store.
pub fn first_node(
    config: &Config,
    membership: &Membership,
    availability: Availability,
    authority: &CertificateAuthority,
) -> JoinNode {
    JoinNode {
        id: membership.node,
        spec: NodeSpec {
            availability,
            role: Role::Manager,
            ..NodeSpec::default()
        },
        description: config.describer.describe(),
        addr: membership.advertise_addr,
        data_path_addr: membership.data_path_addr,
        source: None,
        manager: membership.raft_id.map(|raft_id| ManagerStatus {
            raft_id,
            addr: membership.manager_addr(),
        }),
        issuer: authority.root().digest().0,
    }
}

/// Generates this node's private key and issues its certificate. Fails if either cannot be created.
pub fn own_identity(
    authority: &CertificateAuthority,
    membership: &Membership,
    validity: Duration,
) -> Result<NodeIdentity, DaemonError> {
    let csr = CertificateRequest::create()?;
    let subject = (membership.node, membership.role, membership.cluster);
    let certificate = authority.issue(&csr.request_pem, subject, SystemTime::now(), validity)?;
    Ok(NodeIdentity::new(&certificate, &csr.key_pem)?)
}

fn first_transaction(
    config: &Config,
    request: InitRequest,
    membership: &Membership,
    authority: &CertificateAuthority,
    unlock: &UnlockKey,
) -> Result<Transaction, DaemonError> {
    let entropy = &mut SystemEntropy;
    let node = first_node(config, membership, request.availability, authority);
    let cluster = InitCluster {
        id: membership.cluster,
        spec: request.spec,
        trust: authority.root().pem().to_owned(),
        signer: authority.root().digest().0,
        signing_key: SecretString::new(authority.key_pem()),
        worker_token: TokenSecret::generate(entropy),
        manager_token: TokenSecret::generate(entropy),
        unlock_key: SecretString::new(unlock.to_string()),
        node,
    };
    Ok(init_cluster(&Store::default(), cluster, now(), entropy)?)
}

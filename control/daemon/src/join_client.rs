//! The client side of the join protocol, which exchanges a join token for a node certificate. The server side is the
//! `Join` gRPC service in `mesh-manager`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_agent::host::node_description::Describer;
use mesh_identity::tls::{NodeIdentity, joiner_config};
use mesh_identity::{CertificateRequest, IdentityError, JoinToken, ReloadableTls, TrustBundle};
use mesh_model::spec::Availability;
use mesh_model::version::ClusterVersion;
use mesh_rpc::backoff::Backoff;
use mesh_rpc::error::chain;
use mesh_rpc::proto::join_client::JoinClient as JoinRpc;
use mesh_rpc::proto::{JoinRequest, JoinResponse};
use mesh_rpc::{JOIN_MESSAGE_MAX, client, envelope};
use tonic::Code;

use crate::addresses::{Addresses, look_up};
use crate::error::DaemonError;
use crate::runtime_choice::NodeRuntime;
use crate::state::{JoinAddresses, Membership};

/// Timeout for one join request to a manager.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Initial and maximum delay before trying the list of managers again, after all of them have failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The parameters of an attempt to join a cluster.
#[derive(Debug, Clone)]
pub struct JoinClient {
    /// Addresses of the managers to try, as `HOST:PORT`.
    pub remotes: Vec<String>,
    pub describer: Describer,
    pub token: JoinToken,
    pub addresses: Addresses,
    /// The reason that this node cannot accept connections as a manager: it failed to listen on the manager port, or it
    /// is rejoining as a worker. The node can join as a manager only if this is `None`.
    pub listen_error: Option<String>,
    /// Runtime that will run this node's tasks.
    pub runtime: NodeRuntime,
    /// The node's initial scheduling availability.
    pub availability: Availability,
    /// The expired TLS identity that a rejoining node presents. `None` for a new node.
    pub expired_identity: Option<ReloadableTls>,
}

/// The result of a successful join.
#[derive(Debug)]
pub struct Joined {
    pub membership: Membership,
    /// The node's new certificate and private key.
    pub identity: NodeIdentity,
    /// The cluster's root certificates.
    pub trust: TrustBundle,
    /// The manager's messages for the user.
    pub warnings: Vec<String>,
}

/// The failure of a join request to one manager.
enum AttemptError {
    /// A temporary failure that is worth retrying.
    Temporary(String),
    /// A failure that retrying cannot fix.
    Permanent(DaemonError),
}

impl JoinClient {
    /// Tries the managers in turn, with backoff and without a deadline, until one admits this node. Calls `failed` with
    /// the message of each temporary failure. Fails on the first permanent error, such as an invalid token.
    pub async fn run(&self, failed: impl Fn(String)) -> Result<Joined, DaemonError> {
        // Reuse one certificate signing request for all join attempts. If an attempt succeeds but its response is lost,
        // the cluster then recognizes this node on the retry.
        let csr = CertificateRequest::create()?;
        let mut backoff = BACKOFF;
        loop {
            for remote in &self.remotes {
                match self.try_each_address(remote, &csr).await {
                    Ok(admission) => return Ok(admission),
                    Err(AttemptError::Permanent(error)) => return Err(error),
                    Err(AttemptError::Temporary(error)) => {
                        tracing::info!(remote, error, "join attempt failed; retrying");
                        failed(error);
                    }
                }
            }
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    /// Tries the addresses of `remote` in turn, so that an address that drops packets does not hide the others.
    async fn try_each_address(&self, remote: &str, csr: &CertificateRequest) -> Result<Joined, AttemptError> {
        let addrs = look_up(remote)
            .await
            .map_err(|error| AttemptError::Temporary(format!("{remote}: {error}")))?;
        let mut errors = Vec::new();
        for addr in addrs {
            match self.try_join(&addr.to_string(), csr).await {
                Err(AttemptError::Temporary(error)) => errors.push(error),
                outcome => return outcome,
            }
        }
        Err(AttemptError::Temporary(errors.join("; ")))
    }

    async fn try_join(&self, remote: &str, csr: &CertificateRequest) -> Result<Joined, AttemptError> {
        let tls = joiner_config(self.token.root, self.expired_identity.as_ref())
            .map_err(|error| AttemptError::Permanent(error.into()))?;
        let connected = client::connect(remote.to_owned(), Arc::new(tls)).await;
        let channel = connected.map_err(|error| classify_connect_error(remote, &error))?;
        let mut client = JoinRpc::new(channel).max_decoding_message_size(JOIN_MESSAGE_MAX);
        let request = self.request(csr);
        let result = tokio::time::timeout(REQUEST_TIMEOUT, client.join(request)).await;
        match result {
            Ok(Ok(response)) => self
                .accept_response(response.get_ref(), csr)
                .map_err(AttemptError::Permanent),
            Ok(Err(status)) if is_retryable(status.code()) => {
                Err(AttemptError::Temporary(format!("{remote}: {}", status.message())))
            }
            Ok(Err(status)) => Err(refused(remote, &self.rejection_message(&status))),
            Err(_) => Err(AttemptError::Temporary(format!(
                "join request to {remote} timed out"
            ))),
        }
    }

    fn request(&self, csr: &CertificateRequest) -> JoinRequest {
        JoinRequest {
            secret: self.token.secret.to_string(),
            certificate_request: csr.request_pem.clone(),
            description: Some(envelope::seal(&self.describer.describe())),
            advertise_addr: self.addresses.advertise.to_string(),
            data_path_addr: self.addresses.data_path.to_string(),
            manager_addr: if self.listen_error.is_none() {
                self.manager_addr().to_string()
            } else {
                String::new()
            },
            availability: Some(envelope::seal(&self.availability)),
        }
    }

    /// Returns the error message with which a manager rejected the join. Appends `listen_error`, if it is set, to the
    /// message of a `FailedPrecondition` status. The likely cause of that status is that this node is not listening on
    /// its manager port.
    fn rejection_message(&self, status: &tonic::Status) -> String {
        match &self.listen_error {
            Some(listen_error) if status.code() == Code::FailedPrecondition => {
                format!("{}: {listen_error}", status.message())
            }
            _ => status.message().to_owned(),
        }
    }

    fn manager_addr(&self) -> SocketAddr {
        SocketAddr::new(self.addresses.advertise, self.addresses.advertise_port)
    }

    /// Validates the manager's join response, and builds this node's identity and cluster membership from the response.
    /// Fails if the response lacks the root certificate that the join token identifies. Also fails if the issued
    /// certificate does not match the key in `csr`.
    fn accept_response(&self, given: &JoinResponse, csr: &CertificateRequest) -> Result<Joined, DaemonError> {
        let trust = TrustBundle::from_pem(&given.trust)?;
        if trust.root(self.token.root).is_none() {
            return Err(IdentityError::FingerprintMismatch {
                expected: self.token.root.to_string(),
            }
            .into());
        }
        let identity = NodeIdentity::new(&given.certificate, &csr.key_pem)?;
        let peer = identity.peer();
        let managers: Vec<_> = given
            .managers
            .iter()
            .filter_map(|addr| addr.parse().ok())
            .collect();
        let membership = Membership {
            node: peer.node,
            cluster: peer.cluster,
            role: peer.role,
            raft_id: None,
            listen_addr: self.addresses.listen,
            advertise_addr: self.addresses.advertise,
            advertise_port: self.addresses.advertise_port,
            data_path_addr: self.addresses.data_path,
            address_origins: self.addresses.origins.clone(),
            joined_through: JoinAddresses::new(&self.remotes, &managers),
            managers,
            runtime: self.runtime,
            leaving: false,
            forcing: false,
            cluster_version: given.cluster_version.try_into().unwrap_or(ClusterVersion::MAX),
        };
        for warning in &given.warnings {
            tracing::warn!("{warning}");
        }
        Ok(Joined {
            membership,
            identity,
            trust,
            warnings: given.warnings.clone(),
        })
    }
}

/// Returns whether a request that failed with `code` may succeed when retried.
fn is_retryable(code: Code) -> bool {
    matches!(
        code,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Aborted
    )
}

fn refused(remote: &str, message: &str) -> AttemptError {
    AttemptError::Permanent(DaemonError::JoinRefused {
        remote: remote.to_owned(),
        message: message.to_owned(),
    })
}

/// Classifies a failure to connect to a manager as permanent or temporary. TLS errors are permanent. All other errors
/// are treated as temporary, since they can mean that the manager is still starting.
fn classify_connect_error(remote: &str, error: &tonic::transport::Error) -> AttemptError {
    match client::tls_error(error) {
        Some(rustls::Error::General(reason)) => refused(remote, reason),
        Some(other) => refused(remote, &client::describe_tls_error(other, None)),
        None => AttemptError::Temporary(format!("{remote}: {}", chain(error))),
    }
}

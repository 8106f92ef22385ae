//! Keeps the node's certificate and trusted roots up to date.
//!
//! The certificate is renewed in the second half of its validity period, and when the node's desired role or the
//! cluster's signing root changes. After a demotion, renewal waits until the node's manager component has stopped.
//! Managers issue certificates through the `Certificates` gRPC service in `mesh-manager`.
//!
//! A certificate that was issued while a clock was wrong can become invalid when the clock is corrected. If this
//! happens to a manager, no node can connect to it, so the manager issues itself a new certificate.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_identity::files::IdentityDir;
use mesh_identity::tls::NodeIdentity;
use mesh_identity::{
    CertificateRequest, IdentityError, PeerRejection, ReloadableTls, RenewalSchedule, RenewalState,
    RootDigest, TrustBundle, UnixSeconds, certificate_to_pem, check_clock_skew,
};
use mesh_manager::rpc_services::certificates;
use mesh_model::assignment::NodeRoleSpec;
use mesh_model::id::NodeId;
use mesh_model::spec::Role;
use mesh_rpc::backoff::Backoff;
use mesh_rpc::client;
use mesh_rpc::known_managers::KnownManagers;
use mesh_rpc::proto::certificates_client::CertificatesClient;
use mesh_rpc::proto::{RenewRequest, RenewResponse, UsedRequest};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::keys::Keys;
use crate::manager_lifecycle::ManagerPhase;

/// Backoff for retrying a failed update of the certificate or the trusted roots.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// Timeout for a certificate request to a manager.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait after renewing a certificate because of its age. It prevents a renewal loop if a wrong local clock
/// makes the new certificate look old too.
const DELAY_AFTER_AGE_RENEWAL: Duration = Duration::from_mins(1);

/// Time to wait before checking a renewed certificate, if the reason for the renewal was a new node role or a new root
/// CA.
const DELAY_AFTER_CHANGE_RENEWAL: Duration = Duration::from_millis(500);

/// Maximum interval between checks of the certificate. A step of the system clock can invalidate the certificate at any
/// time.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A source of wall-clock time that tests can replace.
pub type Clock = Arc<dyn Fn() -> SystemTime + Send + Sync>;

/// Returns a [`Clock`] that reads the system time.
pub fn system_clock() -> Clock {
    Arc::new(SystemTime::now)
}

/// The reason for renewing a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The certificate has reached its renewal time, which is in the second half of its validity period, or has
    /// expired.
    Age,
    /// The validity period of the certificate has not begun, because the clock was ahead when it was issued.
    NotYetValid,
    /// The node's desired role differs from the role in the certificate.
    Role,
    /// The cluster now signs certificates with a different root CA than the one that signed this node's certificate.
    Root,
}

/// The result of checking whether a certificate needs renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// Renewal is due after this duration.
    Later(Duration),
    /// Renewal is due now.
    Now(Reason),
}

/// The inputs that determine whether the node's certificate needs renewal.
#[derive(Debug, Clone, Copy)]
pub struct RenewalInputs<'a> {
    /// The node's current certificate and key.
    pub own: &'a NodeIdentity,
    /// Digest of the trusted root that signed the certificate, if any.
    pub issuer: Option<RootDigest>,
    /// The node's desired role and the cluster's root certificates, as sent by the managers. `None` until they have
    /// been received.
    pub role_spec: Option<&'a NodeRoleSpec>,
    /// Whether the node's manager component is in the active, joining or failed phase. A demoted node waits until this
    /// field is `false` before it requests a worker certificate.
    pub is_manager: bool,
}

impl RenewalInputs<'_> {
    /// Returns whether the certificate needs renewal at `now`. Fails if the certificate cannot be parsed.
    ///
    /// An expired certificate is also reported as due. Managers still renew it for one hour after expiry. After that
    /// they return an error that explains how to rejoin.
    pub fn due(&self, now: UnixSeconds) -> Result<Due, IdentityError> {
        let peer = self.own.peer();
        if let Some(role_spec) = self.role_spec {
            let demotion_pending = role_spec.role == Role::Worker && self.is_manager;
            if role_spec.role != peer.role && !demotion_pending {
                return Ok(Due::Now(Reason::Role));
            }
            if self.issuer != Some(RootDigest(role_spec.signer)) {
                return Ok(Due::Now(Reason::Root));
            }
        }
        // A certificate also appears not yet valid if the clock is behind now. A replacement could then expire as soon
        // as the clock is corrected, which would lock a worker out. Workers therefore renew only if the new validity
        // period would overlap the current one.
        let overlaps = now.until(peer.issued_at()) < peer.issued_at().until(peer.expires_at());
        let is_early = matches!(peer.check_validity(now), Err(PeerRejection::NotYetValid { .. }));
        if is_early && (self.is_manager || overlaps) {
            return Ok(Due::Now(Reason::NotYetValid));
        }
        let plan = RenewalSchedule::plan(self.own.certificate(), peer.node.bits())?;
        Ok(match plan.state(now) {
            RenewalState::Later(wait) => Due::Later(wait),
            RenewalState::Due | RenewalState::Expired => Due::Now(Reason::Age),
        })
    }
}

/// An error from [`CertificateRenewer::step`].
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The request to the managers failed.
    #[error("{}", .0.message())]
    Manager(#[from] Status),
    /// A key or certificate is invalid, or its file cannot be accessed.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The manager returned a certificate with a different node ID.
    #[error("the manager issued a certificate for a different node ({node})")]
    WrongNode { node: NodeId },
}

/// The background task that renews the node's certificate and updates its trusted roots.
pub struct CertificateRenewer {
    /// Store for the node's certificate and private key.
    pub keys: Keys,
    /// Directory in which the trusted roots are persisted.
    pub files: IdentityDir,
    /// The certificate, private key and trusted roots that the node currently uses for TLS.
    pub tls: ReloadableTls,
    /// Addresses of the known managers.
    pub managers: KnownManagers,
    /// The node's desired role and the cluster's root certificates, as sent by the managers.
    pub role_spec: watch::Receiver<Option<NodeRoleSpec>>,
    /// The state of this node's manager component.
    pub phase: watch::Receiver<ManagerPhase>,
    pub clock: Clock,
    /// The PEM-encoded certificate that this node last reported to the managers as its current certificate.
    pub reported_pem: Option<String>,
}

/// The result of waiting between two certificate checks: either stop, or check again.
enum WaitOutcome {
    Stopped,
    Again,
}

impl CertificateRenewer {
    /// Keeps the certificate and the trusted roots up to date until `stop` is cancelled. Failures are retried with
    /// backoff.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut backoff = BACKOFF;
        loop {
            let done = tokio::select! {
                () = stop.cancelled() => return,
                done = self.step() => done,
            };
            let pause = match done {
                Ok(pause) => {
                    backoff.reset();
                    pause
                }
                Err(error) => {
                    tracing::info!(%error, "failed to update the node certificate; retrying");
                    backoff.next_wait()
                }
            };
            if matches!(self.wait(pause, &stop).await, WaitOutcome::Stopped) {
                return;
            }
        }
    }

    /// Updates the trusted roots, renews the certificate if that is due, and returns the delay until the next step.
    ///
    /// Fails if a request to the managers fails, or if a certificate is invalid or cannot be persisted.
    pub async fn step(&mut self) -> Result<Duration, StepError> {
        let role_spec = self.role_spec.borrow_and_update().clone();
        if let Some(role_spec) = &role_spec {
            self.trust(&role_spec.trust)?;
        }
        let own = self.keys.identity();
        let is_manager = !matches!(*self.phase.borrow_and_update(), ManagerPhase::None);
        let issuer = self.tls.trusted().issuer_of(own.certificate())?;
        let known = RenewalInputs {
            own: &own,
            issuer,
            role_spec: role_spec.as_ref(),
            is_manager,
        };
        match known.due(UnixSeconds::from((self.clock)()))? {
            Due::Now(reason) => {
                self.renew(reason).await?;
                self.report_certificate().await?;
                Ok(match reason {
                    Reason::Age | Reason::NotYetValid => DELAY_AFTER_AGE_RENEWAL,
                    Reason::Role | Reason::Root => DELAY_AFTER_CHANGE_RENEWAL,
                })
            }
            Due::Later(wait) => {
                if role_spec.is_some() {
                    self.report_certificate().await?;
                }
                Ok(wait.min(MAX_CHECK_INTERVAL))
            }
        }
    }

    /// Persists and activates the root certificates in `pem` if they differ from the current roots.
    fn trust(&self, pem: &str) -> Result<(), StepError> {
        let trust = TrustBundle::from_pem(pem)?;
        if trust != *self.tls.trusted() {
            self.files.save_trust(&trust)?;
            tracing::info!(roots = trust.roots().count(), "updated trusted root certificates");
            self.tls.set_trust(trust)?;
        }
        Ok(())
    }

    async fn renew(&self, reason: Reason) -> Result<(), StepError> {
        let csr = CertificateRequest::create()?;
        let request = RenewRequest {
            certificate_request: csr.request_pem.clone(),
        };
        let response = self.request_certificate(request).await?;
        let identity = NodeIdentity::new(&response.certificate, &csr.key_pem)?;
        let node = self.keys.identity().peer().node;
        if identity.peer().node != node {
            return Err(StepError::WrongNode {
                node: identity.peer().node,
            });
        }
        // Install the trust bundle before installing the node's new certificate. The bundle contains the cross-signed
        // root CA certificate, and the node must send both certificates in TLS handshakes.
        self.trust(&response.trust)?;
        self.keys.renew(identity.clone())?;
        self.tls.set_identity(&identity);
        if let Err(clocks) = check_clock_skew(UnixSeconds::from((self.clock)()), identity.peer().issued_at())
        {
            tracing::warn!(%clocks, "clock skew detected between this node and the manager that issued its certificate");
        }
        tracing::info!(
            ?reason,
            role = identity.peer().role.as_str(),
            "renewed node certificate"
        );
        Ok(())
    }

    /// Requests a certificate from the managers. If the request fails, and this node is a manager whose certificate is
    /// expired or not yet valid, the node issues its own certificate with the CA key in its local store.
    async fn request_certificate(&self, request: RenewRequest) -> Result<RenewResponse, StepError> {
        let response = self.call_managers(|mut client| {
            let request = request.clone();
            async move { client.renew(request).await }
        });
        let response = response.await;
        let (own, now) = (self.tls.own(), (self.clock)());
        let phase = self.phase.borrow().clone();
        match (response, phase, own.check_validity(UnixSeconds::from(now))) {
            (Err(error), ManagerPhase::Active(manager), Err(_)) => {
                tracing::warn!(%error, "this manager's certificate is not valid now; issuing a new one");
                Ok(certificates::renew(
                    &manager.raft.store(),
                    own.node,
                    &request,
                    now,
                )?)
            }
            (response, ..) => response,
        }
    }

    /// Reports to the managers which certificate this node has persisted and is using. Does nothing if that certificate
    /// has already been reported.
    async fn report_certificate(&mut self) -> Result<(), StepError> {
        let certificate = certificate_to_pem(self.keys.identity().certificate());
        if self.reported_pem.as_ref() == Some(&certificate) {
            return Ok(());
        }
        let request = UsedRequest {
            certificate: certificate.clone(),
        };
        self.call_managers(|mut client| {
            let request = request.clone();
            async move { client.used(request).await }
        })
        .await?;
        self.reported_pem = Some(certificate);
        Ok(())
    }

    async fn call_managers<T, F>(
        &self,
        call: impl Fn(CertificatesClient<tonic::transport::Channel>) -> F,
    ) -> Result<T, StepError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let managers = [self.managers.fallbacks(), self.managers.now()].concat();
        let tls = Arc::new(self.tls.client_config()?);
        let call = |channel| call(CertificatesClient::new(channel));
        Ok(client::call_any(&managers, &tls, REQUEST_TIMEOUT, |_| false, call).await?)
    }

    /// Sleeps for `pause`. Returns early if `stop` is cancelled. Also returns early after a change to the node's
    /// desired role, the cluster's root CA certificates or the state of the node's manager component.
    async fn wait(&mut self, pause: Duration, stop: &CancellationToken) -> WaitOutcome {
        tokio::select! {
            () = stop.cancelled() => WaitOutcome::Stopped,
            changed = self.role_spec.changed() => match changed {
                Ok(()) => WaitOutcome::Again,
                Err(_) => WaitOutcome::Stopped,
            },
            changed = self.phase.changed() => match changed {
                Ok(()) => WaitOutcome::Again,
                Err(_) => WaitOutcome::Stopped,
            },
            () = sleep(pause) => WaitOutcome::Again,
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_identity::CertificateAuthority;
    use mesh_model::id::ClusterId;

    use super::*;

    const VALIDITY: Duration = Duration::from_hours(100);

    fn identity(authority: &CertificateAuthority, role: Role, made: SystemTime) -> NodeIdentity {
        let request = CertificateRequest::create().unwrap();
        let subject = (NodeId::from_bits(1), role, ClusterId::from_bits(2));
        let certificate = authority
            .issue(&request.request_pem, subject, made, VALIDITY)
            .unwrap();
        NodeIdentity::new(&certificate, &request.key_pem).unwrap()
    }

    fn role_spec(role: Role, root: &CertificateAuthority) -> NodeRoleSpec {
        NodeRoleSpec {
            role,
            trust: root.root().pem().to_owned(),
            signer: root.root().digest().0,
            ..NodeRoleSpec::default()
        }
    }

    #[test]
    fn renewal_is_due_in_second_half_of_validity_and_after_expiry() {
        let made = SystemTime::now();
        let authority = CertificateAuthority::create(ClusterId::from_bits(2), made).unwrap();
        let own = identity(&authority, Role::Worker, made);
        let issuer = Some(authority.root().digest());
        let known = RenewalInputs {
            own: &own,
            issuer,
            role_spec: None,
            is_manager: false,
        };
        let at = |hours| {
            known
                .due(UnixSeconds::from(made + Duration::from_hours(hours)))
                .unwrap()
        };
        let Due::Later(wait) = at(0) else {
            panic!("{:?}", at(0))
        };
        assert!((VALIDITY / 2..=VALIDITY * 8 / 10).contains(&wait), "{wait:?}");
        assert!(matches!(at(49), Due::Later(_)));
        for hours in [81, 99, 101, 1000] {
            assert_eq!(at(hours), Due::Now(Reason::Age), "{hours}");
        }
        assert_eq!(
            known.due(UnixSeconds::from(made + wait)).unwrap(),
            Due::Now(Reason::Age)
        );
    }

    #[test]
    fn not_yet_valid_certificate_is_renewed_unless_worker_risks_lockout() {
        let made = SystemTime::now();
        let authority = CertificateAuthority::create(ClusterId::from_bits(2), made).unwrap();
        let own = identity(&authority, Role::Worker, made);
        for (hours_early, is_manager, is_due) in [
            (1, true, false),
            (3, false, true),
            (99, false, true),
            (101, false, false),
            (101, true, true),
        ] {
            let known = RenewalInputs {
                own: &own,
                issuer: None,
                role_spec: None,
                is_manager,
            };
            let due = known
                .due(UnixSeconds::from(made - Duration::from_hours(hours_early)))
                .unwrap();
            assert_eq!(
                due == Due::Now(Reason::NotYetValid),
                is_due,
                "{hours_early} {is_manager}"
            );
        }
    }

    #[test]
    fn certificate_is_renewed_when_ca_or_effective_role_has_changed() {
        let made = SystemTime::now();
        let (old, new) = [(); 2]
            .map(|()| CertificateAuthority::create(ClusterId::from_bits(2), made).unwrap())
            .into();
        let issuer = Some(old.root().digest());
        for (is, wanted, signer, is_manager, reason) in [
            (Role::Worker, Role::Worker, &old, false, None),
            (Role::Worker, Role::Manager, &old, false, Some(Reason::Role)),
            (Role::Worker, Role::Worker, &new, false, Some(Reason::Root)),
            (Role::Manager, Role::Manager, &old, true, None),
            (Role::Manager, Role::Worker, &old, true, None),
            (Role::Manager, Role::Worker, &new, true, Some(Reason::Root)),
            (Role::Manager, Role::Worker, &old, false, Some(Reason::Role)),
        ] {
            let own = identity(&old, is, made);
            let role_spec = role_spec(wanted, signer);
            let known = RenewalInputs {
                own: &own,
                issuer,
                role_spec: Some(&role_spec),
                is_manager,
            };
            let due = known.due(UnixSeconds::from(made)).unwrap();
            let found = match due {
                Due::Later(_) => None,
                Due::Now(reason) => Some(reason),
            };
            assert_eq!(found, reason, "{is:?} {wanted:?} {is_manager}");
        }
    }
}

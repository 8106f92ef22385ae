//! TLS configuration whose certificate and trusted roots can be replaced at run time.
//!
//! Each handshake uses the values that are current at that moment, and established connections are unaffected. TLS only
//! authenticates the peer. Managers check separately, against the store, whether the node is still a cluster member.
//!
//! Session resumption is disabled because a resumed session would skip certificate verification.

use std::sync::Arc;

use arc_swap::ArcSwap;
use mesh_tls::provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};

use crate::certificate::PeerIdentity;
use crate::error::IdentityError;
use crate::tls::{ALPN, NodeIdentity, verify_client, verify_server, verify_tls13_signatures};
use crate::trust::TrustBundle;

/// A node's TLS certificate and trusted roots, which can be replaced without rebuilding the rustls configurations.
/// Clones share the same state.
///
/// # Examples
///
/// ```no_run
/// use mesh_identity::ReloadableTls;
/// use mesh_identity::files::IdentityDir;
///
/// # fn example(files: &IdentityDir) -> Result<(), mesh_identity::IdentityError> {
/// let tls = ReloadableTls::new(&files.load_node()?, files.load_trust()?)?;
/// let client_config = tls.client_config()?;
///
/// // After a renewal, new handshakes with `client_config` present the new certificate.
/// tls.set_identity(&files.load_node()?);
/// # drop(client_config);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ReloadableTls {
    current: Arc<ArcSwap<Current>>,
    clock: Arc<dyn TimeProvider>,
}

/// The identity and trusted roots that are currently in effect.
#[derive(Debug, Clone)]
struct Current {
    own: NodeIdentity,
    trust: Trust,
    /// The private key and the certificate chain that this node presents in handshakes. The chain is the node's own
    /// certificate, followed by the CA certificates from the trust bundle.
    certified_key: Arc<CertifiedKey>,
}

#[derive(Debug, Clone)]
struct Trust {
    bundle: Arc<TrustBundle>,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Trust {
    fn new(bundle: TrustBundle) -> Result<Self, IdentityError> {
        const WHAT: &str = "cannot use the root certificate as a trust anchor";
        let roots = Arc::new(bundle.store()?);
        let servers = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider())
            .build()
            .map_err(IdentityError::certificate(WHAT))?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(IdentityError::certificate(WHAT))?;
        Ok(Self {
            bundle: Arc::new(bundle),
            servers,
            clients,
        })
    }
}

impl Current {
    fn new(own: NodeIdentity, trust: Trust) -> Self {
        let chain = std::iter::once(own.certificate().clone())
            .chain(trust.bundle.presented_chain())
            .collect();
        let certified_key = Arc::new(CertifiedKey::new(chain, Arc::clone(&own.key)));
        Self {
            own,
            trust,
            certified_key,
        }
    }
}

impl ReloadableTls {
    /// Creates a configuration that checks certificate validity against the system clock. Fails if a root cannot be
    /// used as a trust anchor.
    pub fn new(identity: &NodeIdentity, trust: TrustBundle) -> Result<Self, IdentityError> {
        Self::with_clock(identity, trust, Arc::new(DefaultTimeProvider))
    }

    /// Creates a configuration like [`Self::new`], but checks certificate validity against `clock`.
    pub fn with_clock(
        identity: &NodeIdentity,
        trust: TrustBundle,
        clock: Arc<dyn TimeProvider>,
    ) -> Result<Self, IdentityError> {
        let current = Current::new(identity.clone(), Trust::new(trust)?);
        Ok(Self {
            current: Arc::new(ArcSwap::from_pointee(current)),
            clock,
        })
    }

    /// Presents `identity` in all future TLS handshakes.
    ///
    /// During a root CA rotation, call [`Self::set_trust`] with the old and the new root before switching to a
    /// certificate from the new root. The certificate chain that this node presents includes a cross-signed CA
    /// certificate, which is taken from the trust bundle.
    pub fn set_identity(&self, identity: &NodeIdentity) {
        self.current
            .rcu(|now| Current::new(identity.clone(), now.trust.clone()));
    }

    /// Replaces the trusted roots for all future handshakes. Fails if a root cannot be used as a trust anchor.
    pub fn set_trust(&self, bundle: TrustBundle) -> Result<(), IdentityError> {
        let trust = Trust::new(bundle)?;
        self.current
            .rcu(|now| Current::new(now.own.clone(), trust.clone()));
        Ok(())
    }

    /// Returns the identity in this node's current certificate.
    pub fn own(&self) -> PeerIdentity {
        *self.current.load().own.peer()
    }

    /// Returns the currently trusted roots.
    pub fn trusted(&self) -> Arc<TrustBundle> {
        Arc::clone(&self.current.load().trust.bundle)
    }

    /// Builds the TLS server configuration for a manager's gRPC endpoint. A node also uses this configuration after
    /// losing contact with all managers, so that the leader can send it their addresses.
    ///
    /// Client certificates are optional, so that new nodes can join. A presented certificate must be issued by this
    /// cluster but may be expired. A manager authorizes each request separately in
    /// `control/cluster/manager/src/authorize.rs`.
    pub fn server_config(&self) -> Result<ServerConfig, IdentityError> {
        let mut config = ServerConfig::builder_with_details(provider(), Arc::clone(&self.clock))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(IdentityError::certificate(
                "cannot create the TLS server configuration",
            ))?
            .with_client_cert_verifier(Arc::new(self.clone()))
            .with_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Builds the TLS client configuration that a node uses to connect to other nodes, usually managers.
    pub fn client_config(&self) -> Result<ClientConfig, IdentityError> {
        let mut config = ClientConfig::builder_with_details(provider(), Arc::clone(&self.clock))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(IdentityError::certificate(
                "cannot create the TLS client configuration",
            ))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()))
            .with_client_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

impl ResolvesServerCert for ReloadableTls {
    fn resolve(&self, _client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.load().certified_key))
    }
}

impl ResolvesClientCert for ReloadableTls {
    fn resolve(&self, _roots: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.load().certified_key))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ServerCertVerifier for ReloadableTls {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let servers = Arc::clone(&self.current.load().trust.servers);
        verify_server(end_entity, now, |at| {
            servers.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, at)
        })
    }

    verify_tls13_signatures!();
}

impl ClientCertVerifier for ReloadableTls {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Returns an empty list, so clients get no hint about which CAs are accepted. They need no hint, because each node
    /// has only one certificate. A real list would also go stale: this method returns a borrowed slice, which cannot be
    /// replaced when the root CA is rotated.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let clients = Arc::clone(&self.current.load().trust.clients);
        verify_client(end_entity, &self.own(), now, |at| {
            clients.verify_client_cert(end_entity, intermediates, at)
        })
    }

    verify_tls13_signatures!();
}

#[cfg(test)]
mod tests;

//! Certificate verification for mutual TLS between nodes, and the client configuration for joining with a token.
//!
//! Only TLS 1.3 is supported. A client connects with the server name of the role that it expects, usually
//! `swarm-manager`. A certificate contains only the name of its own role, so host name verification also verifies the
//! server's role.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use mesh_model::spec::Role;
use mesh_tls::provider;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use zeroize::Zeroizing;

use crate::certificate::{PeerIdentity, digest, organizational_unit};
use crate::error::IdentityError;
use crate::peer_rejection::PeerRejection;
use crate::reloadable_tls::ReloadableTls;
use crate::renewal::UnixSeconds;
use crate::token::RootDigest;

pub(crate) const ALPN: &[u8] = b"h2";

/// Returns the TLS server name that is valid for nodes with the given role.
pub fn server_name(role: Role) -> ServerName<'static> {
    ServerName::try_from(organizational_unit(role))
        .unwrap_or(ServerName::IpAddress(std::net::Ipv4Addr::UNSPECIFIED.into()))
}

/// A node's certificate and private key. The `Debug` output omits the key.
#[derive(Clone)]
pub struct NodeIdentity {
    pem: Zeroizing<String>,
    pub(crate) key: Arc<dyn SigningKey>,
    certificate: CertificateDer<'static>,
    peer: PeerIdentity,
}

impl std::fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeIdentity")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

impl NodeIdentity {
    /// Start of the line that holds the overlay keys. PEM parsers ignore the line.
    const OVERLAY_KEYS: &str = "# overlay-keys ";

    /// Combines a PEM certificate and a PEM private key. Fails if either is invalid or they do not match.
    pub fn new(certificate_pem: &str, key_pem: &str) -> Result<Self, IdentityError> {
        Self::from_pem(&Zeroizing::new([certificate_pem, key_pem].concat()))
    }

    /// Parses the output of [`Self::to_pem`]. Fails if the certificate or the key is invalid, or if they do not match.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(IdentityError::certificate("cannot parse the node certificate"))?;
        let peer = PeerIdentity::from_der(&certificate)?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(IdentityError::certificate("cannot parse the node's private key"))?;
        let presented =
            CertifiedKey::from_der(vec![certificate.clone()], key, &provider()).map_err(key_pair_error)?;
        Ok(Self {
            pem: Zeroizing::new(pem.to_owned()),
            key: presented.key,
            certificate,
            peer,
        })
    }

    /// Returns the certificate and the private key as one PEM string, so that they can be stored and replaced together.
    pub fn to_pem(&self) -> &Zeroizing<String> {
        &self.pem
    }

    /// Returns the encoded keys of the node's tunnel, which are empty if none were added.
    pub fn overlay_keys(&self) -> Vec<u8> {
        let text = self
            .pem
            .lines()
            .find_map(|line| line.strip_prefix(Self::OVERLAY_KEYS));
        text.and_then(|text| BASE64_STANDARD.decode(text).ok())
            .unwrap_or_default()
    }

    /// Makes `keys` part of [`Self::to_pem`], so that they are stored and protected like the TLS key.
    pub fn set_overlay_keys(&mut self, keys: &[u8]) {
        if self.overlay_keys() != keys {
            let pem = self
                .pem
                .split(Self::OVERLAY_KEYS)
                .next()
                .unwrap_or_default()
                .trim_end();
            let text = Zeroizing::new(BASE64_STANDARD.encode(keys));
            self.pem = Zeroizing::new([pem, "\n", Self::OVERLAY_KEYS, &text, "\n"].concat());
        }
    }

    /// Returns the identity stated in the certificate.
    pub fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    /// Returns the DER-encoded certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }
}

fn key_pair_error(error: rustls::Error) -> IdentityError {
    match error {
        rustls::Error::InconsistentKeys(_) => IdentityError::KeyMismatch,
        other => IdentityError::certificate("cannot parse the node's private key")(other),
    }
}

/// Verifies a server certificate's chain and then its validity period. If both are invalid, returns the error for the
/// chain.
///
/// The callback `chain` receives a time, and must verify the chain as of that time. The check of the validity period
/// tolerates one hour of clock skew.
pub(crate) fn verify_server<T>(
    certificate: &CertificateDer<'_>,
    now: UnixTime,
    chain: impl FnOnce(UnixTime) -> Result<T, rustls::Error>,
) -> Result<T, rustls::Error> {
    let (peer, verified) = verify_chain(certificate, now, chain)?;
    peer.check_validity(UnixSeconds::from(now))
        .map_err(PeerRejection::into_tls)?;
    Ok(verified)
}

/// Verifies a client certificate, but accepts it even if it has expired. Also accepts a certificate that is not valid
/// yet, unless the server's `own` certificate is invalid too, which suggests that the server's clock is wrong.
///
/// Such certificates are accepted so that a node can still prove its identity when it rejoins or requests a new
/// certificate. The server must therefore check the validity period for each request.
pub(crate) fn verify_client<T>(
    certificate: &CertificateDer<'_>,
    own: &PeerIdentity,
    now: UnixTime,
    chain: impl FnOnce(UnixTime) -> Result<T, rustls::Error>,
) -> Result<T, rustls::Error> {
    let (peer, verified) = verify_chain(certificate, now, chain)?;
    match peer.check_validity(UnixSeconds::from(now)) {
        Ok(()) | Err(PeerRejection::Expired { .. }) => Ok(verified),
        Err(_) if own.check_validity(UnixSeconds::from(now)).is_ok() => Ok(verified),
        Err(other) => Err(other.into_tls()),
    }
}

fn verify_chain<T>(
    certificate: &CertificateDer<'_>,
    now: UnixTime,
    chain: impl FnOnce(UnixTime) -> Result<T, rustls::Error>,
) -> Result<(PeerIdentity, T), rustls::Error> {
    let peer = PeerIdentity::from_der(certificate).map_err(|_| PeerRejection::OtherCluster.into_tls())?;
    let verified = chain(peer.clamp_to_validity(UnixSeconds::from(now)).unix()).map_err(map_bad_signature)?;
    Ok((peer, verified))
}

/// Converts a `BadSignature` certificate error to `UnknownIssuer`. An untrusted root can have the same subject name as
/// a trusted root. rustls then checks the certificate against the trusted root and reports a bad signature, although
/// the real cause is an unknown issuer.
fn map_bad_signature(error: rustls::Error) -> rustls::Error {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::BadSignature) => {
            PeerRejection::OtherCluster.into_tls()
        }
        other => other,
    }
}

/// Implements the signature methods that rustls's client and server certificate verifiers have in common. Only TLS 1.3
/// signatures are accepted.
macro_rules! verify_tls13_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General(
                "TLS 1.2 is not supported between nodes".to_owned(),
            ))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, cert, signed, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider()
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}
pub(crate) use verify_tls13_signatures;

/// Builds the TLS client configuration for joining a cluster with a token.
///
/// The server must present a root certificate with the digest `root`, and the server's certificate must chain to that
/// root. A node that rejoins passes its previous certificate in `own`, to be used as the client certificate.
pub fn joiner_config(root: RootDigest, own: Option<&ReloadableTls>) -> Result<ClientConfig, IdentityError> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(IdentityError::certificate(
            "cannot create the TLS configuration for joining the cluster",
        ))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PinnedRoot { root }));
    let mut config = match own {
        Some(own) => config.with_client_cert_resolver(Arc::new(own.clone())),
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(config)
}

/// A server certificate verifier that knows only the digest of the root CA. It looks for the certificate with that
/// digest in the chain that the server sends, and uses it as the trust anchor.
#[derive(Debug)]
struct PinnedRoot {
    root: RootDigest,
}

impl PinnedRoot {
    fn verifier(&self, presented: &[CertificateDer<'_>]) -> Result<Arc<WebPkiServerVerifier>, rustls::Error> {
        let refused = |error: IdentityError| rustls::Error::General(error.to_string());
        let root = presented
            .iter()
            .find(|certificate| digest(certificate) == self.root)
            .ok_or_else(|| {
                refused(IdentityError::FingerprintMismatch {
                    expected: self.root.to_string(),
                })
            })?;
        let mut roots = RootCertStore::empty();
        roots
            .add(root.clone())
            .map_err(IdentityError::certificate(
                "cannot use the root certificate as a trust anchor",
            ))
            .map_err(refused)?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))
    }
}

impl ServerCertVerifier for PinnedRoot {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verifier = self.verifier(intermediates)?;
        verify_server(end_entity, now, |at| {
            verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, at)
        })
    }

    verify_tls13_signatures!();
}

#[cfg(test)]
mod tests;

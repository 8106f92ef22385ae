//! The cluster's certificate authority (CA): an ECDSA P-256 root that signs node certificates.

use std::time::{Duration, SystemTime};

use mesh_model::id::{ClusterId, NodeId};
use mesh_model::spec::Role;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use time::OffsetDateTime;

use crate::certificate::{RootCertificate, organizational_unit};
use crate::error::IdentityError;

/// Common name of the root certificate for nodes, as in Swarm.
const NODE_CA_NAME: &str = "swarm-ca";

/// Validity period of a root certificate: 20 years.
pub(crate) const ROOT_VALIDITY: Duration = Duration::from_hours(20 * 365 * 24);

/// Default validity period of a node certificate: 90 days.
pub const NODE_CERTIFICATE_VALIDITY: Duration = Duration::from_hours(90 * 24);

/// Amount by which `notBefore` is backdated to tolerate clock skew.
pub(crate) const BACKDATE: Duration = Duration::from_hours(1);

/// A cluster's root certificate and its private key.
///
/// # Examples
///
/// ```no_run
/// use std::time::SystemTime;
///
/// use mesh_model::id::{ClusterId, NodeId};
/// use mesh_model::spec::Role;
/// use mesh_identity::{CertificateAuthority, CertificateRequest, NODE_CERTIFICATE_VALIDITY};
///
/// # fn example(cluster: ClusterId, node: NodeId, role: Role) -> Result<(), mesh_identity::IdentityError> {
/// let now = SystemTime::now();
/// let authority = CertificateAuthority::create(cluster, now)?;
/// let request = CertificateRequest::create()?;
/// let subject = (node, role, cluster);
/// let pem = authority.issue(&request.request_pem, subject, now, NODE_CERTIFICATE_VALIDITY)?;
/// println!("{pem}");
/// # Ok(())
/// # }
/// ```
pub struct CertificateAuthority {
    root: RootCertificate,
    pub(crate) issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("root", &self.root.digest())
            .finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Generates a key and a self-signed root certificate for a new cluster.
    pub fn create(cluster: ClusterId, now: SystemTime) -> Result<Self, IdentityError> {
        // A path length of 1 allows for the cross-signed intermediate used during root rotation.
        Self::self_signed(root_params(NODE_CA_NAME, &cluster.to_string(), 1), now)
    }

    /// Generates a key and a self-signed root certificate with the subject and constraints in `params`.
    pub(crate) fn self_signed(mut params: CertificateParams, now: SystemTime) -> Result<Self, IdentityError> {
        let key = new_key()?;
        set_validity(&mut params, now, ROOT_VALIDITY);
        let certificate = params
            .self_signed(&key)
            .map_err(IdentityError::certificate("cannot create the root certificate"))?;
        let root = RootCertificate::from_pem(&certificate.pem())?;
        Ok(Self {
            root,
            issuer: Issuer::new(params, key),
        })
    }

    /// Loads an existing CA. Fails if `key_pem` cannot be parsed or does not match `root`.
    pub fn load(root: RootCertificate, key_pem: &str) -> Result<Self, IdentityError> {
        const WHAT: &str = "cannot parse the root CA key";
        let key = KeyPair::from_pem(key_pem).map_err(IdentityError::certificate(WHAT))?;
        if root.parsed()?.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
            return Err(IdentityError::KeyMismatch);
        }
        let issuer = Issuer::from_ca_cert_der(root.der(), key).map_err(IdentityError::certificate(WHAT))?;
        Ok(Self { root, issuer })
    }

    /// Returns the root certificate.
    pub fn root(&self) -> &RootCertificate {
        &self.root
    }

    /// Returns the root's private key as PEM. The holder of this key can issue certificates for the cluster.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Cross-signs the key of `new` with this root, for a root rotation. Nodes that trust only this root can then
    /// verify certificates issued by `new`. The cross-signed certificate expires together with this root.
    pub fn cross_sign(&self, new: &Self) -> Result<RootCertificate, IdentityError> {
        let (cluster, valid_from, _) = cluster_and_validity(&new.root)?;
        let (_, _, expires_at) = cluster_and_validity(&self.root)?;
        let mut params = root_params(NODE_CA_NAME, &cluster, 0);
        (params.not_before, params.not_after) = (valid_from, expires_at);
        params.use_authority_key_identifier_extension = true;
        let cross = params
            .signed_by(new.issuer.key(), &self.issuer)
            .map_err(IdentityError::certificate(
                "cannot cross-sign the new root certificate",
            ))?;
        RootCertificate::from_pem(&cross.pem())
    }

    /// Issues a node certificate for the public key in a PEM certificate signing request (CSR), and returns the
    /// certificate as PEM. The subject consists of the given node ID, role and cluster ID. Only the public key is taken
    /// from the CSR.
    ///
    /// Fails if the CSR is invalid or its key is not P-256.
    pub fn issue(
        &self,
        request_pem: &str,
        subject_of: (NodeId, Role, ClusterId),
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<String, IdentityError> {
        let request = parse_request(request_pem)?;
        node_params(subject_of, now, lifetime)?
            .signed_by(&request.public_key, &self.issuer)
            .map(|certificate| certificate.pem())
            .map_err(IdentityError::certificate("cannot sign the node certificate"))
    }
}

/// Parses a PEM certificate signing request. Fails if the request is invalid or its key is not P-256.
pub(crate) fn parse_request(pem: &str) -> Result<CertificateSigningRequestParams, IdentityError> {
    const WHAT: &str = "invalid certificate signing request";
    let request = CertificateSigningRequestParams::from_pem(pem).map_err(IdentityError::certificate(WHAT))?;
    if request.public_key.algorithm() != &PKCS_ECDSA_P256_SHA256 {
        return Err(IdentityError::Certificate {
            what: WHAT,
            reason: "the key is not ECDSA P-256".to_owned(),
        });
    }
    Ok(request)
}

/// Returns the parameters of a CA certificate with the path length constraint `path_len`.
pub(crate) fn root_params(name: &str, cluster: &str, path_len: u8) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(&[
        (DnType::CommonName, name.to_owned()),
        (DnType::OrganizationName, cluster.to_owned()),
    ]);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_len));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Returns the cluster ID (subject O), `notBefore` and `notAfter` of a root certificate.
fn cluster_and_validity(
    root: &RootCertificate,
) -> Result<(String, OffsetDateTime, OffsetDateTime), IdentityError> {
    let certificate = root.parsed()?;
    let organization = certificate.subject().iter_organization().next();
    let cluster = organization
        .and_then(|name| name.as_str().ok())
        .unwrap_or_default()
        .to_owned();
    let validity = certificate.validity();
    Ok((
        cluster,
        validity.not_before.to_datetime(),
        validity.not_after.to_datetime(),
    ))
}

/// Returns the parameters of a node certificate, which is valid for both server and client authentication.
fn node_params(
    (node, role, cluster): (NodeId, Role, ClusterId),
    now: SystemTime,
    lifetime: Duration,
) -> Result<CertificateParams, IdentityError> {
    let unit = organizational_unit(role);
    let mut params = CertificateParams::new(vec![unit.to_owned(), node.to_string()]).map_err(
        IdentityError::certificate("cannot set the subject alternative names of the node certificate"),
    )?;
    params.distinguished_name = subject(&[
        (DnType::CommonName, node.to_string()),
        (DnType::OrganizationalUnitName, unit.to_owned()),
        (DnType::OrganizationName, cluster.to_string()),
    ]);
    set_validity(&mut params, now, lifetime);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

pub(crate) fn subject(parts: &[(DnType, String)]) -> rcgen::DistinguishedName {
    let mut name = rcgen::DistinguishedName::new();
    for (kind, value) in parts {
        name.push(kind.clone(), value.clone());
    }
    name
}

pub(crate) fn set_validity(params: &mut CertificateParams, now: SystemTime, lifetime: Duration) {
    let now = OffsetDateTime::from(now);
    params.not_before = now - BACKDATE;
    params.not_after = now + lifetime;
}

pub(crate) fn new_key() -> Result<KeyPair, IdentityError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
        .map_err(IdentityError::certificate("cannot generate a key pair"))
}

/// A newly generated private key and its certificate signing request (CSR). Each node generates its own, and the key
/// never leaves the node.
#[derive(Debug)]
pub struct CertificateRequest {
    /// The private key as PEM (PKCS #8).
    pub key_pem: String,
    /// The CSR as PEM (PKCS #10).
    pub request_pem: String,
}

impl CertificateRequest {
    /// Generates a P-256 key and a CSR for it.
    pub fn create() -> Result<Self, IdentityError> {
        let key = new_key()?;
        let request = CertificateParams::default()
            .serialize_request(&key)
            .and_then(|request| request.pem())
            .map_err(IdentityError::certificate(
                "cannot create a certificate signing request",
            ))?;
        Ok(Self {
            key_pem: key.serialize_pem(),
            request_pem: request,
        })
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::certificate::PeerIdentity;

    fn subject() -> (NodeId, Role, ClusterId) {
        (NodeId::from_bits(5), Role::Worker, ClusterId::from_bits(9))
    }

    #[test]
    fn issued_certificate_has_expected_subject_and_validity() {
        let now = SystemTime::now();
        let authority = CertificateAuthority::create(subject().2, now).unwrap();
        let request = CertificateRequest::create().unwrap();
        let pem = authority
            .issue(&request.request_pem, subject(), now, NODE_CERTIFICATE_VALIDITY)
            .unwrap();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let identity = PeerIdentity::from_der(&der).unwrap();
        assert_eq!((identity.node, identity.role, identity.cluster), subject());
        let now = OffsetDateTime::from(now).unix_timestamp();
        assert_eq!(now - identity.not_before, 3600);
        assert_eq!(identity.not_after - now, 90 * 86_400);
    }

    #[test]
    fn ca_cannot_be_loaded_if_key_does_not_match_root_certificate() {
        let now = SystemTime::now();
        let authority = CertificateAuthority::create(subject().2, now).unwrap();
        let again = CertificateAuthority::load(authority.root().clone(), &authority.key_pem()).unwrap();
        let request = CertificateRequest::create().unwrap();
        assert!(
            again
                .issue(&request.request_pem, subject(), now, NODE_CERTIFICATE_VALIDITY)
                .is_ok()
        );
        let other = CertificateAuthority::create(subject().2, now).unwrap();
        let error = CertificateAuthority::load(authority.root().clone(), &other.key_pem()).unwrap_err();
        assert!(matches!(error, IdentityError::KeyMismatch), "{error}");
    }

    #[test]
    fn certificate_is_not_issued_for_malformed_csr() {
        let authority = CertificateAuthority::create(subject().2, SystemTime::now()).unwrap();
        for text in [
            "",
            "hello",
            "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----",
        ] {
            let issued = authority.issue(text, subject(), SystemTime::now(), NODE_CERTIFICATE_VALIDITY);
            assert!(issued.is_err(), "{text}");
        }
    }
}

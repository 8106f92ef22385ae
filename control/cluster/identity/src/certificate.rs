//! Parsing of X.509 certificates: the cluster root, and the identity in a node certificate.

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::spec::Role;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::AttributeTypeAndValue;

use crate::error::IdentityError;
use crate::token::RootDigest;

/// Returns the subject OU that Swarm uses for `role`. The same string is a DNS subject alternative name, which clients
/// use as the TLS server name.
pub const fn organizational_unit(role: Role) -> &'static str {
    match role {
        Role::Manager => "swarm-manager",
        Role::Worker => "swarm-worker",
    }
}

/// A cluster's root certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RootCertificate {
    pem: String,
    der: CertificateDer<'static>,
}

impl RootCertificate {
    /// Parses the first certificate in `pem`. Fails if there is none or it is not valid X.509.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(IdentityError::certificate("cannot parse the root certificate"))?;
        let root = Self {
            pem: pem.to_owned(),
            der,
        };
        root.parsed()?;
        Ok(root)
    }

    /// Parses a DER-encoded certificate. Fails if it is not valid X.509.
    pub fn from_der(der: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        Self::from_pem(&certificate_to_pem(der))
    }

    /// Returns the PEM encoding.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the DER encoding.
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// Returns the SHA-256 digest that identifies this root in join tokens.
    pub fn digest(&self) -> RootDigest {
        digest(&self.der)
    }

    /// Returns this root's subject and public key, which identify it as the issuer of other certificates.
    pub fn issuer(&self) -> Result<Issuer, IdentityError> {
        let read = self.parsed()?;
        Ok(Issuer {
            subject: read.subject().as_raw().to_vec(),
            public_key: read.public_key().raw.to_vec(),
        })
    }

    pub(crate) fn parsed(&self) -> Result<X509Certificate<'_>, IdentityError> {
        let parsed = X509Certificate::from_der(&self.der);
        Ok(parsed
            .map_err(IdentityError::certificate("cannot parse the root certificate"))?
            .1)
    }
}

/// The subject and public key of a certificate's issuer, both DER-encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issuer {
    /// The issuer's distinguished name (`Name` in RFC 5280).
    pub subject: Vec<u8>,
    /// The issuer's public key (`SubjectPublicKeyInfo` in RFC 5280).
    pub public_key: Vec<u8>,
}

/// Decodes the first certificate in `pem` to DER, without validating its contents.
pub fn certificate_from_pem(pem: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(IdentityError::certificate("cannot parse the certificate"))
}

/// Encodes a certificate as PEM with 64-character lines (RFC 7468).
pub fn certificate_to_pem(der: &CertificateDer<'_>) -> String {
    let mut pem = String::from("-----BEGIN CERTIFICATE-----\n");
    for (index, character) in BASE64.encode(der).chars().enumerate() {
        if index > 0 && index % 64 == 0 {
            pem.push('\n');
        }
        pem.push(character);
    }
    pem + "\n-----END CERTIFICATE-----\n"
}

/// Returns the SHA-256 digest of a DER-encoded certificate.
pub(crate) fn digest(der: &CertificateDer<'_>) -> RootDigest {
    RootDigest(Sha256::digest(der).into())
}

/// The identity and validity period stated in a node certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerIdentity {
    /// Node ID, from the subject's common name (CN).
    pub node: NodeId,
    /// Role, from the subject's organizational unit (OU).
    pub role: Role,
    /// Cluster ID, from the subject's organization (O).
    pub cluster: ClusterId,
    /// Start of the validity period, in seconds since the Unix epoch.
    pub not_before: i64,
    /// End of the validity period, in seconds since the Unix epoch.
    pub not_after: i64,
}

impl PeerIdentity {
    /// Extracts the identity from a node certificate. This does not verify the certificate chain.
    ///
    /// Fails if the certificate is malformed or its CN, OU or O is missing, repeated or invalid.
    pub fn from_der(der: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, certificate) = X509Certificate::from_der(der)
            .map_err(IdentityError::certificate("cannot parse the node certificate"))?;
        let subject = certificate.subject();
        let validity = certificate.validity();
        Ok(Self {
            node: parsed("CN", single_attribute("CN", subject.iter_common_name())?)?,
            role: role(single_attribute("OU", subject.iter_organizational_unit())?)?,
            cluster: parsed("O", single_attribute("O", subject.iter_organization())?)?,
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
        })
    }
}

/// Returns the value of a subject attribute. Fails unless the attribute occurs exactly once.
fn single_attribute<'a>(
    field: &'static str,
    mut values: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>,
) -> Result<&'a str, IdentityError> {
    let (Some(value), None) = (values.next(), values.next()) else {
        return Err(IdentityError::InvalidSubject {
            field,
            value: String::new(),
        });
    };
    value
        .as_str()
        .map_err(IdentityError::certificate("cannot parse the certificate subject"))
}

fn parsed<T: std::str::FromStr>(field: &'static str, text: &str) -> Result<T, IdentityError> {
    text.parse().map_err(|_| IdentityError::InvalidSubject {
        field,
        value: text.to_owned(),
    })
}

fn role(text: &str) -> Result<Role, IdentityError> {
    [Role::Manager, Role::Worker]
        .into_iter()
        .find(|role| organizational_unit(*role) == text)
        .ok_or_else(|| IdentityError::InvalidSubject {
            field: "OU",
            value: text.to_owned(),
        })
}

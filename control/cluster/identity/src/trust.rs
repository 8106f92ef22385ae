//! The set of root certificates that a node trusts.

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::parse_x509_certificate;

use crate::certificate::RootCertificate;
use crate::error::IdentityError;
use crate::token::RootDigest;

/// The root certificates that a node trusts: normally one, or two during a root rotation.
///
/// During a rotation, the bundle also holds the new root cross-signed by the old one. Nodes present that certificate so
/// that peers which trust only the old root can verify them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustBundle {
    root: RootCertificate,
    rotation: Option<RootRotation>,
}

/// The additional certificates that are needed during a root rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RootRotation {
    new: RootCertificate,
    /// A certificate for the new root's key, signed by the old root.
    cross: RootCertificate,
}

impl TrustBundle {
    /// Creates a bundle that trusts only `root`.
    pub fn single(root: RootCertificate) -> Self {
        Self { root, rotation: None }
    }

    /// Creates a bundle that trusts both the old and the new root certificate during a CA rotation. `cross` is the
    /// cross-signed certificate from [`crate::CertificateAuthority::cross_sign`].
    ///
    /// Fails unless `cross` has the same public key as `new` and is signed by `old`.
    pub fn rotating(
        old: RootCertificate,
        new: RootCertificate,
        cross: RootCertificate,
    ) -> Result<Self, IdentityError> {
        if !signed_by(cross.der(), &old)? || public_key(cross.der())? != public_key(new.der())? {
            return Err(IdentityError::CrossSignature);
        }
        Ok(Self {
            root: old,
            rotation: Some(RootRotation { new, cross }),
        })
    }

    /// Iterates over the trusted roots. During a rotation, the old root comes first.
    pub fn roots(&self) -> impl Iterator<Item = &RootCertificate> {
        std::iter::once(&self.root).chain(self.rotation.as_ref().map(|rotation| &rotation.new))
    }

    /// Returns the trusted root that has the given digest.
    pub fn root(&self, digest: RootDigest) -> Option<&RootCertificate> {
        self.roots().find(|root| root.digest() == digest)
    }

    /// Returns the digest of the root certificate that join tokens refer to. During a CA rotation, join tokens use the
    /// old root, because it can still verify the certificate of every manager.
    pub fn join_token_root(&self) -> RootDigest {
        self.root.digest()
    }

    /// Returns the digest of the trusted root that signed `certificate`, or `None` if no trusted root did. Fails if the
    /// certificate cannot be parsed.
    pub fn issuer_of(&self, certificate: &CertificateDer<'_>) -> Result<Option<RootDigest>, IdentityError> {
        for root in self.roots() {
            if signed_by(certificate, root)? {
                return Ok(Some(root.digest()));
            }
        }
        Ok(None)
    }

    /// Returns the CA certificates that a node sends after its own certificate in a handshake. During a root rotation,
    /// peers that trust only the old root need the cross-signed certificate. Joining nodes need the roots, because a
    /// join token contains only a root's digest.
    pub(crate) fn presented_chain(&self) -> impl Iterator<Item = CertificateDer<'static>> {
        let cross = self.rotation.as_ref().map(|rotation| &rotation.cross);
        cross
            .into_iter()
            .chain(self.roots())
            .map(|certificate| certificate.der().clone())
    }

    pub(crate) fn store(&self) -> Result<RootCertStore, IdentityError> {
        let mut store = RootCertStore::empty();
        for root in self.roots() {
            store.add(root.der().clone()).map_err(IdentityError::certificate(
                "cannot use the root certificate as a trust anchor",
            ))?;
        }
        Ok(store)
    }

    /// Encodes the bundle as PEM: either the single root, or the old root, the new root and the cross-signed
    /// certificate.
    pub fn to_pem(&self) -> String {
        let rotation = self
            .rotation
            .iter()
            .flat_map(|rotation| [&rotation.new, &rotation.cross]);
        std::iter::once(&self.root)
            .chain(rotation)
            .map(RootCertificate::pem)
            .collect()
    }

    /// Parses the output of [`Self::to_pem`]. Fails unless `pem` contains either a single root certificate or the three
    /// certificates of a valid root rotation.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        const WHAT: &str = "cannot parse the trusted root certificates";
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes())
            .map(|der| {
                der.map_err(IdentityError::certificate(WHAT))
                    .and_then(|der| RootCertificate::from_der(&der))
            })
            .collect::<Result<Vec<_>, _>>()?;
        match <[_; 3]>::try_from(certificates) {
            Ok([old, new, cross]) => Self::rotating(old, new, cross),
            Err(certificates) => match <[_; 1]>::try_from(certificates) {
                Ok([root]) => Ok(Self::single(root)),
                Err(other) => Err(IdentityError::Certificate {
                    what: WHAT,
                    reason: format!(
                        "expected 1 certificate (or 3 during a root rotation), found {}",
                        other.len()
                    ),
                }),
            },
        }
    }
}

fn signed_by(certificate: &CertificateDer<'_>, root: &RootCertificate) -> Result<bool, IdentityError> {
    const WHAT: &str = "cannot parse a certificate to check its issuer";
    let (_, certificate) = parse_x509_certificate(certificate).map_err(IdentityError::certificate(WHAT))?;
    let (_, root) = parse_x509_certificate(root.der()).map_err(IdentityError::certificate(WHAT))?;
    Ok(certificate.verify_signature(Some(root.public_key())).is_ok())
}

fn public_key(certificate: &CertificateDer<'_>) -> Result<Vec<u8>, IdentityError> {
    let (_, certificate) = parse_x509_certificate(certificate).map_err(IdentityError::certificate(
        "cannot parse a certificate to extract its public key",
    ))?;
    Ok(certificate.public_key().raw.to_vec())
}

#[cfg(test)]
mod tests;

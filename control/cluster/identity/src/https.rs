//! The certificates of HTTPS routes: the internal CA, signing requests for ACME, and the checks of a received chain.
//!
//! People install the internal CA in browsers, so it is unrelated to the CAs for nodes and API users.

use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_model::content::Secret;
use mesh_model::id::ClusterId;
use mesh_model::object::{HttpsKeys, Issued, Issuer, renewal_time};
use mesh_model::route::Host;
use mesh_model::secret::SecretString;
use mesh_model::time::Timestamp;
use mesh_tls::provider;
use rcgen::{CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;

use crate::authority::{CertificateAuthority, new_key, root_params, set_validity};
use crate::certificate::RootCertificate;
use crate::error::IdentityError;
use crate::user_authority::leaf_params;

/// Validity period of a certificate from the internal CA.
const VALIDITY: Duration = Duration::from_hours(90 * 24);

/// Maximum size of a chain in PEM, in bytes.
const CHAIN_MAX: usize = 16 << 10;

/// Tolerance for a `notBefore` in the future, which a CA with a faster clock produces.
const CLOCK_SKEW: Duration = Duration::from_mins(5);

/// The reason why a chain and a key cannot be served. The messages never quote the input, which is secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    #[error("expected a PEM certificate chain of at most 16 KiB")]
    Chain,
    #[error(
        "expected an unencrypted PEM private key: RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519"
    )]
    Key,
    #[error("the private key does not match the first certificate")]
    KeyMismatch,
    #[error("the certificate's subject alternative names do not cover {0}")]
    Host(Host),
    #[error("the certificate is valid only from {from} until {until}")]
    Validity { from: String, until: String },
}

fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + time.since(Timestamp::ZERO)
}

/// Generates the internal CA.
pub fn create_authority(cluster: ClusterId, now: Timestamp) -> Result<HttpsKeys, IdentityError> {
    let ca = CertificateAuthority::self_signed(
        root_params("mesh-https-ca", &cluster.to_string(), 0),
        system_time(now),
    )?;
    Ok(HttpsKeys {
        root: ca.root().pem().to_owned(),
        signing_key: SecretString::new(ca.key_pem()),
        account: None,
    })
}

/// Generates a key for `host`, and signs its certificate with the internal CA. Fails if `keys` are invalid.
pub fn sign(keys: &HttpsKeys, host: &Host, now: Timestamp) -> Result<Issued, IdentityError> {
    const WHAT: &str = "cannot sign the HTTPS certificate";
    let ca = CertificateAuthority::load(RootCertificate::from_pem(&keys.root)?, keys.signing_key.expose())?;
    // RFC 5280 limits a common name to 64 characters.
    let name = if host.as_str().len() <= 64 {
        host.as_str()
    } else {
        "mesh"
    };
    let mut params = leaf_params(name, vec![host.to_string()], ExtendedKeyUsagePurpose::ServerAuth)?;
    set_validity(&mut params, system_time(now), VALIDITY);
    let key = new_key()?;
    let chain = params
        .signed_by(&key, &ca.issuer)
        .map_err(IdentityError::certificate(WHAT))?
        .pem();
    check(
        chain.as_bytes(),
        key.serialize_pem().as_bytes(),
        host,
        Issuer::Internal,
        now,
    )
    .map_err(IdentityError::certificate(WHAT))
}

/// Generates a P-256 key in PEM.
pub fn generate_key() -> Result<SecretString, IdentityError> {
    Ok(SecretString::new(new_key()?.serialize_pem()))
}

/// Returns a DER certificate signing request for `host`. Fails if `key` is invalid.
pub fn signing_request(host: &Host, key: &SecretString) -> Result<Vec<u8>, IdentityError> {
    let request = CertificateParams::new([host.to_string()]).and_then(|mut params| {
        params.distinguished_name = DistinguishedName::new();
        params.serialize_request(&KeyPair::from_pem(key.expose())?)
    });
    Ok(request
        .map_err(IdentityError::certificate(
            "cannot create a certificate signing request",
        ))?
        .der()
        .to_vec())
}

/// Reads a user's own certificate from a secret that holds both the chain and the key. Fails like [`check`].
pub fn import(secret: &Secret, host: &Host, now: Timestamp) -> Result<Issued, ChainError> {
    let pem = mesh_text::decode(secret.spec.data.expose());
    check(
        pem.as_bytes(),
        pem.as_bytes(),
        host,
        Issuer::Secret(secret.id),
        now,
    )
}

/// Parses a PEM chain and key, and drops all other text. Fails unless they match, cover `host` and are valid `now`.
pub fn check(
    chain: &[u8],
    key: &[u8],
    host: &Host,
    issuer: Issuer,
    now: Timestamp,
) -> Result<Issued, ChainError> {
    let all: Vec<_> = CertificateDer::pem_slice_iter(chain)
        .collect::<Result<_, _>>()
        .map_err(|_| ChainError::Chain)?;
    let chain: String = all.iter().map(|der| pem("CERTIFICATE", der)).collect();
    let leaf = all
        .first()
        .filter(|_| chain.len() <= CHAIN_MAX)
        .ok_or(ChainError::Chain)?;
    let (_, leaf) = x509_parser::parse_x509_certificate(leaf).map_err(|_| ChainError::Chain)?;
    let covers = |name: &GeneralName<'_>| {
        let GeneralName::DNSName(name) = name else {
            return false;
        };
        name.parse::<Host>()
            .is_ok_and(|name| name == *host || Some(name) == host.wildcard())
    };
    let names = leaf.subject_alternative_name().ok().flatten();
    if !names.is_some_and(|it| it.value.general_names.iter().any(covers)) {
        return Err(ChainError::Host(host.clone()));
    }
    let (from, until) = (leaf.validity().not_before, leaf.validity().not_after);
    let [not_before, not_after] = [from, until]
        .map(|time| Timestamp::ZERO + Duration::from_secs(time.timestamp().try_into().unwrap_or(0)));
    if !(not_before - CLOCK_SKEW..not_after).contains(&now) {
        return Err(ChainError::Validity {
            from: from.to_string(),
            until: until.to_string(),
        });
    }
    let der = PrivateKeyDer::from_pem_slice(key).map_err(|_| ChainError::Key)?;
    let label = match der {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    let key = SecretString::new(pem(label, der.secret_der()));
    let signer = provider()
        .key_provider
        .load_private_key(der)
        .map_err(|_| ChainError::Key)?;
    CertifiedKey::new(all.clone(), signer)
        .keys_match()
        .map_err(|_| ChainError::KeyMismatch)?;
    Ok(Issued {
        chain,
        key,
        issuer,
        not_before,
        not_after,
        renew_at: renewal_time(not_before..not_after, now),
    })
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(48).map(|chunk| STANDARD.encode(chunk)).collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_must_match_key_host_and_time() {
        let now = Timestamp(1 << 60);
        let keys = create_authority(ClusterId::from_bits(1), now).unwrap();
        let issued = sign(&keys, &"*.shop.test".parse().unwrap(), now).unwrap();
        let read = |key: &str, host: &str, now| {
            let text = format!("comment\n{key}{}", issued.chain);
            check(
                text.as_bytes(),
                text.as_bytes(),
                &host.parse().unwrap(),
                Issuer::Internal,
                now,
            )
        };
        let key = issued.key.expose();
        assert_eq!(read(key, "a.shop.test", now), Ok(issued.clone()));
        assert_eq!(read("", "a.shop.test", now), Err(ChainError::Key));
        assert_eq!(
            read(keys.signing_key.expose(), "a.shop.test", now),
            Err(ChainError::KeyMismatch)
        );
        for host in ["shop.test", "a.b.shop.test", "*.a.shop.test"] {
            assert!(matches!(read(key, host, now), Err(ChainError::Host(_))), "{host}");
        }
        for time in [now - VALIDITY, now + VALIDITY] {
            assert!(matches!(
                read(key, "a.shop.test", time),
                Err(ChainError::Validity { .. })
            ));
        }
    }
}

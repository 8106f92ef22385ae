//! The TLS settings for a registry, from Docker's directory `certs.d/HOST`.
//!
//! The certificates in `*.crt` are trusted in addition to the system's. `NAME.cert` and `NAME.key` are a client
//! certificate and its key.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::ring::sign;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, Error, InconsistentKeys, RootCertStore, SignatureScheme};

use super::error::RegistryError;

/// Returns the TLS settings for the registry whose certificates are in `dir`, which does not have to exist. Fails if a
/// file is invalid, or if the machine trusts no certificate at all.
pub fn client_config(dir: &Path) -> Result<ClientConfig, RegistryError> {
    let files = files(dir).map_err(|error| RegistryError::settings(dir, error))?;
    let mut trusted = rustls_native_certs::load_native_certs().certs;
    for path in files.iter().filter(|path| has_extension(path, "crt")) {
        trusted.extend(certificates(path)?);
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let provider = mesh_tls::provider();
    let chains = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
    let no_roots =
        "neither this directory nor the system has a CA certificate; install the package ca-certificates";
    let chains = chains.map_err(|_| RegistryError::settings(dir, no_roots))?;
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(|error| RegistryError::settings(dir, error))?;
    let config = config
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { chains, trusted }));
    Ok(match client_identity(&files)? {
        Some(identity) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => config.with_no_client_auth(),
    })
}

fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<_>>()?,
    };
    files.sort();
    Ok(files)
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|it| it == extension)
}

fn read_pem(path: &Path) -> Result<Vec<u8>, RegistryError> {
    mesh_text::read_file(path)
        .map(String::into_bytes)
        .map_err(|error| RegistryError::settings(path, error))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, RegistryError> {
    let found: Vec<_> = CertificateDer::pem_slice_iter(&read_pem(path)?)
        .collect::<Result<_, _>>()
        .unwrap_or_default();
    if found.is_empty() {
        return Err(RegistryError::settings(
            path,
            "expected complete certificates in PEM format",
        ));
    }
    Ok(found)
}

/// Returns the first client certificate among `files`. Fails if a certificate lacks its key, or a key its certificate.
fn client_identity(files: &[PathBuf]) -> Result<Option<CertifiedKey>, RegistryError> {
    for (own, partner, reason) in [
        (
            "cert",
            "key",
            "this client certificate has no .key file; a CA certificate needs the extension .crt",
        ),
        (
            "key",
            "cert",
            "this key has no client certificate with the extension .cert",
        ),
    ] {
        let is_single =
            |path: &&PathBuf| has_extension(path, own) && !files.contains(&path.with_extension(partner));
        if let Some(path) = files.iter().find(is_single) {
            return Err(RegistryError::settings(path, reason));
        }
    }
    let Some(path) = files.iter().find(|path| has_extension(path, "cert")) else {
        return Ok(None);
    };
    let key_path = path.with_extension("key");
    let key = PrivateKeyDer::from_pem_slice(&read_pem(&key_path)?)
        .ok()
        .and_then(|key| sign::any_supported_type(&key).ok());
    let key = key.ok_or_else(|| {
        RegistryError::settings(&key_path, "expected an unencrypted private key in PEM format")
    })?;
    let identity = CertifiedKey::new(certificates(path)?, key);
    // Other errors mean only that rustls cannot compare the two, as with an X.509 version 1 certificate.
    if identity.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
        return Err(RegistryError::settings(
            &key_path,
            "this key does not belong to the client certificate",
        ));
    }
    Ok(Some(identity))
}

/// A verifier that also accepts a server certificate that is itself trusted, as Go does. `openssl req -x509` marks a
/// self-signed certificate as a CA's, and rustls refuses such a certificate from a server.
#[derive(Debug)]
struct Verifier {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

fn is_valid_at(certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return false;
    };
    let period = parsed.validity().not_before.timestamp()..=parsed.validity().not_after.timestamp();
    i64::try_from(now.as_secs()).is_ok_and(|now| period.contains(&now))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusted.iter().any(|trusted| **trusted == **end_entity) && is_valid_at(end_entity, now) {
            verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
            return Ok(ServerCertVerified::assertion());
        }
        self.chains
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

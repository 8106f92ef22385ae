//! TLS to tasks. The dataplane authenticates a task's address, so any certificate is accepted.

use std::io;
use std::sync::{Arc, LazyLock};

use hyper::http::request::Parts;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

static CONNECTOR: LazyLock<Result<TlsConnector, Error>> = LazyLock::new(|| {
    let builder =
        ClientConfig::builder_with_provider(mesh_tls::provider()).with_safe_default_protocol_versions()?;
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    // Sessions are stored by host name, which the tasks of several services can share.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config).into())
});

/// Returns the request's host, for the server name indication.
pub fn server_name(head: &Parts) -> Option<ServerName<'static>> {
    super::headers::host(&head.headers)?
        .host()
        .to_owned()
        .try_into()
        .ok()
}

pub async fn connect(
    stream: TcpStream,
    name: ServerName<'static>,
    is_http2: bool,
) -> io::Result<TlsStream<TcpStream>> {
    let protocol = if is_http2 { "h2" } else { "http/1.1" };
    CONNECTOR
        .as_ref()
        .map_err(io::Error::other)?
        .with_alpn(vec![protocol.into()])
        .connect(name, stream)
        .await
}

#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        mesh_tls::provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

//! Tests of Docker's registry settings. A loopback registry needs no TLS, so these tests name a documentation address,
//! and a proxy on loopback leads every connection to the test's server.

use std::fs;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::*;

const HOST: &str = "192.0.2.1:5000";

/// A self-signed certificate with the CA flag, as `openssl req -x509` makes it.
struct SelfSigned {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

impl SelfSigned {
    fn new(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut parameters = CertificateParams::new([name.to_owned()]).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut parameters);
        let key = KeyPair::generate().unwrap();
        Self {
            certificate: parameters.self_signed(&key).unwrap(),
            key,
        }
    }

    /// Returns the TLS settings of a server with this certificate, which requires the `client` certificate if set.
    fn acceptor(&self, client: Option<&CertificateDer<'static>>) -> TlsAcceptor {
        let verifier = client.map_or_else(WebPkiClientVerifier::no_client_auth, |client| {
            let mut roots = RootCertStore::empty();
            roots.add(client.clone()).unwrap();
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), mesh_tls::provider())
                .build()
                .unwrap()
        });
        let key = PrivateKeyDer::try_from(self.key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(mesh_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier);
        Arc::new(
            config
                .with_single_cert(vec![self.certificate.der().clone()], key)
                .unwrap(),
        )
        .into()
    }
}

/// Returns settings whose HTTPS proxy leads to a public registry. The proxy also ends TLS for it, if `tls` is set.
async fn behind_proxy(tls: Option<TlsAcceptor>) -> Server {
    let registry = Server::start(|_| public_image()).await.host;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = Server::at(HOST.to_owned());
    server.configure(
        &json!({"proxies": {"https-proxy": listener.local_addr().unwrap(), "no-proxy": "other.test"}}),
    );
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(tunnel(client, tls.clone(), registry.clone()));
        }
    });
    server
}

async fn tunnel(client: TcpStream, tls: Option<TlsAcceptor>, to: String) -> std::io::Result<(u64, u64)> {
    let mut client = BufReader::new(client);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") && client.read_line(&mut request).await? > 0 {}
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    let mut registry = TcpStream::connect(to).await?;
    match tls {
        Some(tls) => copy_bidirectional(&mut tls.accept(client).await?, &mut registry).await,
        None => copy_bidirectional(&mut client, &mut registry).await,
    }
}

impl Server {
    fn add_certificate_file(&self, name: &str, text: &str) {
        let dir = self.settings.path().join("certs.d").join(&self.host);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(name), text).unwrap();
    }
}

#[tokio::test]
async fn registry_requires_tls_by_default() {
    let refused = behind_proxy(None)
        .await
        .refusal("app:1", Some(login("secret")))
        .await
        .to_string();
    assert!(refused.contains("does not use TLS"), "{refused}");
}

#[tokio::test]
async fn self_signed_certificate_is_accepted_only_if_trusted_and_valid() {
    let expire = |it: &mut CertificateParams| it.not_after = rcgen::date_time_ymd(2000, 1, 1);
    for (own, is_valid) in [
        (SelfSigned::new("192.0.2.1", |_| {}), true),
        (SelfSigned::new("other.test", |_| {}), false),
        (SelfSigned::new("192.0.2.1", expire), false),
    ] {
        let server = behind_proxy(Some(own.acceptor(None))).await;
        server.add_certificate_file(
            "other.crt",
            &SelfSigned::new("192.0.2.1", |_| {}).certificate.pem(),
        );
        let refused = server.refusal("app:1", None).await.to_string();
        assert!(refused.contains("save its CA certificate as"), "{refused}");
        server.add_certificate_file("ca.crt", &own.certificate.pem());
        let resolved = server.open("app:1", None).resolve().await;
        assert_eq!(resolved.is_ok(), is_valid, "{resolved:?}");
    }
}

#[tokio::test]
async fn client_certificate_is_presented() {
    let own = SelfSigned::new("192.0.2.1", |_| {});
    let client = SelfSigned::new("node.test", |it| it.is_ca = IsCa::NoCa);
    let server = behind_proxy(Some(own.acceptor(Some(client.certificate.der())))).await;
    server.add_certificate_file("ca.crt", &own.certificate.pem());
    assert!(matches!(
        server.refusal("app:1", None).await,
        RegistryError::Unreachable { .. }
    ));
    server.add_certificate_file("client.cert", &client.certificate.pem());
    let incomplete = server.refusal("app:1", None).await.to_string();
    assert!(
        incomplete.contains("client.cert: this client certificate has no .key file"),
        "{incomplete}"
    );
    server.add_certificate_file("client.key", &own.key.serialize_pem());
    assert!(
        server
            .refusal("app:1", None)
            .await
            .to_string()
            .contains("client.key: this key does not belong")
    );
    server.add_certificate_file("client.key", &format!("\u{feff}{}", client.key.serialize_pem()));
    server.open("app:1", None).resolve().await.unwrap();
    server.add_certificate_file("ca.crt", "not PEM");
    assert!(
        server
            .refusal("app:1", None)
            .await
            .to_string()
            .contains("ca.crt: expected complete certificates")
    );
}

#[tokio::test]
async fn mirrors_are_tried_in_order_and_get_no_login() {
    let empty = Server::start(|_| Router::new()).await;
    let private = Server::start(|_| {
        Router::new().fallback(async || (StatusCode::UNAUTHORIZED, [("www-authenticate", "Basic")]))
    })
    .await;
    let working = Server::start(|_| Router::new().nest("/hub", public_image())).await;
    let mirrors = [empty.url(""), private.url("/"), working.url("/hub")];
    // The proxy keeps a request for Docker Hub itself on this machine.
    working.configure(&json!({"registry-mirrors": mirrors, "proxies": {"https-proxy": empty.host}}));
    let name = ImageName::parse("team/app:1").unwrap();
    let registry = Registry::open(name, Some(login("secret")), working.settings.path()).unwrap();
    let chain = registry.manifests().await.unwrap();
    assert_eq!(download(&registry, &chain.layers()[0]).await.unwrap(), LAYER);
    assert_eq!(private.requests(), ["GET /v2/team/app/manifests/1"]);
}

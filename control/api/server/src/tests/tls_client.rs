//! A test client that calls the TLS listener of a fake daemon as a user.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use mesh_identity::{CertificateRequest, certificate_from_pem};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::fake_daemon::Client;
use crate::routing::tls::{self, TlsListener};

/// Starts the TLS listener of the fake daemon on a loopback address.
pub async fn listen(client: &Client) -> SocketAddr {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    tokio::spawn(tls::serve(
        client.api.clone(),
        TlsListener {
            socket,
            names: vec!["mesh.example".to_owned()],
        },
    ));
    addr
}

/// The PEM files of a user.
#[derive(Clone)]
pub struct TestUser {
    pub root: String,
    /// The client certificate, or an empty string to connect without one.
    pub certificate: String,
    pub key: String,
}

impl TestUser {
    pub async fn add(client: &Client, name: &str, role: &str) -> Self {
        let stack = (role == "deployer").then_some("shop");
        let request = CertificateRequest::create().unwrap();
        let body =
            json!({"Name": name, "Role": role, "Stack": stack, "CertificateRequest": request.request_pem});
        let created = client.post("/mesh/v1/users", &body.to_string()).await;
        let [root, certificate] =
            ["RootCertificate", "Certificate"].map(|field| created[field].as_str().unwrap().to_owned());
        Self {
            root,
            certificate,
            key: request.key_pem,
        }
    }

    /// Opens a TLS connection, and verifies the server's certificate for `name`.
    pub async fn handshake(&self, addr: SocketAddr, name: &'static str) -> io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(certificate_from_pem(&self.root).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(mesh_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).unwrap();
        let config = match certificate_from_pem(&self.certificate) {
            Ok(certificate) => builder.with_client_auth_cert(vec![certificate], key).unwrap(),
            Err(_) => builder.with_no_client_auth(),
        };
        TlsConnector::from(Arc::new(config))
            .connect(name.try_into().unwrap(), TcpStream::connect(addr).await?)
            .await
    }

    pub async fn connect(&self, addr: SocketAddr) -> SendRequest<Body> {
        let stream = TokioIo::new(self.handshake(addr, "localhost").await.unwrap());
        let (sender, connection) = http1::handshake(stream).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        sender
    }

    /// Sends one request on a new connection.
    pub async fn send(&self, addr: SocketAddr, request: Request<Body>) -> hyper::Result<Response> {
        Ok(self
            .connect(addr)
            .await
            .send_request(request)
            .await?
            .map(Body::new))
    }
}

/// Builds a request from a method and a path, such as `GET /info`.
pub fn request(call: &str, body: &str) -> Request<Body> {
    let (method, path) = call.split_once(' ').unwrap();
    Request::builder()
        .method(method)
        .uri(path)
        .header("host", "meshd")
        .body(body.to_owned().into())
        .unwrap()
}

pub async fn text(response: Response) -> String {
    String::from_utf8_lossy(
        &axum::body::to_bytes(response.into_body(), usize::MAX)
            .await
            .unwrap(),
    )
    .into_owned()
}

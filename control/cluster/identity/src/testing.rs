//! Test helpers: certificates, in-memory TLS handshakes and a deterministic entropy source.

use std::io::{Read, Result as IoResult, Write};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_model::id::{ClusterId, Entropy, NodeId};
use mesh_model::spec::Role;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, Error, ServerConfig, ServerConnection};

use crate::authority::{CertificateAuthority, CertificateRequest, NODE_CERTIFICATE_VALIDITY};
use crate::tls::{NodeIdentity, server_name};

/// Creates a CA that is one year old, so that tests can issue certificates in the past.
pub(crate) fn authority() -> CertificateAuthority {
    let issued_at = SystemTime::now() - Duration::from_hours(365 * 24);
    CertificateAuthority::create(ClusterId::from_bits(1), issued_at).unwrap()
}

pub(crate) fn node(authority: &CertificateAuthority, id: u128, role: Role) -> NodeIdentity {
    node_issued_at(authority, id, role, SystemTime::now())
}

/// Creates a node identity whose certificate was issued at `issued_at`.
pub(crate) fn node_issued_at(
    authority: &CertificateAuthority,
    id: u128,
    role: Role,
    issued_at: SystemTime,
) -> NodeIdentity {
    let request = CertificateRequest::create().unwrap();
    let subject = (NodeId::from_bits(id), role, ClusterId::from_bits(1));
    let certificate = authority
        .issue(
            &request.request_pem,
            subject,
            issued_at,
            NODE_CERTIFICATE_VALIDITY,
        )
        .unwrap();
    NodeIdentity::new(&certificate, &request.key_pem).unwrap()
}

/// The outcome of an in-memory TLS handshake.
pub(crate) struct Handshake {
    pub(crate) client: Result<(), Error>,
    /// The application data that the server received, or its handshake error.
    pub(crate) server: Result<Vec<u8>, Error>,
    /// The certificates that the server and the client presented, in that order.
    pub(crate) presented_certificates: [Option<CertificateDer<'static>>; 2],
}

/// Runs a TLS handshake in memory until neither side has data to send. Before the handshake starts, the client queues
/// `secret` as application data for the server.
pub(crate) fn run_handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    secret: &[u8],
) -> Handshake {
    let mut client = ClientConnection::new(client, server_name(Role::Manager)).unwrap();
    let mut server = ServerConnection::new(server).unwrap();
    client.writer().write_all(secret).unwrap();
    let (mut client_result, mut server_result) = (Ok(()), Ok(Vec::new()));
    while client.wants_write() || server.wants_write() {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        feed(&wire, |bytes| server.read_tls(bytes));
        if let Err(error) = server.process_new_packets() {
            server_result = server_result.and(Err(error));
        }
        wire.clear();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        feed(&wire, |bytes| client.read_tls(bytes));
        if let Err(error) = client.process_new_packets() {
            client_result = client_result.and(Err(error));
        }
    }
    let mut read = vec![0; secret.len()];
    let got = server.reader().read(&mut read).unwrap_or(0);
    read.truncate(got);
    let first = |shown: Option<&[CertificateDer<'static>]>| shown.and_then(<[_]>::first).cloned();
    let presented_certificates = [
        first(client.peer_certificates()),
        first(server.peer_certificates()),
    ];
    Handshake {
        client: client_result,
        server: server_result.map(|_: Vec<u8>| read),
        presented_certificates,
    }
}

/// Runs a TLS handshake in which the client also sends `secret`. Returns the data that the server received. If both
/// sides fail, returns the client's error.
pub(crate) fn try_connect(
    client: ClientConfig,
    server: ServerConfig,
    secret: &[u8],
) -> Result<Vec<u8>, Error> {
    let handshake = run_handshake(Arc::new(client), Arc::new(server), secret);
    handshake.client?;
    handshake.server
}

fn feed(mut wire: &[u8], mut read: impl FnMut(&mut dyn Read) -> IoResult<usize>) {
    while !wire.is_empty() && read(&mut wire).unwrap() > 0 {}
}

/// A deterministic entropy source that never repeats a value.
#[derive(Default)]
pub(crate) struct Counting(u128);

impl Entropy for Counting {
    fn next_u128(&mut self) -> u128 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        self.0
    }
}

//! Strangers at a manager's port 2377: they have no certificate, never end what they begin, and hurt nobody.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mesh_identity::tls::install_crypto_provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, StreamOwned};

use crate::failover::Raised;
use crate::harness::Lab;

/// The manager's endpoint.
const MANAGER: &str = "192.0.2.11:2377";

/// Calls that one connection opens and never ends.
const CALLS: u32 = 20_000;

/// Connections that are open and idle.
const CONNECTIONS: usize = 2_000;

/// Descriptors that the manager may have, as systemd gives them.
const DESCRIPTORS: &str = "1024";

/// Bytes of memory that the manager may have, the kernel's own for it not counted.
const MEMORY: u64 = 256 << 20;

/// Kilobytes by which the manager may grow.
const GROWTH: u64 = 30 << 10;

/// Bytes that all of it may add to the log.
const LOG: usize = 128 << 10;

/// Takes every certificate: a stranger knows no root.
#[derive(Debug)]
struct Trusting;

impl ServerCertVerifier for Trusting {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::ring::default_provider().signature_verification_algorithms.supported_schemes()
    }
}

type Connection = StreamOwned<ClientConnection, TcpStream>;

/// A TLS connection without a client certificate, its handshake done.
fn connect(config: &Arc<ClientConfig>) -> std::io::Result<Connection> {
    let tcp = TcpStream::connect(MANAGER)?;
    tcp.set_read_timeout(Some(Duration::from_secs(5)))?;
    let name = ServerName::try_from("mesh").unwrap();
    let mut stream = StreamOwned::new(ClientConnection::new(Arc::clone(config), name).unwrap(), tcp);
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock)?;
    }
    Ok(stream)
}

/// A frame of HTTP/2 (RFC 9113, section 4.1).
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The headers of a call of gRPC, not indexed and not compressed (RFC 7541, section 6.2.2).
fn join_headers() -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let (post, http) = (0x83, 0x86);
    let path = [vec![0x04], text("/mesh.v1.Join/Join")].concat();
    let authority = [vec![0x01], text("mesh")].concat();
    let kind = [vec![0x00], text("content-type"), text("application/grpc")].concat();
    [vec![post, http], path, authority, kind].concat()
}

/// Opens up to `most` calls and never ends them, whatever the server says to that. Returns how many it could send.
fn endless_calls(connection: &mut Connection, most: u32) -> u32 {
    let headers = join_headers();
    let begin = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat();
    if connection.write_all(&begin).is_err() {
        return 0;
    }
    // A message of 60,000 bytes, of which the first come.
    let message = [&[0], &60_000_u32.to_be_bytes()[..], &[b'x'; 1000]].concat();
    for call in 0..most {
        let stream = 2 * call + 1;
        let sent = [frame(1, 4, stream, &headers), frame(0, 0, stream, &message)].concat();
        if connection.write_all(&sent).is_err() {
            return call;
        }
    }
    most
}

/// Sends all the calls, over as many connections as that takes: each is ended that has too many refused. They stay open as long
/// as the server lets them.
fn all_calls(config: &Arc<ClientConfig>) -> Vec<Connection> {
    let (mut sent, mut held) = (0, Vec::new());
    while sent < CALLS {
        let Ok(mut connection) = connect(config) else { continue };
        sent += endless_calls(&mut connection, CALLS - sent);
        held.push(connection);
    }
    held
}

/// A field of `/proc/PID/status`, in kilobytes.
pub fn memory(pid: i32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_ascii_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Limits what the manager may have, and forgets the most that it had.
fn limit(manager: i32) {
    let limits = [format!("--nofile={DESCRIPTORS}:{DESCRIPTORS}"), format!("--data={MEMORY}:{MEMORY}")];
    let limited = Command::new("prlimit").args(["--pid", &manager.to_string()]).args(limits).status();
    assert!(limited.unwrap().success());
    // Begins `VmHWM` anew (proc(5), clear_refs).
    std::fs::write(format!("/proc/{manager}/clear_refs"), "5").unwrap();
}

/// Runs every attack, then keeps opening connections until `stop` is set. Returns the number of idle connections that
/// the manager has left open.
fn attack(config: &Arc<ClientConfig>, stop: &AtomicBool) -> usize {
    let calls = all_calls(config);
    let mut held: VecDeque<_> = (0..CONNECTIONS).filter_map(|_| connect(config).ok()).collect();
    // Half-done handshakes, too.
    let begun: Vec<_> = (0..CONNECTIONS)
        .filter_map(|_| TcpStream::connect(MANAGER).ok())
        .filter_map(|mut tcp| tcp.write_all(&[0x16, 3, 1]).ok().map(|()| tcp))
        .collect();
    while !stop.load(Ordering::Relaxed) {
        if let Ok(connection) = connect(config) {
            held.pop_front();
            held.push_back(connection);
        }
    }
    thread::sleep(Duration::from_secs(2));
    println!(
        "{} connections with calls, {} idle ones, {} handshakes begun",
        calls.len(),
        held.len(),
        begun.len()
    );
    assert!(held.len() >= CONNECTIONS / 2, "too few connections to tell");
    held.into_iter().filter(is_open).count()
}

#[test]
fn strangers_neither_fill_a_manager_nor_keep_a_node_from_it() {
    let lab = Lab::up("guest", 2);
    lab.ctl(&["service", "create", "--name", "web", "--replicas", "4", "mesh/whoami:1"]).ok();
    let before = lab.running("web");
    let manager = lab.daemon(1);
    limit(manager);
    let (at_first, logged) = (memory(manager, "VmRSS:"), lab.log(1).len());

    install_crypto_provider();
    let config = ClientConfig::builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Trusting))
        .with_no_client_auth();
    let config = Arc::new(config);
    let (mut asked, mut slowest) = (0, Duration::ZERO);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let attack = scope.spawn(|| lab.client(|| attack(&config, &stop)));
        // The attack lasts until the restarted worker has a session, so the worker cannot succeed by outlasting it.
        scope.spawn(|| {
            let _stop_attack = Raised(&stop);
            thread::sleep(Duration::from_secs(1));
            lab.fault(&["term", "n2"]);
            lab.fault(&["start", "n2"]);
            lab.wait("n2 to have its manager again", || serves(&lab).then_some(()));
        });
        while !attack.is_finished() {
            let begun = Instant::now();
            lab.ctl(&["node", "ls"]).ok();
            (asked, slowest) = (asked + 1, slowest.max(begun.elapsed()));
        }
        assert!(attack.join().unwrap() <= 64, "strangers hold few places");
    });
    let largest = memory(manager, "VmHWM:");
    println!("{at_first} kB at first, {largest} kB at most; {asked} times node ls, {slowest:?} at most");
    assert!(largest < at_first + GROWTH, "the manager grew from {at_first} kB to {largest} kB");
    let pids =
        |tasks: &[crate::harness::RunningTask]| -> Vec<i64> { tasks.iter().map(|task| task.pid).collect() };
    assert_eq!(pids(&lab.running("web")), pids(&before), "the tasks run on");
    let written = lab.log(1).len() - logged;
    println!("{written} bytes of log");
    assert!(written < LOG, "{written} bytes of log, of {CALLS} calls and more connections");
}

fn is_open(connection: &Connection) -> bool {
    connection.sock.set_nonblocking(true).unwrap();
    // What the server said first may still be there to be read; after that, nothing comes while it is open.
    let mut bytes = [0; 4096];
    loop {
        match (&connection.sock).read(&mut bytes) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == std::io::ErrorKind::WouldBlock,
        }
    }
}

/// Whether n2 has a session, by its own word.
fn serves(lab: &Lab) -> bool {
    let log = lab.log(2);
    let log = String::from_utf8_lossy(&log);
    let last = |words: &str| log.rfind(words);
    last("a manager serves this node") > last("meshd stops")
}

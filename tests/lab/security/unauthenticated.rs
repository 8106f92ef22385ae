//! Tests that unauthenticated clients cannot exhaust a manager's resources through port 2377, or keep nodes from
//! connecting.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, StreamOwned};

use crate::support::harness::{Lab, RunningTask};
use crate::support::processes::memory;
use crate::support::threads::StopOnDrop;

const MANAGER: &str = "192.0.2.11:2377";

/// Total number of gRPC calls that the attacker starts and never finishes.
const CALLS: u32 = 20_000;

/// Number of connections of each kind that the attacker opens. One kind stays idle after the TLS handshake, and the
/// other never completes the handshake.
const CONNECTIONS: usize = 2_000;

/// The manager's file descriptor limit, which is systemd's default soft limit.
const DESCRIPTORS: &str = "1024";

/// The manager's `RLIMIT_DATA`, in bytes.
const MEMORY: u64 = 256 << 20;

/// Maximum amount by which the manager's resident memory may grow during the attack, in KiB.
const GROWTH: u64 = 30 << 10;

/// Maximum number of bytes that the manager may write to its log file during the attack.
const LOG: usize = 128 << 10;

/// Time for which the flood runs before the worker restarts.
const FLOOD_BEFORE_RESTART: Duration = Duration::from_secs(1);

/// Time after the flood within which the manager must have closed the excess connections.
const CLOSE_DEADLINE: Duration = Duration::from_secs(2);

/// A verifier that accepts any server certificate, because the attacker does not have the root CA.
#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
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
        mesh_tls::provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn anonymous_config() -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(mesh_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
        .with_no_client_auth();
    Arc::new(config)
}

type Connection = StreamOwned<ClientConnection, TcpStream>;

/// Opens a TLS connection without a client certificate and completes the handshake.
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

/// Encodes an HTTP/2 frame (RFC 9113 section 4.1).
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes the headers of a gRPC `Join` call, without Huffman coding or the dynamic table (RFC 7541 section 6.2.2).
fn join_headers() -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let (post, http) = (0x83, 0x86);
    let path = [vec![0x04], text("/mesh.v1.Join/Join")].concat();
    let authority = [vec![0x01], text("mesh")].concat();
    let kind = [vec![0x00], text("content-type"), text("application/grpc")].concat();
    [vec![post, http], path, authority, kind].concat()
}

/// Starts up to `max_calls` gRPC calls without finishing them or reading responses. Stops early if the connection
/// fails. Returns the number of calls started.
fn endless_calls(connection: &mut Connection, max_calls: u32) -> u32 {
    let headers = join_headers();
    let begin = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat();
    if connection.write_all(&begin).is_err() {
        return 0;
    }
    // Announce a 60,000-byte message, but send only its first 1,000 bytes.
    let message = [&[0], &60_000_u32.to_be_bytes()[..], &[b'x'; 1000]].concat();
    for call in 0..max_calls {
        let stream = 2 * call + 1;
        let sent = [frame(1, 4, stream, &headers), frame(0, 0, stream, &message)].concat();
        if connection.write_all(&sent).is_err() {
            return call;
        }
    }
    max_calls
}

/// Starts [`CALLS`] gRPC calls to the manager and never finishes them. Reconnects whenever the manager closes a
/// connection, which happens once the manager has refused too many streams. Returns the connections so that they stay
/// open.
fn all_calls(config: &Arc<ClientConfig>) -> Vec<Connection> {
    let (mut sent, mut held) = (0, Vec::new());
    while sent < CALLS {
        let Ok(mut connection) = connect(config) else {
            continue;
        };
        sent += endless_calls(&mut connection, CALLS - sent);
        held.push(connection);
    }
    held
}

/// Limits the process with PID `manager` to `DESCRIPTORS` open files and `MEMORY` bytes of data. Also resets the
/// kernel's record of the process's peak memory usage.
fn limit(manager: i32) {
    let limits = [
        format!("--nofile={DESCRIPTORS}:{DESCRIPTORS}"),
        format!("--data={MEMORY}:{MEMORY}"),
    ];
    let limited = Command::new("prlimit")
        .args(["--pid", &manager.to_string()])
        .args(limits)
        .status();
    assert!(limited.unwrap().success());
    // Reset the manager's peak memory usage counter, `VmHWM` (see `clear_refs` in proc(5)).
    std::fs::write(format!("/proc/{manager}/clear_refs"), "5").unwrap();
}

/// Floods the manager with unfinished gRPC calls, idle TLS connections and unfinished TLS handshakes. Then keeps
/// opening connections until `stop` is set. Returns the number of idle connections that the manager has left open.
fn attack(config: &Arc<ClientConfig>, stop: &AtomicBool) -> usize {
    let calls = all_calls(config);
    let mut held: VecDeque<_> = (0..CONNECTIONS).filter_map(|_| connect(config).ok()).collect();
    // Open more connections that start a TLS handshake and never finish it.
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
    thread::sleep(CLOSE_DEADLINE);
    println!(
        "{} connections with calls, {} idle connections, {} incomplete handshakes",
        calls.len(),
        held.len(),
        begun.len()
    );
    assert!(
        held.len() >= CONNECTIONS / 2,
        "too few connections were opened for a meaningful test"
    );
    held.into_iter().filter(is_open).count()
}

#[test]
fn manager_stays_responsive_during_flood_from_unauthenticated_clients() {
    mesh_tests::raise_descriptor_limit().unwrap();
    let lab = Lab::up("guest", 2);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "4",
        "mesh/whoami:1",
    ])
    .ok();
    let before = lab.running("web");
    let manager = lab.daemon(1);
    limit(manager);
    let (at_first, logged) = (memory(manager, "VmRSS:"), lab.log(1).len());

    let config = anonymous_config();
    let (mut requests, mut slowest) = (0, Duration::ZERO);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let attack = scope.spawn(|| lab.client(|| attack(&config, &stop)));
        // Restart the worker, and stop the attack only when the worker has a new session. This proves that a node can
        // connect during the attack.
        scope.spawn(|| {
            let _stop_attack = StopOnDrop(&stop);
            thread::sleep(FLOOD_BEFORE_RESTART);
            lab.fault(&["term", "n2"]);
            lab.fault(&["start", "n2"]);
            lab.wait("n2 to establish a new session", || {
                has_session(&lab).then_some(())
            });
        });
        while !attack.is_finished() {
            let begun = Instant::now();
            lab.ctl(&["node", "ls"]).ok();
            (requests, slowest) = (requests + 1, slowest.max(begun.elapsed()));
        }
        assert!(
            attack.join().unwrap() <= 64,
            "at most 64 unauthenticated connections should stay open"
        );
    });
    let largest = memory(manager, "VmHWM:");
    println!(
        "memory: {at_first} kB initially, {largest} kB peak; {requests} runs of `node ls`, slowest {slowest:?}"
    );
    assert!(
        largest < at_first + GROWTH,
        "the manager grew from {at_first} kB to {largest} kB"
    );
    let pids = |tasks: &[RunningTask]| -> Vec<i64> { tasks.iter().map(|task| task.pid).collect() };
    assert_eq!(
        pids(&lab.running("web")),
        pids(&before),
        "no task should be restarted"
    );
    let written = lab.log(1).len() - logged;
    println!("{written} bytes of log");
    assert!(
        written < LOG,
        "the attack with {CALLS} calls produced {written} bytes of log"
    );
}

/// Returns the CPU time of the high-priority threads of a process and that of its other threads, in clock ticks.
fn cpu_by_priority(pid: i32) -> [i64; 2] {
    let mut ticks = [0; 2];
    for thread in std::fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let Ok(stat) = std::fs::read_to_string(thread.unwrap().path().join("stat")) else {
            continue;
        };
        let fields: Vec<_> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
        let [user, system, nice] = [11, 12, 16].map(|index| fields[index].parse::<i64>().unwrap());
        ticks[usize::from(nice > -20)] += user + system;
    }
    ticks
}

#[test]
#[ignore = "slow"]
fn header_flood_is_cut_off_and_stays_off_high_priority_threads() {
    let lab = Lab::up("hpack", 1);
    let config = anonymous_config();
    // Each byte is an index into the static table, and so a whole header (RFC 7541 section 6.1).
    let headers = [&[0x83, 0x87, 0x84][..], &[0x93; 1600]].concat();
    let mut flood = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat();
    flood.extend((0..100).flat_map(|call| frame(1, 5, 2 * call + 1, &headers)));
    let before = cpu_by_priority(lab.daemon(1));
    lab.client(|| {
        for _ in 0..100 {
            let mut connection = connect(&config).unwrap();
            let end = connection
                .write_all(&flood)
                .and_then(|()| connection.read_to_end(&mut Vec::new()));
            let is_open = end.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            assert!(!is_open, "the manager should close the connection");
        }
    });
    let after = cpu_by_priority(lab.daemon(1));
    let [high, normal] = [0, 1].map(|index| after[index] - before[index]);
    println!("{high} ticks at high priority, {normal} at normal priority");
    assert!(2 * high < normal);
    let findings = lab.ctl(&["doctor"]).stdout;
    assert!(findings.contains("client 192.0.2.200 sent 128 KiB"), "{findings}");
}

fn is_open(connection: &Connection) -> bool {
    connection.sock.set_nonblocking(true).unwrap();
    // Read and discard whatever the server has sent. The last read returns `WouldBlock` only if the connection is still
    // open.
    let mut bytes = [0; 4096];
    loop {
        match (&connection.sock).read(&mut bytes) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == std::io::ErrorKind::WouldBlock,
        }
    }
}

/// Returns whether the log of the worker `n2` shows that it has opened a session with a manager since its last
/// shutdown.
fn has_session(lab: &Lab) -> bool {
    let log = lab.log(2);
    let log = String::from_utf8_lossy(&log);
    let last = |words: &str| log.rfind(words);
    last("manager session established") > last("meshd is shutting down")
}

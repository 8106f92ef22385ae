//! Tests of the server process's lifecycle: reusing a running server, restart, replacement and shutdown.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use mesh_dns::client::DnsControl;
use mesh_helper::Error;
use mesh_helper::client::{Connection, Origin, Supervisor, spawn, stop};
use mesh_helper::protocol::{Channel, Identity, LIFECYCLE, Lifecycle, LifecycleReply};
use nix::sys::signal::{Signal, kill};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::support::*;

/// Polls until `condition` returns `true`. Panics after [`TEST_TIMEOUT`].
async fn until(condition: impl Fn() -> bool) {
    let look = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    timeout(TEST_TIMEOUT, look).await.unwrap();
}

async fn wait_for_saved_table(path: &Path) {
    until(|| String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains("tasks.web")).await;
}

/// Returns whether all threads of a process are stopped. SIGSTOP does not stop them all at the same instant.
fn is_stopped(pid: u32) -> bool {
    let stat =
        |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
    let mut threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    threads.all(|thread| stat(thread.unwrap()).contains(") T "))
}

#[tokio::test]
async fn running_server_is_reused_and_keeps_its_records() {
    let fixture = Fixture::new();
    let (first, origin) = fixture.server().await;
    assert_eq!(origin, Origin::Started);
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("web.").await.0,
        ResponseCode::ServFail,
        "no table yet"
    );
    assert_eq!(first.publish(&table(4, 3, &[])).await.unwrap().version, 4);
    drop(first);
    let (second, origin) = fixture.server().await;
    assert_eq!(
        (origin, fixture.processes()),
        (Origin::Adopted, vec![second.helper.pid()])
    );
    assert_eq!(second.stats().await.unwrap().table_version, 4);
    assert_eq!(fixture.dns_client(CLIENT).addresses("web.").await.1.len(), 1);
}

#[tokio::test]
async fn server_ignores_sighup_and_exits_on_sigterm() {
    let fixture = Fixture::new();
    let control = fixture.serving(&table(1, 3, &[])).await;
    let pid = pid_of(control.helper.pid());
    assert_eq!(nix::unistd::getsid(Some(pid)).unwrap(), pid);
    let mode = std::fs::metadata(&fixture.launch.location.control)
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    kill(pid, Signal::SIGHUP).unwrap();
    assert_eq!(control.stats().await.unwrap().table_version, 1);
    kill(pid, Signal::SIGTERM).unwrap();
    timeout(TEST_TIMEOUT, control.helper.gone()).await.unwrap();
    assert!(matches!(control.stats().await, Err(Error::Closed)));
    let again = DnsControl::connect(&fixture.launch.location.control)
        .await
        .map(drop);
    assert!(matches!(again, Err(Error::Connect { .. })), "{again:?}");
}

#[tokio::test]
async fn killed_server_restores_dns_records_from_state_file() {
    let fixture = Fixture::new();
    let control = fixture.serving(&table(9, 3, &[])).await;
    wait_for_saved_table(&fixture.launch.args.state).await;
    kill(pid_of(control.helper.pid()), Signal::SIGKILL).unwrap();
    timeout(TEST_TIMEOUT, control.helper.gone()).await.unwrap();
    let (control, origin) = fixture.server().await;
    assert_eq!(origin, Origin::Started);
    assert_eq!(fixture.dns_client(CLIENT).addresses("web.").await.1.len(), 1);
    assert_eq!(control.stats().await.unwrap().table_version, 9);
}

#[tokio::test]
async fn query_for_removed_service_is_not_sent_upstream_after_restart() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(found).await);
    let mut with = table(1, 3, &[upstream.address]);
    with.services.insert(mesh_dns::table::service_digest("gone"));
    let control = fixture.serving(&with).await;
    control.publish(&table(2, 3, &[upstream.address])).await.unwrap();
    kill(pid_of(control.helper.pid()), Signal::SIGTERM).unwrap();
    timeout(TEST_TIMEOUT, control.helper.gone()).await.unwrap();
    fixture.serving(&table(3, 3, &[upstream.address])).await;
    assert!(fixture.dns_client(CLIENT).addresses("gone.").await.1.is_empty());
    assert_eq!(upstream.count(), (0, 0));
}

#[tokio::test]
async fn corrupt_state_file_is_logged_and_renamed() {
    let fixture = Fixture::new();
    let control = fixture.serving(&table(1, 3, &[])).await;
    wait_for_saved_table(&fixture.launch.args.state).await;
    kill(pid_of(control.helper.pid()), Signal::SIGTERM).unwrap();
    timeout(TEST_TIMEOUT, control.helper.gone()).await.unwrap();
    let mut bytes = std::fs::read(&fixture.launch.args.state).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&fixture.launch.args.state, &bytes).unwrap();
    let (control, _) = fixture.server().await;
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("web.").await.0,
        ResponseCode::ServFail,
        "the corrupt table must not be served"
    );
    let aside = fixture.directory.join("dns.state.corrupt-1");
    assert_eq!(std::fs::read(&aside).unwrap(), bytes);
    let log = fixture.log();
    assert!(
        log.contains(fixture.launch.args.state.to_str().unwrap()) && log.contains("checksum"),
        "{log}"
    );
    control.publish(&table(2, 3, &[])).await.unwrap();
    assert_eq!(fixture.dns_client(CLIENT).addresses("web.").await.1.len(), 1);
}

#[tokio::test]
async fn listen_failure_is_reported_in_log_file() {
    let mut fixture = Fixture::new();
    let taken = std::net::TcpListener::bind(fixture.launch.location.listen).unwrap();
    let refused = Connection::adopt_or_spawn(&fixture.launch)
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(&refused, Error::Start { reason, .. } if reason.contains("(tcp)")),
        "{refused}"
    );
    assert!(
        fixture
            .log()
            .contains(&format!("listen on {} (tcp)", fixture.launch.location.listen)),
        "{}",
        fixture.log()
    );
    drop(taken);
    fixture.launch.location.netns = Some(fixture.directory.join("no-such-netns"));
    assert!(Connection::adopt_or_spawn(&fixture.launch).await.is_err());
    assert!(fixture.log().contains("no-such-netns"), "{}", fixture.log());
}

/// Sends queries back to back until `stop` is set, and counts them in `count`. Panics on a missing or wrong response.
async fn query_until_stopped(dns_client: TestClient, stop: Arc<AtomicBool>, count: Arc<AtomicUsize>) {
    let question = question("web.", RecordType::A);
    while !stop.load(Ordering::Relaxed) {
        let answer: Message = dns_client.udp(&question).await;
        assert_eq!(answer.answers.len(), 1, "{answer}");
        count.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_the_server_loses_no_queries() {
    let fixture = Fixture::new();
    let mut control = fixture.serving(&table(1, 3, &[])).await;
    let (stop, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let asking: Vec<_> = (0..4)
        .map(|_| {
            tokio::spawn(query_until_stopped(
                fixture.dns_client(CLIENT),
                Arc::clone(&stop),
                Arc::clone(&count),
            ))
        })
        .collect();
    for _ in 0..5 {
        let before = count.load(Ordering::Relaxed);
        let pid = spawn(&fixture.launch).await.unwrap();
        timeout(TEST_TIMEOUT, control.helper.gone()).await.unwrap();
        control = DnsControl::connect(&fixture.launch.location.control)
            .await
            .unwrap();
        assert_eq!(control.helper.pid(), pid);
        assert!(
            count.load(Ordering::Relaxed) > before,
            "queries were answered during the takeover"
        );
    }
    stop.store(true, Ordering::Relaxed);
    for task in asking {
        task.await.unwrap();
    }
    let connection = fixture
        .dns_client(CLIENT)
        .tcp(&question("web.", RecordType::A))
        .await;
    assert_eq!(connection.answers.len(), 1);
    assert!(
        fixture
            .log()
            .contains("took over the sockets of the previous process")
    );
}

#[tokio::test]
async fn dns_server_is_replaced_when_listen_address_is_changed() {
    let mut fixture = Fixture::new();
    let former = fixture.serving(&table(1, 3, &[])).await;
    let old = fixture.dns_client(CLIENT);
    fixture.launch.location.listen = Fixture::new().launch.location.listen;
    let (control, origin) = fixture.server().await;
    assert_eq!(origin, Origin::Started);
    timeout(TEST_TIMEOUT, former.helper.gone()).await.unwrap();
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("web.").await.1.len(),
        1,
        "the new server loads the saved table"
    );
    let closed = timeout(TEST_TIMEOUT, async { while old.try_connect().await.is_ok() {} }).await;
    assert!(closed.is_ok(), "the old address still accepts connections");
    assert_eq!(control.helper.identity().listen, fixture.launch.location.listen);
}

#[tokio::test]
async fn dns_server_is_replaced_when_executable_is_changed() {
    let mut fixture = Fixture::new();
    let former = fixture.serving(&table(1, 3, &[])).await;
    // Copy the file with `cp`. If this process wrote the copy, a child forked by another test could inherit the open
    // file, and executing the copy would fail with `ETXTBSY`.
    let upgraded = fixture.directory.join("upgraded");
    assert!(
        std::process::Command::new("cp")
            .args([&fixture.launch.executable, &upgraded])
            .status()
            .unwrap()
            .success()
    );
    fixture.launch.executable = upgraded;
    assert_eq!(fixture.server().await.1, Origin::Started);
    timeout(TEST_TIMEOUT, former.helper.gone()).await.unwrap();
    assert_eq!(fixture.dns_client(CLIENT).addresses("web.").await.1.len(), 1);
    assert_eq!(fixture.server().await.1, Origin::Adopted);
}

#[tokio::test]
async fn unresponsive_dns_server_is_replaced() {
    let fixture = Fixture::new();
    let former = fixture.serving(&table(1, 3, &[])).await;
    wait_for_saved_table(&fixture.launch.args.state).await;
    kill(pid_of(former.helper.pid()), Signal::SIGSTOP).unwrap();
    until(|| is_stopped(former.helper.pid())).await;
    let (control, origin) = fixture.server().await;
    assert_eq!(origin, Origin::Started);
    assert_ne!(control.helper.pid(), former.helper.pid());
    assert_eq!(fixture.dns_client(CLIENT).addresses("web.").await.1.len(), 1);
}

#[tokio::test]
async fn server_rejects_unknown_control_messages_as_unsupported() {
    let fixture = Fixture::new();
    fixture.server().await;
    let mut channel = Channel::connected(
        UnixStream::connect(&fixture.launch.location.control)
            .await
            .unwrap(),
    );
    for (protocol, body) in [(99, 0_u8), (LIFECYCLE, 200)] {
        channel.send(protocol, &body).await.unwrap();
        assert_eq!(
            channel.receive::<LifecycleReply>(LIFECYCLE).await.unwrap(),
            LifecycleReply::Unsupported
        );
    }
    assert!(matches!(
        channel.request(LIFECYCLE, &Lifecycle::Hello).await,
        Ok(LifecycleReply::Hello(_))
    ));
}

#[tokio::test]
async fn stop_kills_unresponsive_server() {
    let fixture = Fixture::new();
    let pid = spawn(&fixture.launch).await.unwrap();
    kill(pid_of(pid), Signal::SIGSTOP).unwrap();
    until(|| is_stopped(pid)).await;
    stop(&fixture.launch.location.control).await.unwrap();
    std::net::TcpListener::bind(fixture.launch.location.listen).unwrap();
    assert!(!fixture.launch.location.control.exists());
}

#[tokio::test]
async fn host_socket_is_bound_once_its_port_is_free() {
    let (mut fixture, address) = (Fixture::new(), Fixture::new().launch.location.listen);
    fixture.launch.args.node = Some(address);
    let (taken, supervisor) = (std::net::TcpListener::bind(address).unwrap(), Supervisor::start());
    supervisor
        .publish(fixture.launch.clone(), Arc::new(table(1, 3, &[])))
        .await
        .unwrap();
    let (first, origin) = fixture.server().await;
    assert_eq!(origin, Origin::Adopted);
    drop(taken);
    timeout(TEST_TIMEOUT, first.helper.gone()).await.unwrap();
    std::net::TcpStream::connect(address).unwrap();
    assert_eq!(fixture.dns_client(CLIENT).addresses("web.").await.1.len(), 1);
}

/// Simulates a DNS server from a different release. It reports `identity` in the handshake, and supports only the
/// control messages `Hello` and `Exit`.
async fn other_release(listener: tokio::net::UnixListener, identity: Identity) -> io::Result<()> {
    loop {
        let mut channel = Channel::accepted(listener.accept().await?.0);
        while let Ok(request) = channel.receive(LIFECYCLE).await {
            let (reply, last) = match request {
                Lifecycle::Hello => (LifecycleReply::Hello(identity.clone()), false),
                Lifecycle::Exit => (LifecycleReply::Exiting, true),
                Lifecycle::HandOver => (LifecycleReply::Unsupported, false),
            };
            channel.send(LIFECYCLE, &reply).await.unwrap();
            if last {
                return Ok(());
            }
        }
    }
}

#[tokio::test]
async fn incompatible_server_is_stopped_and_replaced() {
    let fixture = Fixture::new();
    let listener = tokio::net::UnixListener::bind(&fixture.launch.location.control).unwrap();
    let identity = Identity {
        protocol: 77,
        listen: "127.0.0.9:1".parse().unwrap(),
        netns: 0,
        executable: (0, 0),
        unbound: None,
        second_port: None,
    };
    let former = tokio::spawn(other_release(listener, identity));
    let refused = DnsControl::connect(&fixture.launch.location.control)
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(refused, Error::Incompatible { protocol: 77, .. }),
        "{refused}"
    );
    let (control, origin) = fixture.server().await;
    assert_eq!(origin, Origin::Started);
    timeout(TEST_TIMEOUT, former).await.unwrap().unwrap().unwrap();
    control.publish(&table(1, 3, &[])).await.unwrap();
    assert_eq!(fixture.dns_client(CLIENT).addresses("web.").await.1.len(), 1);
}

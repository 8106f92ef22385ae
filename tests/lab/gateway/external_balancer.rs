//! Tests a cluster behind an external load balancer: the readiness URL, reboots and the gateway's drain.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::Instant;

use mesh_lab::layout::Machine;
use mesh_tests::KillOnDrop;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::docs::{LOAD_BALANCER_GUIDE, block_in};
use crate::support::gateway::{HOST, URL, create_web, curl, wait_served};
use crate::support::harness::{Lab, TIMEOUT, bin, node_name};
use crate::support::nodes::{on, reboot, wait_until_empty};
use crate::support::processes::{has_exited, pid};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{assert_no_failures, paced, post, whoami};

const BALANCER: [u8; 4] = [10, 0, 1, 77];

/// Returns the body of the readiness URL, or the kind of the error.
fn readiness(lab: &Lab, node: u8, port: u16) -> String {
    let check = || {
        let mut stream = TcpStream::connect(on(node, port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET /.well-known/mesh/ready HTTP/1.0\r\n\r\n")?;
        std::io::read_to_string(stream)
    };
    let response = lab.client(check).unwrap_or_else(|error| error.kind().to_string());
    response.lines().last().unwrap_or_default().to_owned()
}

#[track_caller]
fn wait_readiness(lab: &Lab, node: u8, port: u16, expected: &str) {
    lab.wait(&format!("n{node}:{port} to report {expected:?}"), || {
        (readiness(lab, node, port) == expected).then_some(())
    });
}

/// Starts three managers in 10.0.0.0/24. The client machine is their router, and also has the address [`BALANCER`].
fn cloud_lab(dir: &Path) -> Lab {
    let boot = dir.join("boot");
    let script = r#"#!/bin/sh -e
        address=10.0.0.1$(uname -n | tr -d n)
        ip address replace $address/24 dev eth0
        ip route replace default via 10.0.0.1
        exec "${0%/*}/meshd" "$@" --data-path-addr $address"#;
    fs::copy(bin().join("meshd"), dir.join("meshd")).unwrap();
    fs::write(&boot, script).unwrap();
    fs::set_permissions(&boot, fs::Permissions::from_mode(0o755)).unwrap();
    let lab = Lab::with_env(
        "cloud",
        &["--managers=3"],
        &[("MESH_MESHD", boot.to_str().unwrap())],
    );
    for change in [
        "address add 10.0.0.1/32 dev eth0",
        "address add 10.0.1.77/24 dev eth0",
        "route add 10.0.0.0/24 dev eth0 src 10.0.1.77",
    ] {
        lab.shell("/", &format!("meshctl lab exec client -- ip {change}"))
            .ok();
    }
    lab
}

/// Waits until all three listeners of the balancer have `status` for `node`.
#[track_caller]
fn wait_balancer(lab: &Lab, dir: &Path, node: u8, status: &str) {
    lab.wait(&format!("HAProxy to mark n{node} as {status}"), || {
        let mut socket = UnixStream::connect(dir.join("stats")).ok()?;
        socket.write_all(b"show stat\n").unwrap();
        let table = std::io::read_to_string(socket).unwrap();
        let rows = table.lines().filter(|row| row.contains(&format!(",n{node},")));
        (rows.filter(|row| row.split(',').nth(17) == Some(status)).count() == 3).then_some(())
    });
}

#[test]
#[ignore = "needs HAProxy"]
fn haproxy_loses_no_request_while_nodes_are_drained_and_rebooted() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let lab = cloud_lab(dir);
    lab.must("swarm update --readiness-port 8099");
    lab.must("network create -d overlay app");
    let authority = create_web(&lab, "--replicas 3 --network app -p 8080:80 -e WHOAMI_DELAY=80ms");
    // Retries would hide refused connections.
    let recipe =
        block_in(LOAD_BALANCER_GUIDE, "`/etc/haproxy/haproxy.cfg`").replace("option redispatch", "retries 0");
    let config = format!(
        "global\n maxconn 500\n stats socket {}/stats\n{recipe}",
        dir.display()
    );
    fs::write(dir.join("config"), config).unwrap();
    let _haproxy = KillOnDrop(
        lab.client(|| Command::new("haproxy").arg("-f").arg(dir.join("config")).spawn())
            .unwrap(),
    );
    (1..=3).for_each(|node| wait_balancer(&lab, dir, node, "UP"));
    let published = SocketAddrV4::new(BALANCER.into(), 8080);
    assert!(lab.client(|| whoami(published)).unwrap()["client"].starts_with("10.0.1.77"));

    let stop = AtomicBool::new(false);
    let send = |kind: usize| {
        let mut https = authority.client((BALANCER, 443), HOST);
        paced(10, &stop, |_| {
            let begun = Instant::now();
            // The kinds are the published port, the route with new connections, and the route with keep-alive.
            https.stream.take_if(|_| kind == 1);
            let sent = if kind == 0 {
                post(published, "/", "tea")
            } else {
                https.send("POST /", "tea")
            };
            sent.map(|_| begun.elapsed())
                .map_err(|error| format!("kind {kind}: {error}"))
        })
    };
    let restart = |node| {
        kill(Pid::from_raw(lab.daemon(node)), Signal::SIGPWR).unwrap();
        wait_until_empty(&lab, node);
        reboot(&lab, &format!("n{node}"));
        lab.wait_state(node, "active");
        lab.wait_node_status(node, "ready");
    };
    let loads = thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let clients = [&0, &0, &1, &1, &2, &2, &2].map(|kind| scope.spawn(|| lab.client(|| send(*kind))));
        for node in 1..=3 {
            lab.must(&format!("node update --availability drain n{node}"));
            lab.wait("the tasks to move", || {
                (lab.running("web").iter().filter(|task| task.node != node).count() == 3).then_some(())
            });
            restart(node);
            wait_readiness(&lab, node, 8099, "the node is drained");
            wait_balancer(&lab, dir, node, "DOWN");
            lab.must(&format!("node update --availability active n{node}"));
            wait_balancer(&lab, dir, node, "UP");
        }
        // A reboot without a drain loses nothing either.
        lab.must("service rebalance web");
        restart(2);
        wait_balancer(&lab, dir, 2, "UP");
        drop(guard);
        clients.map(|client| client.join().unwrap())
    });
    assert_no_failures(&loads);
}

#[test]
#[ignore = "slow"]
fn readiness_follows_the_node_and_not_the_managers() {
    let lab = Lab::up("ready", 2);
    assert_eq!(pid(&lab, 2, "readiness"), None);
    lab.must("swarm update --readiness-port 8099");
    wait_readiness(&lab, 2, 8099, "ready");
    let holder = lab
        .inside(Machine::Node(node_name(2)), || TcpListener::bind("0.0.0.0:80"))
        .unwrap();
    create_web(&lab, "--constraint node.role==manager");
    wait_readiness(&lab, 2, 8099, "the gateway is not running");
    drop(holder);
    let wait = |expected| [80, 8099].map(|port| wait_readiness(&lab, 2, port, expected));
    wait("ready");
    lab.fault(&["partition", "n1", "n2"]);
    wait_readiness(&lab, 2, 8099, "the node reaches no task");
    wait_readiness(&lab, 2, 80, "connection refused");
    lab.fault(&["heal"]);
    wait("ready");

    let is_ready =
        || [1, 2].map(|node| [80, 8099].map(|port| readiness(&lab, node, port))) == [["ready"; 2]; 2];
    for fault in [["kill", "n1"], ["kill", "n2"], ["start", "n2"]] {
        lab.fault(&fault);
        assert!(is_ready(), "{fault:?}");
    }
    let connections = || {
        String::from_utf8_lossy(&lab.log(2))
            .matches("connected to the DNS")
            .count()
    };
    lab.wait("n2 to apply its saved state", || {
        (connections() >= 2).then_some(())
    });
    assert!(is_ready());

    // Only the gateway and its standby have the keys. A connection to the standby's socket dismisses it.
    lab.fault(&["kill", "n2"]);
    let dismiss = || UnixStream::connect("/run/mesh/gateway.standby").err();
    lab.wait("the standby to exit", || {
        lab.inside(Machine::Node(node_name(2)), dismiss)
    });
    kill(pid(&lab, 2, "gateway").unwrap(), Signal::SIGKILL).unwrap();
    lab.fault(&["start", "n2"]);
    wait("the gateway has not received its keys");
    wait_readiness(&lab, 2, 443, "connection refused");
    reboot(&lab, "n2");
    wait("connection refused");
    lab.fault(&["start", "n1"]);
    wait("ready");
    lab.ctl_on(2, &["swarm", "leave"]).ok();
    lab.must("swarm update --readiness-port none");
    (1..=2).for_each(|node| wait_readiness(&lab, node, 8099, "connection refused"));
}

#[test]
#[ignore = "slow"]
fn stopping_gateway_finishes_its_requests() {
    let lab = Lab::up("gwdrain", 2);
    create_web(
        &lab,
        &format!("--constraint node.role==manager --label mesh.drain=30s -p {HOST}:80/http"),
    );
    let constrain = "swarm update --gateway-constraint node.role==manager";
    let reported = || {
        lab.wait("n2 to report its gateway", || {
            (lab.cluster("/nodes/n2")["Description"]["Engine"]["Labels"]["gateway"] == "serving")
                .then_some(())
        });
    };
    let released = || {
        lab.wait("the namespace to be removed", || {
            (lab.lab(&["exec", "n2", "--", "test", "-e", "/run/mesh/netns/mesh-gateway"])
                .code
                != 0)
                .then_some(())
        });
    };
    let download = |command: &str| {
        let mut stream = lab.client(|| TcpStream::connect(on(2, 80))).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(
            stream,
            "GET /stream?seconds=8 HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let mut stream = BufReader::new(stream);
        let mut response = String::new();
        stream.read_line(&mut response).unwrap();
        lab.must(command);
        stream.read_to_string(&mut response).unwrap();
        assert!(response.ends_with("\r\n0\r\n\r\n"), "{command}: {response}");
    };
    let download_during = |command: &str| {
        reported();
        let gateway = pid(&lab, 2, "gateway").unwrap();
        download(command);
        lab.wait("the gateway to exit", || has_exited(&gateway).then_some(()));
        released();
    };
    download_during(constrain);

    // A gateway that a load balancer checks keeps accepting connections for a while.
    lab.must("swarm update --gateway-constraint none");
    reported();
    wait_readiness(&lab, 2, 80, "ready");
    lab.must(constrain);
    wait_readiness(&lab, 2, 80, "the gateway is stopping");
    lab.must("service update -q --image mesh/whoami:2 web");
    assert!(curl(&lab, 2, URL, &[]).ok().contains("version=2"));
    wait_readiness(&lab, 2, 80, "connection refused");
    released();

    lab.must("swarm update --gateway-constraint none");
    wait_readiness(&lab, 2, 80, "ready");
    download_during("service update -d --label-rm mesh.http --label-rm mesh.https web");
    // The tasks of a removed service get their stop signal at once.
    lab.must(&format!(
        "service update -q --stop-signal SIGTERM --publish-add {HOST}:80/http web"
    ));
    download_during("service rm web");

    // Another route keeps the gateways running.
    for (name, host) in [("other", "other.test"), ("web", HOST)] {
        lab.must(&format!(
            "service create -q --name {name} --constraint node.role==manager -p {host}:80/http mesh/whoami:1"
        ));
    }
    for command in ["service update -d --label-rm mesh.http web", "service rm web"] {
        lab.must(&format!("service update -q --label-add mesh.http={HOST}:80 web"));
        wait_served(&lab, [2], &format!("http://{HOST}/"));
        download(command);
    }
}

#[test]
#[ignore = "waits for a TCP keepalive probe; run `make test-full`"]
fn request_ends_if_its_port_loses_its_last_route() {
    let lab = Lab::up("lastport", 2);
    lab.must(&format!(
        "service create -q --name web --label mesh.http={HOST}:80,other.test:81 mesh/whoami:1"
    ));
    wait_served(&lab, [1, 2], &format!("http://{HOST}/"));
    let streams = [1, 2].map(|node| {
        let mut stream = lab.client(|| TcpStream::connect(on(node, 80))).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(stream, "GET /stream?seconds=600 HTTP/1.1\r\nHost: {HOST}\r\n\r\n").unwrap();
        stream.read_exact(&mut [0]).unwrap();
        stream
    });
    lab.must("service update -d --label-add mesh.http=other.test:81 web");
    for stream in streams {
        let end = std::io::read_to_string(stream).map_err(|error| error.kind());
        assert!(
            matches!(end, Ok(_) | Err(std::io::ErrorKind::ConnectionReset)),
            "{end:?}"
        );
    }
}

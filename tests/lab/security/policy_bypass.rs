//! Tests the ways in which a network policy could fail open, or be turned against outside clients.

use std::net::{Ipv4Addr, UdpSocket};

use mesh_lab::layout::{CLIENT_ADDRESS, Machine};
use socket2::SockRef;

use crate::support::dns_client::addresses;
use crate::support::dns_server::start_changing_resolver;
use crate::support::harness::{Lab, node_name};
use crate::support::metrics::drops;
use crate::support::nodes::on;
use crate::support::policy::{GUARDED, is_served, refuse_task_at_second_address, run_on};
use crate::support::tasks::{inside, lab_with_network, start};
use crate::support::traffic::whoami;

#[test]
fn worker_cannot_lock_out_client_by_claiming_its_address() {
    let lab = lab_with_network("claim");
    lab.must("swarm update --policy deny");
    start(&lab, "web", 1, "-p 8080:80");
    let token = lab.must("swarm join-token -q worker");
    lab.ctl_on(2, &["swarm", "leave"]).ok();
    // The worker has the address only on an unconnected interface, and never answers ARP for it.
    let claim = format!(
        "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore; echo 2 >/proc/sys/net/ipv4/conf/all/arp_announce
        ip link add x0 type veth peer name x1; ip addr add {CLIENT_ADDRESS}/32 dev x0
        ip link set x0 up; ip link set x1 up"
    );
    run_on(&lab, "n2", &claim);
    let address = CLIENT_ADDRESS.to_string();
    lab.ctl_on(
        2,
        &[
            "swarm",
            "join",
            "--token",
            token.trim(),
            "--data-path-addr",
            &address,
            "192.0.2.11:2377",
        ],
    )
    .ok();
    // A task that starts on n1 afterwards shows that n1 has learned the claim.
    start(&lab, "later", 1, "");
    assert!(is_served(lab.client(|| whoami(on(1, 8080)))));
}

#[test]
#[ignore = "slow"]
fn task_is_refused_at_second_address_of_another_node() {
    refuse_task_at_second_address(&lab_with_network("second"));
}

#[test]
fn host_process_cannot_send_into_task_veth() {
    let lab = lab_with_network("veth");
    let db = start(&lab, "db", 1, "--allow-from none");
    let server = inside(&lab, &db, || UdpSocket::bind("0.0.0.0:5000")).unwrap();
    server.set_nonblocking(true).unwrap();
    let before = drops(&lab, 1, "host-to-task");
    lab.inside(Machine::Node(node_name(1)), || {
        let names = nix::ifaddrs::getifaddrs().unwrap().map(|it| it.interface_name);
        for name in names.filter(|name| name.starts_with("mv")) {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.set_broadcast(true).unwrap();
            SockRef::from(&socket).bind_device(Some(name.as_bytes())).unwrap();
            socket.send_to(b"x", (Ipv4Addr::BROADCAST, 5000)).unwrap();
        }
    });
    lab.wait("the datagram to be dropped", || {
        server
            .recv(&mut [0])
            .expect_err("the task should not receive the datagram");
        (drops(&lab, 1, "host-to-task") > before).then_some(())
    });
}

#[test]
fn allowed_name_resolves_through_search_domain_of_node() {
    let lab = lab_with_network("search");
    start_changing_resolver(&lab);
    std::fs::write(
        lab.disk(1).join("resolv.conf"),
        "nameserver 127.0.0.1\nsearch corp.example\n",
    )
    .unwrap();
    let app = start(&lab, "app", 1, "--allow-egress mail.corp.example");
    lab.wait("the full name to resolve", || {
        inside(&lab, &app, || addresses("mail.corp.example").pop())
    });
    assert_eq!(
        inside(&lab, &app, || ["mail", "other"].map(|name| addresses(name).len())),
        [1, 0]
    );
}

#[test]
fn other_node_stays_refused_after_reboot_without_probes() {
    let lab = lab_with_network("unprobed");
    let db = start(&lab, "db", 1, &format!("--restart-delay 0s {GUARDED}"));
    lab.fault(&["crash", "n2"]);
    lab.fault(&["crash", "n1"]);
    lab.fault(&["start", "n1"]);
    let block = "nft 'add table ip test; add chain ip test out { type filter hook output priority 0; }; \
                 add rule ip test out udp dport 7946 drop'";
    run_on(&lab, "n1", block);
    lab.fault(&["start", "n2"]);
    lab.wait_state(2, "active");
    let app = start(&lab, "app", 2, "");
    lab.wait("db to run again", || {
        lab.running("db").into_iter().find(|task| task.id != db.id)
    });
    for port in [on(1, 7070), on(1, 7071)] {
        lab.wait("the client to be served", || lab.client(|| whoami(port)).ok());
        assert!(
            !inside(&lab, &app, || is_served(whoami(port))),
            "a task reached {port}"
        );
        let is_open = lab.inside(Machine::Node(node_name(2)), || is_served(whoami(port)));
        assert!(!is_open, "a process on the host network reached {port}");
    }
}

#[test]
fn restricted_ports_open_only_on_request() {
    let (lab, dir) = (Lab::up("private", 1), tempfile::tempdir().unwrap());
    let deploy = |name: &str, port: u16, labels: &str, flags: &str| {
        let service = format!(
            "image: 'mesh/whoami:1', ports: ['{port}:80', '127.0.0.1:81:81'], deploy: {{labels: {{{labels}}}}}"
        );
        std::fs::write(
            dir.path().join("compose.yaml"),
            format!("services: {{{name}: {{{service}}}}}"),
        )
        .unwrap();
        lab.shell(
            &dir,
            &format!("meshctl stack deploy -d --prune --confirm-blocking {flags} -c compose.yaml s"),
        )
    };
    let is_private = |port: u16| {
        lab.must("service ls")
            .contains(&format!("127.0.0.1:{port}->80/tcp"))
    };
    deploy("db", 8080, "", "").ok();
    lab.must(
        "service update -d --label-add mesh.loopback-ports=81/tcp,8080/tcp --allow-client-add 127.0.0.1 s_db",
    );
    for (name, port) in [("db", 8080), ("db", 9090), ("database", 8080)] {
        let refused = deploy(name, port, "", "");
        let names_both = ["only on 127.0.0.1", "mesh.clients"]
            .iter()
            .all(|it| refused.stderr.contains(it));
        assert!(refused.code == 1 && names_both && is_private(8080), "{refused:?}");
    }
    let docker = format!(
        "docker -H unix://{} service update -d --label-rm mesh.clients",
        lab.socket(1).display()
    );
    let refused = lab.shell(&dir, &format!("{docker} s_db"));
    let label = refused.stderr.split_whitespace().last().unwrap();
    assert!(
        refused.code == 1 && label.starts_with("mesh.confirm-opening="),
        "{refused:?}"
    );
    lab.shell(&dir, &format!("{docker} --label-add {label} s_db"))
        .ok();
    deploy("db", 9090, "", "--confirm-opening").ok();
    assert!(
        lab.must("service ls")
            .contains("*:9090->80/tcp, 127.0.0.1:81->81/tcp")
    );
    deploy("db", 8080, "mesh.loopback-ports: 8080/tcp", "").ok();
    lab.must("stack rollback -d --to 2 s");
    assert!(is_private(9090));
}

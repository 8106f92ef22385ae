//! Tests that what is private under Compose stays private in a cluster.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};

use crate::support::desk::Desk;
use crate::support::harness::{CmdOutput, Lab, RunningTask};
use crate::support::tasks::inside;
use crate::support::traffic::{whoami, whoami_udp};

/// The client's addresses that mesh counts as public, each with that of node n1. They exist only in the lab.
const PUBLIC: [(&str, &str); 2] = [
    ("192.88.99.200/24", "192.88.99.11/24"),
    ("2001:2::200/64", "2001:2::11/64"),
];

fn run(lab: &Lab, machine: &str, command: &str) -> CmdOutput {
    lab.lab(&["exec", machine, "--", "sh", "-ec", command])
}

fn task(lab: &Lab, service: &str) -> RunningTask {
    lab.running(service).remove(0)
}

#[test]
fn stacks_on_a_shared_network_reach_their_own_services() {
    let lab = Lab::up("ownstack", 2);
    let desk = Desk::new(&lab);
    let stacks = ["blog", "shop", "wiki"];
    let file = "
x-all: &all {image: 'mesh/whoami:1', networks: [default, edge], deploy: {update_config: {monitor: 1s}}}
services: {app: *all, db: *all, redis: {<<: *all, networks: [edge]}}
networks: {edge: {external: true, name: $EDGE}}";
    fs::write(desk.dir.path().join("compose.yaml"), file).unwrap();
    for edge in ["a", "proxy", "z"] {
        lab.must(&format!("network create -d overlay {edge}"));
        for stack in stacks {
            desk.on(
                1,
                &format!("EDGE={edge} meshctl stack deploy -q -c compose.yaml {stack}"),
            )
            .ok();
        }
        lab.wait_converged();
        for (stack, name) in stacks.into_iter().flat_map(|it| [(it, "db"), (it, "redis")]) {
            let own = task(&lab, &format!("{stack}_{name}")).id;
            for _ in 0..6 {
                let reply = lab.must(&format!("exec {stack}_app.1 whoami get http://{name}/"));
                assert!(reply.contains(&own), "{name} of {stack} in {edge}: {reply}");
            }
        }
    }
    let detached =
        "services: {app: {image: 'mesh/whoami:1', networks: [edge]}, redis: {image: 'mesh/whoami:1'}}
networks: {edge: {external: true, name: z}}";
    fs::write(desk.dir.path().join("detached.yaml"), detached).unwrap();
    let deployed = desk.on(1, "meshctl stack deploy -q -c detached.yaml zoo");
    assert!(deployed.stderr.contains("wiki_redis, zoo_redis"), "{deployed:?}");
    desk.on(1, "meshctl stack rm --detach=false zoo").ok();

    let created = lab.ctl(&[
        "service",
        "create",
        "-q",
        "--name",
        "proxy",
        "--network",
        "z",
        "mesh/whoami:1",
    ]);
    for output in [
        created,
        lab.ctl(&["status"]),
        lab.ctl(&["explain", "proxy", "db:80"]),
    ] {
        let text = output.stdout + &output.stderr;
        assert!(text.contains("the name db is ambiguous for proxy"), "{text}");
    }
}

#[test]
fn database_ports_accept_only_private_clients() {
    let lab = Lab::up("dbports", 2);
    for (machine, address) in PUBLIC
        .into_iter()
        .flat_map(|(client, node)| [("client", client), ("n1", node)])
    {
        let flag = if address.contains(':') { "nodad" } else { "" };
        run(
            &lab,
            machine,
            &format!("ip address add {address} dev eth0 {flag}"),
        )
        .ok();
    }
    let desk = Desk::new(&lab);
    let file = "
services:
  db: {image: 'mesh/whoami:1', ports: ['5432:80', '8080:80'], deploy: {placement: {constraints: [node.hostname==n2]}}}
  cache: {image: 'mesh/whoami:1', ports: ['6379:80'], deploy: {placement: {constraints: [node.hostname==n1]}}}";
    fs::write(desk.dir.path().join("compose.yaml"), file).unwrap();
    let deployed = desk.on(1, "meshctl stack deploy -q -c compose.yaml shop");
    assert!(
        deployed
            .stderr
            .contains("can reach the database at 5432/tcp of shop_db"),
        "{deployed:?}"
    );
    lab.wait_converged();

    let is_served = |host: &str, port: u16| {
        run(
            &lab,
            "client",
            &format!("curl -fsS -m 3 --noproxy '*' 'http://{host}:{port}'"),
        )
        .code
            == 0
    };
    let public = ["192.88.99.11", "[2001:2::11]"];
    for host in public {
        lab.wait("the public address to be served", || {
            is_served(host, 8080).then_some(())
        });
        assert_eq!(
            [5432, 6379].map(|port| is_served(host, port)),
            [false; 2],
            "{host}"
        );
    }
    for host in ["192.0.2.11", "[2001:db8::11]"] {
        assert_eq!(
            [5432, 6379].map(|port| is_served(host, port)),
            [true; 2],
            "{host}"
        );
    }
    let explained = lab.ctl(&["explain", "192.88.99.200", "shop_db:5432"]);
    assert!(
        explained.stdout.contains("the rule for database ports"),
        "{explained:?}"
    );

    lab.must("service update -q --label-add mesh.clients=192.88.99.200,2001:2::/64 shop_db");
    lab.wait_converged();
    assert_eq!(public.map(|host| is_served(host, 5432)), [true; 2]);
}

#[test]
fn eth0_is_the_own_network_and_published_ports_reply() {
    let lab = Lab::up("owneth", 2);
    lab.must("network create -d overlay --internal --subnet 10.8.0.0/24 back");
    lab.must("network create -d overlay --subnet 10.9.0.0/24 front");
    lab.must(
        "service create -q --name web --constraint node.hostname==n2 --network back --network front -p 8080:80 \
         -p 8080:80/udp mesh/whoami:1",
    );
    lab.wait_converged();
    let ip = |arguments: &str| {
        let output = inside(&lab, &task(&lab, "web"), || {
            std::process::Command::new("ip")
                .args(arguments.split(' '))
                .output()
                .unwrap()
        });
        String::from_utf8(output.stdout).unwrap()
    };
    for (arguments, expected) in [
        ("-4 address show eth0", "inet 10.9.0."),
        ("-4 address show eth1", "inet 10.8.0."),
        ("-4 address show ingress0", "inet 10.248.0."),
        ("route get 192.0.2.200", "dev eth0 src 10.9.0."),
    ] {
        assert!(
            ip(arguments).contains(expected),
            "ip {arguments}: {}",
            ip(arguments)
        );
    }
    for node in [11, 12] {
        let port = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, node), 8080);
        for reply in lab.client(|| [whoami(port), whoami_udp(port)]) {
            assert!(reply.unwrap()["client"].starts_with("192.0.2.200:"));
        }
        let reply = run(
            &lab,
            "client",
            &format!("curl -sS -m 20 --noproxy '*' 'http://[2001:db8::{node}]:8080'"),
        );
        assert!(reply.ok().contains("client=[2001:db8::200]:"));
    }
}

//! Tests that tasks on every node reach a service by name and through its VIP.

use std::net::{Ipv4Addr, SocketAddrV4};

use crate::support::dns_client::{addresses, query_at};
use crate::support::harness::Lab;
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::traffic::{responders, whoami, whoami_udp};

#[test]
fn vip_reaches_all_replicas_over_tcp_and_udp() {
    let lab = Lab::up("vip", 3);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--network",
        "app",
        "--replicas",
        "6",
        "mesh/whoami:1",
    ])
    .ok();
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "probe",
        "--network",
        "app",
        "--mode",
        "global",
        "mesh/whoami:1",
    ])
    .ok();
    let all = task_ids(&lab, "web");
    for probe in lab.running("probe") {
        lab.inside_task(probe.node, &probe.id, || {
            let vips = addresses("web");
            assert_eq!(vips.len(), 1, "expected one VIP: {vips:?}");
            let to = SocketAddrV4::new(vips[0], 80);
            assert_eq!(responders(200, || whoami(to)), all, "TCP from n{}", probe.node);
            assert_eq!(
                responders(200, || whoami_udp(to)),
                all,
                "UDP from n{}",
                probe.node
            );
            assert_eq!(addresses("tasks.web").len(), 6);
            assert_eq!(addresses("web.app"), vips);
        });
    }
}

/// Each node starts at a random backend of each VIP. The nodes agree on all five VIPs once in 60 million runs.
#[test]
fn first_connections_of_nodes_reach_different_tasks() {
    let lab = Lab::up("firstcon", 3);
    let networks = ["neta", "netb", "netc", "netd", "nete"];
    for network in networks {
        lab.must(&format!("network create -d overlay {network}"));
    }
    let attached = networks.join(" --network ");
    lab.must(&format!(
        "service create -q --name web --replicas 6 --network {attached} mesh/whoami:1"
    ));
    lab.wait_converged();
    let tasks = lab.running("web");
    let reached = networks.map(|network| {
        let call = || whoami(SocketAddrV4::new(addresses(&format!("web.{network}"))[0], 80)).unwrap();
        [1, 2, 3].map(|node| {
            let caller = tasks.iter().find(|task| task.node == node).unwrap();
            lab.inside_task(node, &caller.id, call)["task"].clone()
        })
    });
    assert!(
        reached.iter().any(|ids| ids.iter().any(|id| *id != ids[0])),
        "{reached:?}"
    );
}

#[test]
fn task_reaches_itself_through_own_vip() {
    let lab = Lab::up("hairpin", 1);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--network",
        "app",
        "mesh/whoami:1",
    ])
    .ok();
    let web = lab.running("web").remove(0);
    lab.inside_task(web.node, &web.id, || {
        let to = SocketAddrV4::new(addresses("web")[0], 80);
        assert_eq!(responders(20, || whoami(to)), [web.id.clone()].into());
        assert_eq!(responders(20, || whoami_udp(to)), [web.id.clone()].into());
        assert!(addresses("nothing.of.this.name").is_empty());
        assert_ne!(addresses("web"), vec![Ipv4Addr::UNSPECIFIED]);
    });
}

#[test]
fn publishing_first_port_keeps_the_task_and_its_dns() {
    let lab = Lab::up("latepub", 2);
    lab.must("network create -d overlay app");
    for (name, options, port) in [("web", "--network app", 8080), ("alone", "", 8081)] {
        lab.must(&format!(
            "service create -q --name {name} {options} mesh/whoami:1"
        ));
        let task = lab.running(name).remove(0);
        // A task without a network cannot resolve `web`, but it must still get a reply.
        let resolve = || lab.inside_task(task.node, &task.id, || addresses("web"));
        let vips = resolve();
        assert_eq!(vips.len(), usize::from(name == "web"));
        lab.must(&format!("service update -q --publish-add {port}:80 {name}"));
        for node in 1..=2 {
            let reply = lab.client(|| whoami(on(node, port))).unwrap();
            assert_eq!(reply["task"], task.id, "{name} through n{node}");
        }
        assert_eq!(task_ids(&lab, name), [task.id.clone()].into());
        assert_eq!(resolve(), vips, "{name}");
        let docker_resolver = (Ipv4Addr::new(127, 0, 0, 11), 53);
        let (_, answers) = lab.inside_task(task.node, &task.id, || query_at(docker_resolver, "web", 1));
        assert_eq!(answers.len(), vips.len(), "{name}");
        for vip in vips {
            lab.inside_task(task.node, &task.id, || whoami(SocketAddrV4::new(vip, 80)))
                .unwrap();
        }
    }
}

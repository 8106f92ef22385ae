//! Tests that overlay networks with the same subnet are isolated, and that packets with spoofed source addresses are
//! dropped.

use std::net::{Ipv4Addr, SocketAddrV4};

use crate::support::dns_client::addresses;
use crate::support::harness::Lab;
use crate::support::metrics::drops;
use crate::support::tasks::address;
use crate::support::traffic::{responders, whoami};

#[test]
fn networks_with_same_subnet_are_isolated() {
    let lab = Lab::up("isolate", 3);
    for color in ["red", "blue"] {
        lab.ctl(&[
            "network",
            "create",
            "-d",
            "overlay",
            "--subnet",
            "10.77.0.0/24",
            color,
        ])
        .ok();
        let name = format!("{color}-web");
        lab.ctl(&[
            "service",
            "create",
            "--name",
            &name,
            "--network",
            color,
            "--mode",
            "global",
            "mesh/whoami:1",
        ])
        .ok();
    }
    let (red, blue) = (lab.running("red-web"), lab.running("blue-web"));
    assert_eq!((red.len(), blue.len()), (3, 3));
    for (own, other, names) in [
        (&red, &blue, ["red-web", "blue-web"]),
        (&blue, &red, ["blue-web", "red-web"]),
    ] {
        let ids: Vec<&String> = own.iter().map(|task| &task.id).collect();
        for task in own {
            lab.inside_task(task.node, &task.id, || {
                assert_eq!(addresses(names[0]).len(), 1);
                assert_eq!(addresses(&format!("tasks.{}", names[0])).len(), 3);
                assert!(
                    addresses(names[1]).is_empty(),
                    "{} can resolve {}",
                    names[0],
                    names[1]
                );
                assert!(addresses(&format!("tasks.{}", names[1])).is_empty());
                let vip = SocketAddrV4::new(addresses(names[0])[0], 80);
                assert_eq!(
                    responders(30, || whoami(vip)).len(),
                    3,
                    "the VIP should reach all three tasks"
                );
                for peer in own {
                    assert_eq!(
                        whoami(SocketAddrV4::new(address(peer), 80)).unwrap()["task"],
                        peer.id
                    );
                }
                for foreign in other {
                    // Connect to the IP address of a task in the other network. That task must not respond. Both
                    // networks use the same subnet, so a task in the client's own network may have the same address and
                    // respond instead.
                    if let Ok(answer) = whoami(SocketAddrV4::new(address(foreign), 80)) {
                        assert!(ids.contains(&&answer["task"]), "reached a task of {}", names[1]);
                    }
                }
            });
        }
    }
}

#[test]
fn spoofed_source_is_dropped_and_counted() {
    let lab = Lab::up("forged", 2);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--network",
        "app",
        "--mode",
        "global",
        "mesh/whoami:1",
    ])
    .ok();
    let tasks = lab.running("web");
    let (here, there) = (&tasks[0], &tasks[1]);
    let to = SocketAddrV4::new(address(there), 80);
    let forged = Ipv4Addr::from(u32::from(address(here)) ^ 0x40);
    let before = drops(&lab, here.node, "spoofed-address");
    lab.inside_task(here.node, &here.id, || {
        assert!(
            whoami(to).is_ok(),
            "traffic from the task's real address should pass"
        );
        let prefix = format!("{forged}/32");
        let added = std::process::Command::new("ip")
            .args(["addr", "add", &prefix, "dev", "eth0"])
            .status()
            .unwrap();
        assert!(added.success());
        let socket = std::net::UdpSocket::bind((forged, 0)).unwrap();
        socket
            .set_read_timeout(Some(std::time::Duration::from_millis(300)))
            .unwrap();
        for _ in 0..5 {
            socket.send_to(b"hello", to).unwrap();
        }
        assert!(socket.recv(&mut [0; 64]).is_err(), "a spoofed packet got a reply");
        assert!(
            whoami(to).is_ok(),
            "traffic from the task's real address should still pass"
        );
    });
    assert!(
        drops(&lab, here.node, "spoofed-address") >= before + 5,
        "{}",
        lab.api(here.node, "/mesh/v1/counters")
    );
}

//! Tests that updates, canaries and failures behind the gateway lose no requests.

use std::io::{Read, Write};
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::canary::{analysis, wait_ended};
use crate::support::gateway::{Authority, Client, HOST, URL, create_web, deploy, under_load, wait_served};
use crate::support::harness::{Lab, bin, count};
use crate::support::nodes::on;
use crate::support::processes::{has_exited, pid};
use crate::support::shop::Shop;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{assert_no_failures, paced};

/// Places orders through every node during `work`, and asserts that each is stored once. Returns the reconnections.
fn while_ordering(shop: &Shop, authority: &Authority, work: impl FnOnce()) -> usize {
    let rows = || shop.query_database("SELECT count(*) FROM orders");
    let before = rows();
    let (done, reconnections) = under_load(&shop.lab, authority, &[1, 2, 3, 1, 2, 3], "POST /orders", work);
    assert_eq!(rows() - before, done as u64);
    reconnections
}

#[test]
#[ignore = "takes minutes"]
fn updates_and_power_loss_fail_no_request() {
    let (shop, authority) = deploy(Lab::up("gwupdate", 3));
    let lab = &shop.lab;
    let update = || {
        for release in ["2", "3", "1"].iter().cycle().take(count(3, 12)) {
            shop.run(&format!(
                "meshctl service update -q --image shop/app:{release} shop_web"
            ));
        }
    };
    under_load(lab, &authority, &[1], "GET /", || {
        assert_eq!(while_ordering(&shop, &authority, update), 0);
    });

    lab.must("service scale shop_web=4");
    lab.wait_converged();
    let on_third = || {
        lab.running("shop_web")
            .iter()
            .filter(|task| task.node == 3)
            .count()
    };
    assert!((1..4).contains(&on_third()));
    under_load(lab, &authority, &[1, 2, 1, 2], "GET /", || {
        lab.fault(&["crash", "n3"]);
        lab.wait_node_status(3, "down");
    });
}

/// Requests the totals on an open WebSocket.
fn ping(socket: &mut Client) {
    let (stream, mut header) = (socket.stream.as_mut().unwrap(), [0; 2]);
    stream.get_mut().write_all(b"\x81\x83\0\0\0\0get").unwrap();
    stream.read_exact(&mut header).unwrap();
    stream.read_exact(&mut vec![0; header[1].into()]).unwrap();
    assert_eq!(header[0], 0x81);
}

#[test]
#[ignore = "takes minutes"]
fn changes_keep_connections_and_upgrade_fails_no_request() {
    let installed = tempfile::tempdir().unwrap();
    let meshd = installed.path().join("meshd");
    std::os::unix::fs::symlink(bin().join("meshd"), &meshd).unwrap();
    let (shop, authority) = deploy(Lab::with_env(
        "gwchange",
        &["--nodes=3"],
        &[("MESH_MESHD", meshd.to_str().unwrap())],
    ));
    let (lab, mut socket) = (&shop.lab, authority.client(on(3, 443), HOST));
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    assert!(
        lab.client(|| socket.exchange("GET /live", upgrade))
            .unwrap()
            .0
            .starts_with("http/1.1 101")
    );
    let restart = |fault, node| {
        lab.fault(&[fault, &format!("n{node}")]);
        lab.fault(&["start", &format!("n{node}")]);
        lab.wait_state(node, "active");
        lab.wait_converged();
    };
    let change = || {
        lab.must("service create -q --name other --label mesh.https=other.test:80 mesh/whoami:1");
        for turn in 0..count(3, 12) {
            lab.must(&format!(
                "service update -d --label-add mesh.https={HOST}/other{turn}:80 other"
            ));
            wait_served(lab, 1..=3, &format!("{URL}other{turn}"));
        }
        lab.must("service rm other");
        let second = authority.create_secret(lab, "second", HOST);
        lab.must("service update -d --label-add mesh.route.certificate=second shop_web");
        for node in 1..=3 {
            lab.wait("the new certificate", || {
                let mut client = authority.client(on(node, 443), HOST);
                lab.client(|| client.send("GET /", "")).unwrap();
                (client.stream?.get_ref().conn.peer_certificates()?[0] == second).then_some(())
            });
            restart("kill", node);
        }
    };
    assert_eq!(while_ordering(&shop, &authority, change), 0);
    ping(&mut socket);

    lab.shell(installed.path(), "cp meshd copy && ln -sf copy meshd")
        .ok();
    let old = [1, 2, 3].map(|node| pid(lab, node, "gateway").unwrap());
    while_ordering(&shop, &authority, || {
        for (node, old) in (1..).zip(old) {
            restart("term", node);
            lab.wait("a new gateway", || {
                pid(lab, node, "gateway").filter(|new| *new != old)
            });
        }
        // Other helpers are killed after 3 seconds.
        let replaced = Instant::now();
        while replaced.elapsed() < Duration::from_secs(5) {
            ping(&mut socket);
            thread::sleep(Duration::from_millis(200));
        }
        let limit = Duration::from_secs(35);
        lab.wait_up_to(limit, "the old gateways to exit", || {
            old.iter().all(has_exited).then_some(())
        });
    });
}

#[test]
#[ignore = "takes a minute"]
fn canary_is_judged_with_one_keep_alive_client() {
    let lab = Lab::up("gwcanary", 2);
    let authority = create_web(&lab, "--replicas 3 --update-canary 10% --rollback-monitor 1s");
    let mut client = authority.client(on(2, 443), HOST);
    let is_new = |client: &mut Client| client.send("GET /", "").unwrap().contains("version=2");
    lab.must("service update -d --image mesh/whoami:2 web");
    lab.wait("the canary to respond", || {
        lab.client(|| is_new(&mut client)).then_some(())
    });
    let share = lab.client(|| (0..4000).filter(|_| is_new(&mut client)).count());
    println!("the canary got {share} of 4000 requests");
    assert!((320..=480).contains(&share));
    lab.must("service rollback -d web");
    wait_ended(&lab);

    let mut release = |variable: &str, state: &str| {
        let stop = AtomicBool::new(false);
        let send = |_| {
            client
                .send("GET /", "")
                .map(|_| Duration::ZERO)
                .map_err(|error| error.to_string())
        };
        thread::scope(|scope| {
            let guard = StopOnDrop(&stop);
            let load = scope.spawn(|| lab.client(|| paced(200, &stop, send)));
            lab.must(&format!(
                "service update -d --update-canary-auto --env-add {variable} web"
            ));
            assert_eq!(wait_ended(&lab)["State"], state);
            println!("{}", analysis(&lab));
            drop(guard);
            load.join().unwrap()
        })
    };
    for turn in 0..count(1, 3) {
        let failed = release("WHOAMI_FAIL_PERCENT=20", "rollback_completed").failed;
        assert!(
            failed.len() <= 25 && failed.iter().all(|it| it.contains("http/1.1 500")),
            "{failed:?}"
        );
        assert_no_failures(&[release(&format!("RELEASE={turn}"), "completed")]);
        assert!(analysis(&lab).starts_with("passed"));
    }
    assert_eq!(client.connections, 1);
}

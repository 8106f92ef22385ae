//! Tests the request proxy with keep-alive HTTP, and with the example stack during updates and failures.

use std::collections::BTreeSet;
use std::net::{SocketAddrV4, TcpStream};
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};

use crate::support::dns_client::vip;
use crate::support::harness::{Lab, RunningTask, count};
use crate::support::keep_alive::{live, whoami_on};
use crate::support::orders::Orders;
use crate::support::processes::{PROXY, has_exited, pid};
use crate::support::tasks::{address, inside, kill_task, lab_with_network, start, task_ids};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::responders;

/// Starts a caller on n2, and the service `web` with a task on each of two nodes. Returns the address of `web` last.
fn caller_and_web(name: &str) -> (Lab, RunningTask, SocketAddrV4) {
    let lab = lab_with_network(name);
    let caller = start(&lab, "caller", 2, "");
    lab.must("service create -q --name web --network net --mode global mesh/whoami:1");
    lab.wait_converged();
    let web = SocketAddrV4::new(inside(&lab, &caller, || vip("web")), 80);
    (lab, caller, web)
}

/// Returns the tasks that respond on `stream`.
#[track_caller]
fn reached(stream: &mut TcpStream) -> BTreeSet<String> {
    responders(100, || whoami_on(stream))
}

fn reports_bypass(lab: &Lab) -> bool {
    lab.ctl(&["doctor"])
        .stdout
        .contains("has connections to web that are not balanced by request")
}

#[test]
fn label_spreads_requests_of_one_connection() {
    let (lab, caller, web) = caller_and_web("requests");
    let connect = || inside(&lab, &caller, || TcpStream::connect(web)).unwrap();
    let (tasks, mut older) = (task_ids(&lab, "web"), connect());
    let pinned = reached(&mut older);
    assert_eq!((pinned.len(), pid(&lab, 2, PROXY)), (1, None));

    lab.must("service update -q --protocol 80/http web");
    lab.wait_converged();
    let (mut newer, proxy) = (connect(), pid(&lab, 2, PROXY).unwrap());
    let assert_spreads = |stream: &mut TcpStream| {
        let mut seen = BTreeSet::new();
        lab.wait("both tasks to respond", || {
            let reply = whoami_on(stream).unwrap();
            assert_eq!(
                *reply["client"].parse::<SocketAddrV4>().unwrap().ip(),
                address(&caller)
            );
            seen.insert(reply["task"].clone());
            (seen == tasks).then_some(())
        });
    };
    assert_spreads(&mut newer);
    assert_eq!(reached(&mut older), pinned);
    assert!(reports_bypass(&lab));

    let stop = AtomicBool::new(false);
    let load = thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let load = scope.spawn(|| inside(&lab, &caller, || live(web, Duration::from_millis(10), &stop)));
        lab.fault(&["kill", "n2"]);
        assert_spreads(&mut connect());
        lab.fault(&["start", "n2"]);
        lab.wait_state(2, "active");
        lab.wait_converged();
        assert_spreads(&mut newer);
        assert_eq!(pid(&lab, 2, PROXY), Some(proxy));
        drop(newer);

        lab.must("service update -q --protocol off web");
        lab.wait_converged();
        assert_eq!(reached(&mut connect()).len(), 1);
        lab.wait("the proxy to exit", || has_exited(&proxy).then_some(()));
        drop(guard);
        load.join().unwrap()
    });
    assert!(
        load.answers > 0 && load.unanswered == 0 && load.failed.is_empty(),
        "{load:?}"
    );
    assert_eq!((reached(&mut older), task_ids(&lab, "web")), (pinned, tasks));
}

#[test]
#[ignore = "slow"]
fn kernel_balances_while_proxy_is_dead_and_doctor_reports_it() {
    let (lab, caller, web) = caller_and_web("fallback");
    lab.must("service update -q --protocol 80/http web");
    let connect = || inside(&lab, &caller, || TcpStream::connect(web)).unwrap();
    let serving = || {
        lab.wait("a proxy to serve", || {
            (reached(&mut connect()).len() == 2).then_some(())
        });
        pid(&lab, 2, PROXY).unwrap()
    };
    let end = |proxy, signal| {
        kill(proxy, signal).unwrap();
        // The listener stays open until the last thread has exited.
        let threads = || std::fs::read_dir(format!("/proc/{proxy}/task")).map_or(0, Iterator::count);
        lab.wait("the proxy to end", || {
            (has_exited(&proxy) && threads() <= 1).then_some(())
        });
    };
    let first = serving();
    lab.must("doctor");
    end(first, Signal::SIGSTOP);
    lab.wait("doctor to report the hang", || {
        lab.ctl(&["doctor"])
            .stdout
            .contains("request proxy")
            .then_some(())
    });

    // Nothing replaces the proxy while meshd is paused.
    let second = serving();
    lab.fault(&["stop", "n2"]);
    end(second, Signal::SIGKILL);
    let mut bypassing = connect();
    assert_eq!(reached(&mut bypassing).len(), 1);
    assert_eq!(responders(30, || whoami_on(&mut connect())).len(), 2);
    lab.fault(&["start", "n2"]);
    serving();
    let mut proxied = connect();
    assert_eq!(reached(&mut proxied).len(), 2);
    lab.wait("doctor to name the caller", || reports_bypass(&lab).then_some(()));
    drop(bypassing);
    lab.wait("the advice to end with the connection", || {
        (!reports_bypass(&lab)).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn proxy_that_cannot_start_stalls_no_update() {
    let (lab, caller, web) = caller_and_web("noproxy");
    let spread = || reached(&mut inside(&lab, &caller, || TcpStream::connect(web)).unwrap()).len();
    let metrics = format!(
        "curl -s --unix-socket {} http://n2/metrics",
        lab.socket(2).display()
    );
    let has = |sample: &str| {
        lab.shell("/", &metrics)
            .ok()
            .contains(&format!("mesh_request_proxy_{sample}"))
    };
    for (failures, obstacle) in [(1, "request-proxy.sock.lock"), (2, "netns/mesh-proxy")] {
        lab.shell("/", &format!("meshctl lab exec n2 -- mkdir /run/mesh/{obstacle}"))
            .ok();
        lab.must("service update -q --protocol 80/http --force web");
        lab.wait_converged();
        assert!(has("up 0") && spread() == 1 && lab.ctl(&["doctor"]).stdout.contains(obstacle));

        lab.shell("/", &format!("meshctl lab exec n2 -- rmdir /run/mesh/{obstacle}"))
            .ok();
        lab.wait("a proxy to serve", || {
            (has("up 1") && spread() == 2).then_some(())
        });
        assert!(has(&format!("failures_total {failures}")));
        assert!(
            lab.ctl(&["doctor"])
                .stdout
                .contains("the request proxy was replaced")
        );
        lab.must("service update -q --protocol off web");
        let has_namespace = || {
            lab.shell("/", "meshctl lab exec n2 -- ls /run/mesh/netns")
                .ok()
                .contains("mesh-proxy")
        };
        lab.wait("the proxy to stop", || {
            (!has("up") && !has_namespace()).then_some(())
        });
    }
}

#[test]
#[ignore = "takes minutes"]
fn updates_fail_no_order_and_kills_repeat_none() {
    let orders = Orders::deploy(Lab::up("rqupdate", 3));
    let lab = &orders.shop.lab;
    orders.during(|| {
        for release in ["2", "3", "1"].iter().cycle().take(count(3, 12)) {
            orders.shop.run(&format!(
                "echo shop_orders shop_app | xargs -n1 -P2 meshctl service update -q --image shop/app:{release}"
            ));
        }
    });
    assert_eq!(orders.take_failures(), [""; 0]);
    orders.during(|| {
        for service in ["shop_orders", "shop_app"].repeat(count(1, 3)) {
            kill_task(lab, service);
            orders.wait_recovered();
        }
        for signal in [Signal::SIGKILL, Signal::SIGSTOP] {
            for proxy in (1..=3).filter_map(|node| pid(lab, node, PROXY)) {
                kill(proxy, signal).unwrap();
            }
            orders.wait_recovered();
        }
        lab.fault(&["crash", "n3"]);
        lab.wait_node_status(3, "down");
        lab.fault(&["start", "n3"]);
        orders.wait_recovered();
    });
    assert!(
        orders.assert_stored_once(&orders.confirmed()) > 0,
        "no kill interrupted an order that a retry would have duplicated"
    );
}

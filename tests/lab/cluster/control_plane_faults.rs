//! Tests that a fault of the control plane, and its repair, never stop a healthy application.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::harness::{Lab, RunningTask, count, meshctl_stdin};
use crate::support::nodes::on;
use crate::support::shop::{SERVERS, Shop};
use crate::support::traffic::{assert_no_failures, whoami};

/// Length of a load that shows whether the shop has recovered.
const TRIAL_LOAD: Duration = Duration::from_secs(3);

/// Time for which three managers are cut off.
const ISOLATION: Duration = Duration::from_secs(40);

/// Time for which a rebooted node without a manager must not restart its task.
const NO_RESTART_PERIOD: Duration = Duration::from_secs(5);

/// Time for which a task that has used all its attempts must not be replaced.
const NO_REPLACEMENT_PERIOD: Duration = Duration::from_secs(3);

fn kill_task(task: &RunningTask) {
    kill(Pid::from_raw(i32::try_from(task.pid).unwrap()), Signal::SIGKILL).unwrap();
}

/// Returns the ID and the process of each of the shop's servers.
fn servers(lab: &Lab) -> BTreeSet<(String, i64)> {
    let tasks = SERVERS
        .iter()
        .flat_map(|(name, _)| lab.running(&format!("shop_{name}")));
    tasks.map(|task| (task.id, task.pid)).collect()
}

/// Asserts that `outage` and the minute after it fail no request, and leave every server as it was.
fn assert_unnoticed(shop: &Shop, name: &str, outage: impl FnOnce()) {
    let (before, stored) = (
        servers(&shop.lab),
        shop.query_database("SELECT count(*) FROM orders"),
    );
    let loads = shop.under_load(|| {
        outage();
        let aftermath = Duration::from_secs(count(20, 60) as u64);
        thread::sleep(aftermath);
    });
    let done = assert_no_failures(&loads);
    println!(
        "{name}: {done} requests, {} of them late",
        loads.iter().map(|load| load.late).sum::<usize>()
    );
    assert_eq!(servers(&shop.lab), before, "{name}");
    assert_eq!(
        shop.query_database("SELECT count(*) FROM orders") - stored,
        done as u64,
        "{name}"
    );
}

#[test]
#[ignore = "slow"]
fn outages_of_only_manager_fail_no_request() {
    let shop = Shop::on_workers(Lab::up("blip", 3), 1);
    let outages = [
        ("isolate", 15),
        ("freeze", 15),
        ("kill", 15),
        ("crash", 15),
        ("isolate", 200),
    ];
    for (fault, seconds) in outages {
        assert_unnoticed(&shop, &format!("{fault} for {seconds} s"), || {
            shop.lab.fault(&[fault, "n1"]);
            let outage = Duration::from_secs(seconds);
            thread::sleep(outage);
            shop.lab.fault(if fault == "isolate" {
                &["heal"]
            } else {
                &["start", "n1"]
            });
        });
    }
}

#[test]
#[ignore = "slow"]
fn restore_adopts_tasks_and_fails_no_request() {
    let (shop, dir) = (
        Shop::on_workers(Lab::up("adopt", 3), 1),
        tempfile::tempdir().unwrap(),
    );
    let (lab, file) = (&shop.lab, dir.path().join("backup").display().to_string());
    meshctl_stdin(&lab.socket(1), &["swarm", "backup", &file], "correct horse").ok();
    lab.must("node update --availability pause n1");
    // Each thread of `orders` has its own connection to the database, and fails one request after that has been killed.
    for (service, victims) in [
        ("shop_db", 1),
        ("shop_orders", 3),
        ("shop_app", 1),
        ("shop_proxy", 1),
    ] {
        let tasks = lab.running(service);
        tasks[..victims].iter().for_each(kill_task);
        lab.wait("tasks that the backup does not know", || {
            let now = lab.running(service);
            let is_new = |task: &RunningTask| tasks[..victims].iter().all(|old| old.id != task.id);
            (now.len() == tasks.len() && now.iter().all(is_new)).then_some(())
        });
    }
    // The application's pools still have connections to the killed tasks.
    lab.wait("the shop to recover", || {
        shop.under_load(|| thread::sleep(TRIAL_LOAD))
            .iter()
            .all(|it| it.failed.is_empty())
            .then_some(())
    });
    assert_unnoticed(&shop, "restore", || {
        for fault in ["crash", "wipe", "start"] {
            lab.fault(&[fault, "n1"]);
        }
        meshctl_stdin(
            &lab.socket(1),
            &["swarm", "restore", "--replace-node", "n1", &file],
            "correct horse",
        )
        .ok();
    });
}

#[test]
#[ignore = "slow"]
fn isolation_of_three_managers_fails_no_request() {
    let shop = Shop::on_workers(Lab::with_managers("three", 5, 3), 3);
    for (name, cut) in [
        ("from everything", &["isolate"][..]),
        ("from the workers", &["partition"]),
    ] {
        assert_unnoticed(&shop, name, || {
            for manager in ["n1", "n2", "n3"] {
                let others = (cut == ["partition"]).then_some("n4,n5");
                shop.lab.fault(&[cut, &[manager], others.as_slice()].concat());
            }
            thread::sleep(ISOLATION);
            shop.lab.fault(&["heal"]);
        });
    }
}

#[test]
#[ignore = "slow"]
fn node_without_manager_restarts_task_until_attempts_are_used() {
    let lab = Lab::up("alone", 2);
    meshctl_stdin(
        &lab.socket(1),
        &["secret", "create", "key", "-"],
        "hippocrepiform",
    )
    .ok();
    let create = "service create -q --constraint node.hostname==n2 --restart-delay 1s";
    lab.must(&format!(
        "{create} --name web --secret key --restart-max-attempts 3 -p 8080:80 mesh/whoami:1"
    ));
    lab.must(&format!(
        "{create} --name once --restart-condition none -p 8081:80 mesh/whoami:1"
    ));
    let (web, once) = (lab.running("web").remove(0), lab.running("once").remove(0));
    let pid = || lab.read(2, &format!("/containers/web.1.{}/json", web.id))?["State"]["Pid"].as_i64();
    lab.fault(&["crash", "n1"]);
    kill_task(&once);
    let mut last = web.pid;
    for _ in 0..2 {
        kill(Pid::from_raw(i32::try_from(last).unwrap()), Signal::SIGKILL).unwrap();
        last = lab.wait("a new process", || pid().filter(|pid| ![0, last].contains(pid)));
        assert_eq!(
            lab.wait("a response", || lab.client(|| whoami(on(2, 8080))).ok())["task"],
            web.id
        );
    }
    assert_eq!(
        std::fs::read_to_string(format!("/proc/{last}/root/run/secrets/key")).unwrap(),
        "hippocrepiform"
    );
    assert!(lab.client(|| whoami(on(2, 8081))).is_err());

    lab.fault(&["start", "n1"]);
    let shows = |service: &str, text: &str| {
        let listed = || lab.ctl(&["service", "ps", "--no-trunc", service]).stdout;
        lab.wait(text, || listed().contains(text).then_some(()));
    };
    shows("web", "no manager was reachable (restarts: 2)");
    shows("once", "non-zero exit (137)");
    lab.wait_converged();
    assert_eq!(lab.client(|| whoami(on(1, 8080))).unwrap()["task"], web.id);

    // The leader has one attempt left. A power cut does not use it, and the task waits for the manager.
    for fault in [["crash", "n1"], ["crash", "n2"], ["start", "n2"]] {
        lab.fault(&fault);
    }
    thread::sleep(NO_RESTART_PERIOD);
    assert_eq!(pid(), None);
    lab.fault(&["start", "n1"]);
    shows("web", "lost power");
    let second = lab.wait("the replacement", || lab.running("web").pop());
    kill_task(&second);
    let third = lab.wait("the last attempt", || {
        lab.running("web").pop().filter(|it| it.id != second.id)
    });
    kill_task(&third);
    lab.wait("the end of the last attempt", || {
        lab.running("web").is_empty().then_some(())
    });
    shows("web", "non-zero exit (137)");
    thread::sleep(NO_REPLACEMENT_PERIOD);
    assert_eq!(lab.must("service ps -q web").lines().count(), 3);
}

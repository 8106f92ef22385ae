//! Runs the example stack for `SOAK_MINUTES` (60) with encryption, the gateway, the request proxy, backups, a standby
//! and IPv6.
//!
//! Each round has a planned change, which must fail no order, and a fault, from which the stack must recover. A restart
//! would hide leaks, so no fault ends a process of mesh on n1, and only n3 loses power. The disk of n2 hangs or fills.

use std::collections::BTreeMap;
use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};

use crate::support::desk::Desk;
use crate::support::disks::{Disks, Fault};
use crate::support::failover;
use crate::support::harness::{Lab, use_native_runtime};
use crate::support::nodes::{leader, managers_ready};
use crate::support::orders::Orders;
use crate::support::plaintext::contains_bytes;
use crate::support::processes::{PROXY, pid};
use crate::support::shop::SERVERS;
use crate::support::tasks::{kill_task, task_ids};

const ROUND: Duration = Duration::from_mins(1);
/// Time until a fault is repaired.
const OUTAGE: Duration = Duration::from_secs(10);
/// Time until a disk is repaired. `status` must report its fault by then.
const DISK_OUTAGE: Duration = Duration::from_secs(40);
/// Size of the disk of n2 in bytes, which holds the images.
const DISK_SIZE: u64 = 4 << 30;
/// Time within which the flows of closed connections must expire.
const EXPIRY: Duration = Duration::from_mins(4);
/// Time for which the managers are cut off. It exceeds the delay after which the tasks of a silent node are replaced.
const MANAGER_OUTAGE: Duration = Duration::from_secs(45);
/// Schedule of the backups that nobody waits for, and that the faults therefore interrupt.
const BACKUP_SCHEDULE: &str = "*/7 * * * *";

/// An event that no client may notice.
#[derive(Clone, Copy, Debug)]
enum Change {
    Release(&'static str),
    /// An update of a service with flags that keep its tasks from becoming healthy.
    BadRelease(&'static str, &'static str),
    Drain(&'static str),
    Backup,
    /// Blocks the cluster port of all managers, while the tasks' traffic passes.
    IsolateManagers,
}

/// The lengths of this list and of [`FAULTS`] are coprime, so that each round has another combination.
const CHANGES: [Change; 9] = [
    Change::Release("shop_orders"),
    Change::Backup,
    Change::BadRelease("shop_app", "--args false"),
    Change::Drain("n2"),
    Change::Release("shop_app"),
    Change::IsolateManagers,
    Change::Release("shop_web"),
    Change::BadRelease(
        "shop_web",
        "--args 'sleep 999' --health-start-period 1s --health-interval 1s",
    ),
    Change::Drain("n3"),
];
const FAULTS: [&str; 16] = [
    "task shop_orders shop_app shop_web",
    "SIGKILL request-proxy",
    "crash n3",
    "hang-disk",
    "kill n2",
    "failover",
    "isolate LEADER",
    "SIGSTOP request-proxy gateway",
    "task shop_db",
    "freeze n2",
    "SIGKILL gateway encryption dns",
    "fill-disk",
    "loss n3 10",
    "stop LEADER",
    "partition n2 n3",
    "partition n1 n2 n3",
];

/// The amount of each resource, by node and name. See `soak/census.py`.
type Census = BTreeMap<(u8, String), u64>;

fn census(lab: &Lab, nodes: &[u8]) -> Census {
    let of_node = |&node| {
        let held = lab.lab(&[
            "exec",
            &format!("n{node}"),
            "--",
            "python3",
            "-c",
            include_str!("soak/census.py"),
        ]);
        let held: BTreeMap<String, u64> = serde_json::from_str(&held.ok()).unwrap();
        held.into_iter().map(move |(name, amount)| ((node, name), amount))
    };
    nodes.iter().flat_map(of_node).collect()
}

/// Describes the resources whose amount exceeds `limit`, which receives the name and the earlier amount.
fn grown(before: &Census, after: &Census, limit: fn(&str, u64) -> u64) -> Vec<String> {
    let describe = |(key, new): (&(u8, String), &u64)| {
        let old = before.get(key).copied().unwrap_or(0);
        (*new > limit(&key.1, old)).then(|| format!("n{} {}: {old} -> {new}", key.0, key.1))
    };
    after.iter().filter_map(describe).collect()
}

/// Returns the largest amount of a resource that is not a leak.
fn tolerated(name: &str, before: u64) -> u64 {
    match name.split_once(' ') {
        // An LRU map frees entries only when it is full, and a subnet reuses kept addresses only then.
        Some(("cached", _) | ("entries", "KEPT_ADDRESSES")) => u64::MAX,
        // The flow history (6 MiB) and redb's page cache (8 MiB) are bounded, but fill only during the run.
        Some(("KiB", "meshd")) => before * 3 / 2 + 8192 + (14 << 10),
        Some(("KiB", _)) => before * 3 / 2 + 8192,
        Some(("entries", "FLOWS")) => before + 100,
        Some(("descriptors" | "entries", _)) => before + 8,
        _ => before,
    }
}

struct Soak<'a> {
    orders: &'a Orders,
    lab: &'a Lab,
    disks: Disks<'a>,
    problems: Vec<String>,
}

impl Soak<'_> {
    /// Runs `work`, and records a panic as a problem.
    fn step(&mut self, name: &str, work: impl FnOnce(&Self)) {
        println!("{:.0} {name}", jiff::Timestamp::now());
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| work(self))) {
            self.problems.push(format!(
                "{name}: {}",
                panic.downcast_ref::<String>().map_or("failed", |it| it)
            ));
        }
    }

    fn set_availability(&self, nodes: &[&str], availability: &str) {
        for node in nodes {
            self.lab
                .must(&format!("node update --availability {availability} {node}"));
        }
        self.orders.wait_tasks();
    }

    fn change(&self, change: Change, release: usize) {
        let update = "timeout 180 meshctl service update -q";
        match change {
            Change::Release(service) => {
                self.orders
                    .shop
                    .run(&format!("{update} --force --image shop/app:{release} {service}"));
            }
            Change::BadRelease(service, flags) => {
                let template =
                    || self.lab.cluster(&format!("/services/{service}"))["Spec"]["TaskTemplate"].take();
                let before = template();
                let ran = self.lab.shell(
                    "/",
                    &format!("{update} --update-failure-action rollback {flags} {service}"),
                );
                assert!(ran.code == 1 && ran.stderr.contains("rolled back"), "{ran:?}");
                assert_eq!(template(), before);
            }
            Change::Drain(node) => {
                self.set_availability(&[node], "drain");
                self.set_availability(&[node], "active");
            }
            Change::Backup => drop(self.orders.shop.run("timeout 600 meshctl backup run")),
            Change::IsolateManagers => self.isolate_managers(),
        }
    }

    fn isolate_managers(&self) {
        let on_all_nodes = |script: &str| {
            for node in ["n1", "n2", "n3"] {
                self.lab.lab(&["exec", node, "--", "nft", script]).ok();
            }
        };
        let servers = || -> Vec<_> {
            SERVERS
                .map(|(name, _)| task_ids(self.lab, &format!("shop_{name}")))
                .into()
        };
        let before = servers();
        on_all_nodes(
            "table inet soak { chain input { type filter hook input priority 0; iifname != lo tcp dport 2377 drop; }; }",
        );
        thread::sleep(MANAGER_OUTAGE);
        let write = self
            .lab
            .ctl(&["node", "update", "--label-add", "isolated=yes", "n1"]);
        on_all_nodes("delete table inet soak");
        assert_ne!(write.code, 0, "the managers still had a quorum");
        self.recover();
        assert_eq!(servers(), before, "healthy tasks were replaced");
    }

    /// Backs up under load, deletes all orders and restores them. Every order that was confirmed before must return.
    fn restore(&self) {
        let confirmed = self.orders.confirmed();
        self.orders.during(|| self.change(Change::Backup, 0));
        self.orders.shop.sql("DELETE FROM orders");
        self.orders
            .shop
            .run("timeout 600 meshctl backup restore --force shop_data");
        self.orders.assert_stored_once(&confirmed);
    }

    fn inject(&self, fault: &str) {
        let (lab, fault) = (
            self.lab,
            fault.replace("LEADER", &format!("n{}", leader(self.lab))),
        );
        match &fault.split(' ').collect::<Vec<_>>()[..] {
            ["failover"] => failover::run(self.orders),
            ["hang-disk"] => self.impair_disk(Fault::Frozen),
            ["fill-disk"] => self.impair_disk(Fault::Full),
            ["task", services @ ..] => services.iter().for_each(|service| kill_task(lab, service)),
            [signal @ ("SIGKILL" | "SIGSTOP"), helpers @ ..] => {
                for helper in helpers {
                    let found: Vec<_> = (2..=3).filter_map(|node| pid(lab, node, helper)).collect();
                    // A node without tasks has no request proxy.
                    assert!(
                        found.len() == 2 || *helper == PROXY,
                        "a node has no {helper} process"
                    );
                    println!("{helper}: {found:?}");
                    for process in found {
                        kill(process, signal.parse::<Signal>().unwrap()).unwrap();
                    }
                }
            }
            words => {
                lab.fault(words);
                thread::sleep(OUTAGE);
                match words[0] {
                    "isolate" | "loss" | "partition" => lab.fault(&["heal"]),
                    _ => lab.fault(&["start", words[1]]),
                }
            }
        }
    }

    /// Leaves n2 half alive: it keeps its session and its tasks, but cannot write.
    fn impair_disk(&self, fault: Fault) {
        self.disks.inject(2, fault);
        thread::sleep(DISK_OUTAGE);
        let shown = self.lab.ctl(&["status"]).stdout;
        self.disks.repair(2, fault);
        let is_reported = |line: &str| line.contains("node n2") && line.contains("disk");
        assert!(
            shown.lines().any(is_reported),
            "{fault:?} is not reported: {shown}"
        );
    }

    fn recover(&self) {
        let running = self.lab.running_nodes();
        for node in (1..=3).filter(|node| !running.contains(node)) {
            self.lab.fault(&["start", &format!("n{node}")]);
        }
        self.lab.wait_up_to(ROUND * 2, "all managers", || {
            thread::sleep(Duration::from_millis(500));
            managers_ready(self.lab, 3).then_some(())
        });
        self.orders.wait_recovered();
        assert_eq!(running, [1, 2, 3], "meshd has exited");
    }

    /// Ends the connections that the kernel has balanced while a proxy was down (guarantee RQ5). The next change would
    /// cut them at the drain limit, because the stack has no shutdown handling.
    fn reopen_connections(&self) {
        self.orders
            .shop
            .run("echo shop_app shop_web | timeout 180 xargs -n1 -P2 meshctl service update -q --force");
        self.orders.wait_recovered();
    }

    fn assert_no_failures(&self) {
        let failed = self.orders.take_failures();
        assert!(
            failed.is_empty(),
            "{} orders failed, first {}",
            failed.len(),
            failed[0]
        );
    }

    fn round(&mut self, round: usize) {
        let (change, fault) = (CHANGES[round % CHANGES.len()], FAULTS[round % FAULTS.len()]);
        self.step(&format!("round {round}: {change:?}"), |it| {
            it.change(change, round % 3 + 1);
            it.assert_no_failures();
        });
        self.step(&format!("round {round}: {fault}"), |it| it.inject(fault));
        self.step(&format!("round {round}: recover from {fault}"), Self::recover);
        if fault.contains(PROXY) {
            self.step(
                &format!("round {round}: reopen connections"),
                Self::reopen_connections,
            );
        }
        println!("{} orders failed", self.orders.take_failures().len());
        if round % 5 == 4 {
            self.step(&format!("round {round}: check"), |it| {
                let mut held = census(it.lab, &[1]);
                held.retain(|(_, name), _| name.starts_with("KiB") || name.starts_with("descriptors"));
                println!("{held:?}");
                it.orders.assert_stored_once(&it.orders.confirmed());
            });
        }
    }
}

#[test]
#[ignore = "takes an hour; run `make test-soak`"]
fn changes_and_faults_lose_no_order_and_leak_nothing() {
    let duration = ROUND * env::var("SOAK_MINUTES").map_or(60, |it| it.parse().unwrap());
    use_native_runtime();
    let orders = &Orders::deploy(Lab::with(
        "soak",
        &["--nodes=3", "--managers=3", "--encryption=on"],
    ));
    let (lab, mut before) = (&orders.shop.lab, Census::new());
    // The data directory can be copied only while the node has no tasks.
    lab.must("node update --availability drain n2");
    orders.wait_tasks();
    let mut soak = Soak {
        orders,
        lab,
        disks: Disks::mount_on_worker(lab, 2, DISK_SIZE),
        problems: Vec::new(),
    };
    let desk = Desk::with_directory(lab);
    desk.on(
        1,
        &format!("meshctl backup setup --env-file backup.env --schedule '{BACKUP_SCHEDULE}'"),
    )
    .ok();
    // Both censuses are taken with all tasks on n1.
    let gather = |it: &Soak| orders.during(|| it.set_availability(&["n2", "n3"], "drain"));
    soak.step("drain n2 and n3", gather);
    soak.step("first census", |_| before = census(lab, &[1, 2, 3]));
    soak.step("activate n2 and n3", |it| {
        it.set_availability(&["n2", "n3"], "active");
        failover::keep_standby(lab);
    });
    orders.during(|| {
        let (begun, mut due) = (Instant::now(), Duration::ZERO);
        // Even the shortest run has every fault once.
        for round in (0..).take_while(|round| *round < FAULTS.len() || begun.elapsed() < duration) {
            soak.round(round);
            due = duration.min(due + ROUND);
            thread::sleep(due.saturating_sub(begun.elapsed()));
        }
    });
    // A scheduled backup would count as a leak, and would save the empty table during the restore.
    orders.shop.run("meshctl backup setup --schedule '0 0 29 2 *'");
    lab.must("swarm update --standby off");
    soak.step("drain n2 and n3 again", gather);
    soak.step("orders", |it| {
        orders.assert_stored_once(&orders.confirmed());
        it.assert_no_failures();
    });
    soak.step("leaks", |_| {
        let (begun, mut after) = (Instant::now(), census(lab, &[1, 2, 3]));
        while !grown(&before, &after, tolerated).is_empty() && begun.elapsed() < EXPIRY {
            println!("waiting for {:?}", grown(&before, &after, tolerated));
            thread::sleep(Duration::from_secs(20));
            after = census(lab, &[1, 2, 3]);
        }
        println!("grown: {:#?}", grown(&before, &after, |_, old| old));
        assert_eq!(grown(&before, &after, tolerated), [""; 0]);
    });
    soak.step("restore", Soak::restore);
    let logs = tempfile::Builder::new().prefix("mesh-soak").tempdir().unwrap();
    for node in 1..=3 {
        std::fs::write(logs.path().join(format!("n{node}.log")), lab.log(node)).unwrap();
        soak.step("logs", |_| {
            assert!(
                !contains_bytes(&lab.log(node), b"panicked"),
                "n{node} has panicked"
            );
        });
    }
    assert!(
        soak.problems.is_empty(),
        "{:#?}\nmeshd's logs are in {}",
        soak.problems,
        logs.keep().display()
    );
}

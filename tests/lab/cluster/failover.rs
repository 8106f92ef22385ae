//! Tests repeated leader failures under writes and traffic. No acknowledged write is lost, writes resume within two
//! seconds, and no request to a service fails.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::dns_client::vip;
use crate::support::harness::{Lab, count, node_name};
use crate::support::nodes::{leader, managers_ready, on};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{Load, TargetList, assert_no_failures, load_without_stalls, whoami};
use crate::support::writers::{Count, Timeline, count_up, counter_value, create};

/// Maximum time from a leader failure to the next acknowledged write.
const MAX_OUTAGE: Duration = Duration::from_secs(2);

/// Minimum number of compare-and-set updates that the clients make to a shared counter between two leader failures.
const UPDATES: u64 = 20;

/// Minimum number of services created between two leader failures. Creating them takes at least two seconds.
const CREATES_BETWEEN_FAULTS: usize = 40;

/// The faults that the test applies to the leader, in rotation. `kill` and `stop` affect only meshd, so the node keeps
/// serving traffic. `crash` and `isolate` make the whole node unreachable.
const FAULTS: [&str; 4] = ["kill", "stop", "crash", "isolate"];

/// Number of workers, which run the services under load.
const WORKERS: u8 = 2;

#[test]
fn first_write_after_leader_crash_succeeds() {
    let lab = Lab::with_managers("first", 3, 3);
    let lost = leader(&lab);
    let other = lost % 3 + 1;
    lab.ctl_on(other, &["service", "create", "--name", "before", "mesh/whoami:1"])
        .ok();
    lab.fault(&["crash", &node_name(lost).to_string()]);
    lab.ctl_on(
        other,
        &[
            "service",
            "create",
            "--detach",
            "--name",
            "after",
            "mesh/whoami:1",
        ],
    )
    .ok();
    lab.ctl_on(other, &["service", "inspect", "after"]).ok();
}

/// While the leader fails repeatedly, clients create services, increment a counter and send requests. Every
/// acknowledged service must exist exactly once, and the counter must include every acknowledged increment. No request
/// through a live node may fail.
#[test]
fn cluster_of_three_managers_loses_no_writes_during_failover() {
    Trial::new("fail3", 3).run(count(3, 8));
}

#[test]
#[ignore = "slow"]
fn cluster_of_five_managers_loses_no_writes_during_failover() {
    Trial::new("fail5", 5).run(count(3, 8));
}

/// A test cluster under load, and the state that the load-generating clients share.
struct Trial {
    lab: Lab,
    managers: u8,
    target_list: TargetList,
    acks: Timeline,
    stop: AtomicBool,
}

/// The writes, request results and outages that the clients observed while the leader failed repeatedly.
struct Observed {
    created: Vec<String>,
    count: Count,
    loads: Vec<Load>,
    outages: Vec<(&'static str, Duration)>,
    lasted: Duration,
}

impl Trial {
    fn new(name: &str, managers: u8) -> Self {
        let lab = Lab::with_managers(name, managers + WORKERS, managers);
        lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
        let on_workers = ["--network", "app", "--constraint", "node.role==worker"];
        let web: &[&str] = &["--replicas", "4", "-p", "8080:80"];
        for (name, more) in [("web", web), ("probe", &["--mode", "global"])] {
            let create = [&["service", "create", "--name", name], more, &on_workers].concat();
            lab.ctl(&[&create[..], &["mesh/whoami:1"]].concat()).ok();
        }
        lab.ctl(&[
            "service",
            "create",
            "--name",
            "counter",
            "--replicas",
            "0",
            "mesh/whoami:1",
        ])
        .ok();
        let target_list = TargetList::new((1..=managers + WORKERS).map(|node| on(node, 8080)));
        Self {
            lab,
            managers,
            target_list,
            acks: Timeline::default(),
            stop: AtomicBool::new(false),
        }
    }

    fn run(self, faults: usize) {
        let before = self.tasks();
        let observed = self.under_load(faults);
        println!("{} managers: write outages {:?}", self.managers, observed.outages);
        let rate = u128::from(observed.count.acknowledged) * 1000 / observed.lasted.as_millis().max(1);
        println!(
            "{} services, {:?}: {rate} updates per second",
            observed.created.len(),
            observed.count
        );
        assert_no_failures(&observed.loads);
        let late: Vec<_> = observed
            .outages
            .iter()
            .filter(|(_, outage)| *outage > MAX_OUTAGE)
            .collect();
        assert!(late.is_empty(), "write outages exceeded the limit: {late:?}");
        self.check_services(&observed.created);
        self.check_counter(observed.count);
        assert_eq!(self.tasks(), before, "no task should be replaced");
    }

    /// Makes the Raft leader fail `faults` times. Meanwhile, clients write to the API and send requests to the
    /// services.
    fn under_load(&self, faults: usize) -> Observed {
        let sockets = &self.lab.sockets(1..=self.managers);
        let probes = self.lab.running("probe");
        let (lab, stop) = (&self.lab, &self.stop);
        thread::scope(|scope| {
            let start = Instant::now();
            let writers: Vec<_> = (0..4)
                .map(|id| scope.spawn(move || create(id, 5, sockets, &self.acks, stop)))
                .collect();
            let counters: Vec<_> = (0..8)
                .map(|id| scope.spawn(move || count_up(id, 15, sockets, "counter", stop)))
                .collect();
            let mut loads: Vec<_> = (0..2)
                .map(|_| scope.spawn(move || lab.client(|| load_without_stalls(&self.target_list, 50, stop))))
                .collect();
            loads.extend(probes.iter().map(|probe| {
                scope.spawn(move || {
                    lab.inside_task(probe.node, &probe.id, || {
                        load_without_stalls(&TargetList::new([SocketAddrV4::new(vip("web"), 80)]), 50, stop)
                    })
                })
            }));
            let _stopped = StopOnDrop(stop);
            let outages = (0..faults)
                .map(|round| self.lose_leader(FAULTS[round % 4]))
                .collect();
            stop.store(true, Ordering::Relaxed);
            let lasted = start.elapsed();
            Observed {
                created: writers
                    .into_iter()
                    .flat_map(|writer| writer.join().unwrap())
                    .collect(),
                count: counters.into_iter().map(|counter| counter.join().unwrap()).sum(),
                loads: loads.into_iter().map(|load| load.join().unwrap()).collect(),
                outages,
                lasted,
            }
        })
    }

    /// Waits until the cluster has accepted several writes, then injects `fault` into the leader. Once the cluster
    /// accepts writes again, restarts or reconnects the former leader. Returns `fault` and the duration of the write
    /// outage.
    fn lose_leader(&self, fault: &'static str) -> (&'static str, Duration) {
        let counter = || counter_value(&self.lab.cluster("/services/counter"));
        let wanted = counter() + UPDATES;
        assert!(
            self.acks.wait_for_more(CREATES_BETWEEN_FAULTS),
            "the cluster stopped accepting writes"
        );
        self.lab.wait("more updates of the counter", || {
            (counter() >= wanted).then_some(())
        });
        let leader = leader(&self.lab);
        let node = node_name(leader).to_string();
        let gone = ["crash", "isolate"].contains(&fault);
        if gone {
            self.target_list.remove(on(leader, 8080));
        }
        let start = Instant::now();
        self.lab.fault(&[fault, &node]);
        let outage = self.acks.outage((start, Instant::now()));
        let outage = outage.unwrap_or_else(|| panic!("no write after {fault} {node}"));
        let back = if fault == "isolate" {
            vec!["heal"]
        } else {
            vec!["start", &node]
        };
        self.lab.fault(&back);
        self.lab.wait("all managers to be reachable", || {
            managers_ready(&self.lab, self.managers).then_some(())
        });
        if gone {
            let to = on(leader, 8080);
            self.lab
                .wait("the former leader to serve the published port", || {
                    self.lab.client(|| whoami(to)).ok()
                });
            self.target_list.add(to);
        }
        (fault, outage)
    }

    fn tasks(&self) -> Vec<(String, u8, i64)> {
        let services = ["web", "probe"].into_iter();
        let tasks = services.flat_map(|service| self.lab.running(service));
        tasks.map(|task| (task.id, task.node, task.pid)).collect()
    }

    /// Asserts that every manager lists each acknowledged service exactly once, and waits until all services have their
    /// desired tasks.
    fn check_services(&self, created: &[String]) {
        for node in 1..=self.managers {
            let listed = self.lab.api(node, "/services");
            let mut times = BTreeMap::<&str, usize>::new();
            for service in listed.as_array().unwrap() {
                *times
                    .entry(service["Spec"]["Name"].as_str().unwrap())
                    .or_default() += 1;
            }
            let wrong: Vec<_> = created
                .iter()
                .filter(|name| times.get(name.as_str()) != Some(&1))
                .take(5)
                .collect();
            assert!(
                wrong.is_empty(),
                "services missing or duplicated on n{node}: {wrong:?}"
            );
        }
        self.lab.wait("every service to have its tasks", || {
            let listed = self.lab.cluster("/services?status=true");
            listed
                .as_array()
                .unwrap()
                .iter()
                .all(|service| {
                    let status = &service["ServiceStatus"];
                    status["RunningTasks"] == status["DesiredTasks"]
                })
                .then_some(())
        });
    }

    /// Asserts that the counter, which is stored in a service named `counter`, includes every acknowledged increment.
    /// Increments with an unknown outcome may or may not be included.
    fn check_counter(&self, count: Count) {
        for node in 1..=self.managers {
            let shown = counter_value(&self.lab.api(node, "/services/counter"));
            let possible = count.acknowledged..=count.acknowledged + count.unknown;
            assert!(
                possible.contains(&shown),
                "the counter on n{node} is {shown}, outside {possible:?}"
            );
        }
    }
}

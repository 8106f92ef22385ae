//! Tests an outage of the whole control plane. With meshd and the DNS server killed on every manager, published ports,
//! VIPs and DNS keep working. When the managers return, no task or address has changed.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mesh_dns::client::DnsControl;
use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::dns_client::addresses;
use crate::failover::{StopOnDrop, managers_ready, vip};
use crate::harness::{Lab, RunningTask, count, node_name};
use crate::ingress::{on, task_ids};
use crate::traffic::{Load, assert_no_failures, load};

const MANAGERS: u8 = 3;
const NODES: u8 = 4;

#[test]
fn traffic_and_tasks_survive_outage_of_all_managers() {
    let lab = Lab::with_managers("headless", NODES, MANAGERS);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = ["service", "create", "--network", "app", "--name"];
    lab.ctl(&[&create[..], &["web", "--replicas", "6", "-p", "8080:80", "mesh/whoami:1"]].concat()).ok();
    lab.ctl(&[&create[..], &["probe", "--mode", "global", "mesh/whoami:1"]].concat()).ok();
    let before = ClusterState::of(&lab);
    let probes = lab.running("probe");
    assert_eq!(probes.len(), usize::from(NODES));

    let seconds = u64::try_from(count(20, 180)).unwrap();
    let loads = under_load(&lab, &probes, || {
        for node in 1..=MANAGERS {
            lab.fault(&["kill", &node_name(node).to_string()]);
            // Kill the DNS server too. It stays down, because meshd is not running to restart it.
            kill_dns_server(&lab, node);
        }
        // Keep the managers down for the duration of the outage.
        thread::sleep(Duration::from_secs(seconds));
        for node in 1..=MANAGERS {
            lab.fault(&["start", &node_name(node).to_string()]);
        }
        lab.wait("all managers to be reachable", || managers_ready(&lab, MANAGERS).then_some(()));
        let all_running = || lab.running("web").len() == 6 && lab.running("probe").len() == probes.len();
        lab.wait("every task to be reported as running", || all_running().then_some(()));
    });
    assert_no_failures(&loads);
    assert!(loads.iter().all(|load| load.done > 0), "a client made no request: {loads:?}");
    assert_eq!(ClusterState::of(&lab), before);
    let history = lab.ctl(&["service", "ps", "-q", "web"]).ok();
    assert_eq!(history.lines().count(), 6, "no task should be replaced: {history}");
}

fn kill_dns_server(lab: &Lab, node: u8) {
    let pid = lab.inside(Machine::Node(node_name(node)), || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(DnsControl::connect(Path::new("/run/mesh/dns.sock"))).unwrap().helper.pid()
    });
    kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).unwrap();
}

/// The tasks, VIPs and node addresses, which the outage must not change.
#[derive(Debug, PartialEq)]
struct ClusterState {
    tasks: Vec<(String, u8, i64)>,
    addresses: Value,
    nodes: Vec<(String, String)>,
}

impl ClusterState {
    fn of(lab: &Lab) -> Self {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let tasks = ["web", "probe"].into_iter().flat_map(|service| lab.running(service));
        let mut nodes: Vec<_> = lab
            .cluster("/nodes")
            .as_array()
            .unwrap()
            .iter()
            .map(|node| (text(&node["ID"]), text(&node["Status"]["Addr"])))
            .collect();
        nodes.sort();
        let mut tasks: Vec<_> = tasks.map(|task| (task.id, task.node, task.pid)).collect();
        tasks.sort();
        Self { tasks, addresses: lab.cluster("/mesh/v1/vips"), nodes }
    }
}

/// Runs `work` while generating traffic, and returns the results of each traffic generator. External clients send
/// requests to the published port on every node. Each task in `probes` sends requests to the VIP of the `web` service
/// and makes DNS queries.
fn under_load(lab: &Lab, probes: &[RunningTask], work: impl FnOnce()) -> Vec<Load> {
    let ports: &Vec<SocketAddrV4> = &(1..=NODES).map(|node| on(node, 8080)).collect();
    let tasks = task_ids(lab, "web").len();
    let stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let mut loads: Vec<_> =
            (0..2).map(|_| scope.spawn(move || lab.client(|| load(ports, 50, stop)))).collect();
        for probe in probes {
            loads.push(scope.spawn(move || {
                lab.inside_task(probe.node, &probe.id, || {
                    load(&[SocketAddrV4::new(vip("web"), 80)], 25, stop)
                })
            }));
            loads.push(
                scope.spawn(move || {
                    lab.inside_task(probe.node, &probe.id, || dns_load(probe.node, tasks, stop))
                }),
            );
        }
        let stopped = StopOnDrop(stop);
        work();
        drop(stopped);
        loads.into_iter().map(|load| load.join().unwrap()).collect()
    })
}

/// Resolves `web` and `tasks.web` every 100 ms until `stop` is set. A result that differs from the first counts as a
/// failure.
fn dns_load(node: u8, tasks: usize, stop: &AtomicBool) -> Load {
    let (start, mut seen) = (Instant::now(), Load::default());
    let sorted = |name: &str| {
        let mut found: Vec<Ipv4Addr> = addresses(name);
        found.sort();
        found
    };
    let expected = ["web", "tasks.web"].map(sorted);
    assert_eq!((expected[0].len(), expected[1].len()), (1, tasks));
    for number in 0u32.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let due = start + Duration::from_millis(100) * number;
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let found = ["web", "tasks.web"].map(sorted);
        if found == expected {
            seen.done += 1;
        } else {
            seen.failed.push(format!("{:?} wrong DNS answers on n{node}: {found:?}", start.elapsed()));
        }
    }
    seen
}

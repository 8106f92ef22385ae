//! Tests an outage of the whole control plane. With meshd and the DNS server killed on every manager, published ports,
//! VIPs and DNS keep working. When the managers return, no task or address has changed. Meanwhile, the workers
//! send traffic only to tasks that run.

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

use crate::support::dns_client::{addresses, vip};
use crate::support::harness::{Lab, RunningTask, count, node_name};
use crate::support::nodes::{managers_ready, on};
use crate::support::tasks::task_ids;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{Load, assert_no_failures, load, responders, whoami};

const MANAGERS: u8 = 3;
const NODES: u8 = 4;

#[test]
fn traffic_and_tasks_survive_outage_of_all_managers() {
    let lab = Lab::with_managers("headless", NODES, MANAGERS);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = ["service", "create", "--network", "app", "--name"];
    lab.ctl(
        &[
            &create[..],
            &["web", "--replicas", "6", "-p", "8080:80", "mesh/whoami:1"],
        ]
        .concat(),
    )
    .ok();
    lab.ctl(&[&create[..], &["probe", "--mode", "global", "mesh/whoami:1"]].concat())
        .ok();
    let before = ClusterState::of(&lab);
    let probes = lab.running("probe");
    assert_eq!(probes.len(), usize::from(NODES));

    let outage = Duration::from_secs(count(20, 180) as u64);
    let loads = under_load(&lab, &probes, || {
        for node in 1..=MANAGERS {
            lab.fault(&["kill", &node_name(node).to_string()]);
            // Kill the DNS server too. It stays down, because meshd is not running to restart it.
            kill_dns_server(&lab, node);
        }
        thread::sleep(outage);
        for node in 1..=MANAGERS {
            lab.fault(&["start", &node_name(node).to_string()]);
        }
        lab.wait("all managers to be reachable", || {
            managers_ready(&lab, MANAGERS).then_some(())
        });
        let all_running = || lab.running("web").len() == 6 && lab.running("probe").len() == probes.len();
        lab.wait("every task to be reported as running", || {
            all_running().then_some(())
        });
    });
    assert_no_failures(&loads);
    assert!(
        loads.iter().all(|load| load.done > 0),
        "a client made no request: {loads:?}"
    );
    assert_eq!(ClusterState::of(&lab), before);
    let history = lab.ctl(&["service", "ps", "-q", "web"]).ok();
    assert_eq!(
        history.lines().count(),
        6,
        "no task should be replaced: {history}"
    );
}

#[test]
fn only_running_tasks_get_traffic_without_manager() {
    lose_tasks_without_manager("withdraw", "--encryption=off");
}

#[test]
#[ignore = "slow"]
fn only_running_tasks_get_encrypted_traffic_without_manager() {
    lose_tasks_without_manager("withenc", "--encryption=on");
}

/// Switches the manager off. On n3, tasks then crash, meshd restarts and the machine reboots, while n2 keeps serving.
fn lose_tasks_without_manager(name: &str, encryption: &str) {
    let lab = Lab::with(name, &["--nodes=3", encryption]);
    lab.must("network create -d overlay app");
    let create = "service create -q --mode global --constraint node.role==worker --network app";
    lab.must(&format!(
        "{create} --name web -p 8080:80 --restart-delay 5s mesh/whoami:1"
    ));
    lab.must(&format!(
        "{create} --name once -p 8081:80 --restart-condition none mesh/whoami:1"
    ));
    let task_on = |service, node| {
        lab.running(service)
            .into_iter()
            .find(|it| it.node == node)
            .unwrap()
    };
    let caller = task_on("web", 2);
    let victims = [task_on("web", 3), task_on("once", 3)];
    wait_for_backends(&lab, &caller, "web", 8080, 2);
    wait_for_backends(&lab, &caller, "once", 8081, 2);
    lab.wait_converged();
    lab.fault(&["crash", "n1"]);

    for task in victims {
        kill(Pid::from_raw(task.pid.try_into().unwrap()), Signal::SIGKILL).unwrap();
    }
    wait_for_listed(&lab, &caller, "web", 1);
    wait_for_backends(&lab, &caller, "once", 8081, 1);
    wait_for_listed(&lab, &caller, "web", 2);
    lab.wait("the restarted task to respond", || {
        let reply = lab.client(|| whoami(on(2, 8080))).ok()?;
        (reply["node"] == "n3").then_some(())
    });
    wait_for_backends(&lab, &caller, "web", 8080, 2);

    assert_n2_serves(&lab, || {
        let restart = || {
            lab.fault(&["kill", "n3"]);
            lab.fault(&["start", "n3"]);
            lab.wait("meshd to start", || lab.read(3, "/mesh/v1/counters"));
        };
        thread::scope(|scope| {
            let restart = scope.spawn(restart);
            while !restart.is_finished() {
                assert_eq!(
                    [listed(&lab, &caller, "web"), listed(&lab, &caller, "once")],
                    [2, 1]
                );
                thread::sleep(Duration::from_millis(50));
            }
        });
        wait_for_backends(&lab, &caller, "web", 8080, 2);
    });

    lab.fault(&["crash", "n3"]);
    wait_for_backends(&lab, &caller, "web", 8080, 1);
    wait_for_path_to_n3(&lab, false);
    // With n3 switched off, n2 loses no request. That must stay so when n3 boots.
    assert_n2_serves(&lab, || {
        lab.fault(&["start", "n3"]);
        wait_for_path_to_n3(&lab, true);
        lab.wait("n3 to forward its published port", || {
            lab.client(|| whoami(on(3, 8080))).ok()
        });
        for node in [2, 3] {
            assert_eq!(
                lab.client(|| responders(60, || whoami(on(node, 8080)))),
                [caller.id.clone()].into()
            );
        }
        assert_eq!(listed(&lab, &caller, "web"), 1);
    });
}

/// Returns the number of tasks of `service` that DNS lists to `caller`.
fn listed(lab: &Lab, caller: &RunningTask, service: &str) -> usize {
    lab.inside_task(caller.node, &caller.id, || {
        addresses(&format!("tasks.{service}")).len()
    })
}

fn wait_for_listed(lab: &Lab, caller: &RunningTask, service: &str, tasks: usize) {
    lab.wait(&format!("DNS to list {tasks} tasks of {service}"), || {
        (listed(lab, caller, service) == tasks).then_some(())
    });
}

/// Waits until DNS lists this number of `tasks`. Then asserts that so many serve the VIP and the published `port` on the
/// node of `caller`, and that no request fails.
fn wait_for_backends(lab: &Lab, caller: &RunningTask, service: &str, port: u16, tasks: usize) {
    wait_for_listed(lab, caller, service, tasks);
    let published = lab.client(|| responders(30, || whoami(on(caller.node, port))));
    let balanced = lab.inside_task(caller.node, &caller.id, || {
        let vip = SocketAddrV4::new(vip(service), 80);
        responders(30, || whoami(vip))
    });
    assert_eq!([published.len(), balanced.len()], [tasks; 2]);
}

/// Waits until n2's probes show whether n3 `is_up`.
fn wait_for_path_to_n3(lab: &Lab, is_up: bool) {
    lab.wait("n2's probes to notice the state of n3", || {
        let paths = lab.read(2, "/mesh/v1/paths")?;
        let path = paths
            .as_array()?
            .iter()
            .find(|it| it["Address"] == "192.0.2.13")?;
        ((path["RoundTrip"].as_u64() > Some(0)) == is_up).then_some(())
    });
}

/// Asserts that no request to the published ports of n2 fails while `work` runs.
fn assert_n2_serves(lab: &Lab, work: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    let requests = thread::scope(|scope| {
        let stopped = StopOnDrop(&stop);
        let requests = scope.spawn(|| lab.client(|| load(&[on(2, 8080), on(2, 8081)], 100, &stop)));
        work();
        drop(stopped);
        requests.join().unwrap()
    });
    assert_no_failures(&[requests]);
}

fn kill_dns_server(lab: &Lab, node: u8) {
    let pid = lab.inside(Machine::Node(node_name(node)), || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime
            .block_on(DnsControl::connect(Path::new("/run/mesh/dns.sock")))
            .unwrap()
            .helper
            .pid()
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
        let tasks = ["web", "probe"]
            .into_iter()
            .flat_map(|service| lab.running(service));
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
        Self {
            tasks,
            addresses: lab.cluster("/mesh/v1/vips"),
            nodes,
        }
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
        let mut loads: Vec<_> = (0..2)
            .map(|_| scope.spawn(move || lab.client(|| load(ports, 50, stop))))
            .collect();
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
            seen.failed.push(format!(
                "{:?} wrong DNS answers on n{node}: {found:?}",
                start.elapsed()
            ));
        }
    }
    seen
}

//! Tests rolling updates, rollbacks, drains and scaling under traffic. No request may fail. Connections may end only
//! with the server's FIN, after the drain period.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddrV4, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use crate::support::harness::{Lab, count, node_name};
use crate::support::keep_alive::{KeepAliveResults, live, succeeds};
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{
    Load, TargetList, assert_no_failures, load_without_stalls, responders, whoami_without_stall,
};

const NODES: u8 = 3;
const REPLICAS: usize = 6;
/// Number of short-lived connections that the `CLIENTS` clients together open per second.
const RATE: u32 = 1000;
const CLIENTS: u32 = 20;
/// Number of keep-alive connections that the test holds open. Each sends a request periodically.
const KEEP_ALIVE_CLIENTS: usize = 100;
const EVERY: Duration = Duration::from_millis(200);
/// The service's drain period: the maximum time that a stopping task's connections get to finish. It exceeds the SYN
/// retransmission timeout, because a retransmitted SYN can still go to the stopping task.
const DRAIN: Duration = Duration::from_millis(1500);

/// A map from each task to the time at which the managers changed its desired state to `shutdown` or `remove`.
#[derive(Default)]
struct Retired(Mutex<BTreeMap<String, SystemTime>>);

impl Retired {
    /// Watches task events through the API socket `socket`, and records when each task's shutdown is requested. Runs
    /// until the event stream ends or `stop` is set.
    fn follow(&self, socket: &Path, stop: &AtomicBool) {
        let mut stream = UnixStream::connect(socket).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        stream
            .write_all(b"GET /mesh/v1/watch?kinds=task HTTP/1.0\r\nHost: mesh\r\n\r\n")
            .unwrap();
        let (mut lines, mut line) = (BufReader::new(stream), Vec::new());
        while !stop.load(Ordering::Relaxed) {
            match lines.read_until(b'\n', &mut line) {
                Ok(0) => return,
                Ok(_) => {
                    self.record(&serde_json::from_slice(&line).unwrap_or_default());
                    line.clear();
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(error) => panic!("reading the watch stream failed: {error}"),
            }
        }
    }

    fn record(&self, event: &Value) {
        let task = &event["Object"]["Value"];
        let retired = task["DesiredState"]
            .as_str()
            .is_some_and(|state| state == "shutdown" || state == "remove");
        if retired {
            let at: jiff::Timestamp = task["UpdatedAt"].as_str().unwrap().parse().unwrap();
            let id = task["ID"].as_str().unwrap().to_owned();
            self.0
                .lock()
                .unwrap()
                .entry(id)
                .or_insert(SystemTime::try_from(at).unwrap());
        }
    }

    /// Returns how long each keep-alive connection stayed open after the task that served it was asked to shut down.
    /// `longs` holds the results of the keep-alive clients. Connections that the server did not close are omitted.
    fn delays(&self, longs: &[KeepAliveResults]) -> Vec<Duration> {
        let retired = self.0.lock().unwrap();
        let ended = longs.iter().flat_map(|long| &long.ended);
        ended
            .map(|(task, at)| {
                let requested = retired.get(task).unwrap_or_else(|| {
                    panic!("task {task} closed a connection, but its shutdown was never requested")
                });
                at.duration_since(*requested)
                    .expect("a connection was closed before the shutdown of its task was requested")
            })
            .collect()
    }
}

/// A test cluster that runs the service `web`. The `version` field is the version number that the service currently
/// includes in its responses.
struct Trial {
    lab: Lab,
    version: Cell<usize>,
}

impl Trial {
    fn new() -> Self {
        let lab = Lab::up("updates", NODES);
        let drain = format!("mesh.drain={}ms", DRAIN.as_millis());
        let (label, replicas) = (["--label", &drain], REPLICAS.to_string());
        let how = [
            "--update-delay",
            "0s",
            "--update-monitor",
            "100ms",
            "--rollback-monitor",
            "100ms",
        ];
        let pace = ["--update-parallelism", "2", "--rollback-parallelism", "2"];
        let what = [
            "--name",
            "web",
            "--replicas",
            &replicas,
            "-p",
            "8080:80",
            "mesh/whoami:1",
        ];
        let arguments = [
            &["service", "create"],
            &label[..],
            &how,
            &pace,
            &what,
            &["--report-version", "v0"],
        ]
        .concat();
        lab.ctl(&arguments).ok();
        Self {
            lab,
            version: Cell::new(0),
        }
    }

    fn ports() -> Vec<SocketAddrV4> {
        (1..=NODES).map(|node| on(node, 8080)).collect()
    }

    /// Asserts that requests to the published port of every node reach exactly the tasks in `tasks`, and that every
    /// response contains `version`.
    #[track_caller]
    fn assert_serves(&self, version: &str, tasks: &BTreeSet<String>) {
        // meshctl waits only two seconds for slow nodes.
        self.lab.wait_converged();
        for to in Self::ports() {
            let seen = self.lab.client(|| {
                // Send many more requests than there are tasks, so that every task is reached. The test's background
                // traffic also advances the load balancer's round-robin counter, so each request goes to an effectively
                // random task.
                responders(60.max(15 * tasks.len()), || {
                    let answer = whoami_without_stall(to)?;
                    assert_eq!(answer["version"], version, "through {to}: {answer:?}");
                    Ok(answer)
                })
            });
            assert_eq!(&seen, tasks, "through {to}");
        }
    }

    /// Runs a meshctl command that replaces every task, and checks that the new tasks serve `version`.
    #[track_caller]
    fn replace_tasks(&self, version: &str, arguments: &[&str]) {
        let before = task_ids(&self.lab, "web");
        let began = Instant::now();
        self.lab.ctl(arguments).ok();
        let after = self.lab.wait("every task to be replaced", || {
            let now = task_ids(&self.lab, "web");
            (now.len() == REPLICAS && now.is_disjoint(&before)).then_some(now)
        });
        println!("{arguments:?}: {:?}", began.elapsed());
        self.assert_serves(version, &after);
    }

    fn update(&self, order: &str) {
        self.version.set(self.version.get() + 1);
        let (version, order) = (
            format!("v{}", self.version.get()),
            format!("--update-order={order}"),
        );
        let (args, back) = (
            format!("--args=--report-version {version}"),
            order.replace("update", "rollback"),
        );
        self.replace_tasks(
            &version,
            &["service", "update", "--quiet", &order, &back, &args, "web"],
        );
    }

    /// Rolls the `web` service back to its previous version.
    fn rollback(&self) {
        self.version.set(self.version.get() - 1);
        self.replace_tasks(
            &format!("v{}", self.version.get()),
            &["service", "rollback", "--quiet", "web"],
        );
    }

    fn drain(&self, node: u8) {
        let name = node_name(node).to_string();
        self.lab
            .ctl(&["node", "update", "--availability", "drain", &name])
            .ok();
        self.lab.wait("all tasks to run on the other nodes", || {
            let tasks = self.lab.running("web");
            (tasks.len() == REPLICAS && tasks.iter().all(|task| task.node != node)).then_some(())
        });
        self.lab
            .ctl(&["node", "update", "--availability", "active", &name])
            .ok();
    }

    fn scale(&self, replicas: usize) {
        self.lab
            .ctl(&["service", "scale", &format!("web={replicas}")])
            .ok();
        let tasks = self.lab.wait("the requested number of replicas", || {
            let tasks = task_ids(&self.lab, "web");
            (tasks.len() == replicas).then_some(tasks)
        });
        self.assert_serves(&format!("v{}", self.version.get()), &tasks);
    }

    /// Runs a sequence of operations that replace tasks: scaling, rolling updates, rollbacks and node drains.
    fn walk(&self) {
        self.scale(20);
        self.scale(REPLICAS);
        let orders = ["start-first", "stop-first"];
        for order in orders.into_iter().cycle().take(count(2, 12)) {
            self.update(order);
        }
        for order in orders.into_iter().cycle().take(count(2, 4)) {
            self.update(order);
            self.rollback();
        }
        for node in (1..=NODES).cycle().take(count(1, 3)) {
            self.drain(node);
        }
    }
}

#[test]
fn task_replacement_drops_no_requests_or_connections() {
    let trial = Trial::new();
    let (ports, stop, retired) = (Trial::ports(), AtomicBool::new(false), Retired::default());
    let (socket, began) = (trial.lab.socket(1), Instant::now());
    let (loads, longs) = thread::scope(|scope| {
        let stopped = StopOnDrop(&stop);
        let (stop, ports, retired) = (&stop, &ports, &retired);
        let lab = &trial.lab;
        let short = |_| {
            scope.spawn(move || {
                lab.client(|| {
                    load_without_stalls(&TargetList::new(ports.iter().copied()), RATE / CLIENTS, stop)
                })
            })
        };
        let loads: Vec<_> = (0..CLIENTS).map(short).collect();
        let long = |to: SocketAddrV4| scope.spawn(move || lab.client(|| live(to, EVERY, stop)));
        let longs: Vec<_> = ports
            .iter()
            .cycle()
            .take(KEEP_ALIVE_CLIENTS)
            .map(|to| long(*to))
            .collect();
        scope.spawn(|| retired.follow(&socket, stop));
        trial.walk();
        drop(stopped);
        let loads: Vec<Load> = loads.into_iter().map(|load| load.join().unwrap()).collect();
        (
            loads,
            longs
                .into_iter()
                .map(|long| long.join().unwrap())
                .collect::<Vec<KeepAliveResults>>(),
        )
    });
    let lasted = began.elapsed();
    assert_drained(&longs, &retired);
    let done = assert_no_failures(&loads);
    let rate = f64::from(u32::try_from(done).unwrap()) / lasted.as_secs_f64();
    println!("{rate:.0} short-lived connections per second for {lasted:?}");
}

/// Asserts that no keep-alive connection failed. Also asserts that no such connection was closed before the drain
/// period was over.
#[track_caller]
fn assert_drained(longs: &[KeepAliveResults], retired: &Retired) {
    let failed: Vec<&String> = longs.iter().flat_map(|long| &long.failed).collect();
    let answers: usize = longs.iter().map(|long| long.answers).sum();
    let unanswered: usize = longs.iter().map(|long| long.unanswered).sum();
    assert!(
        failed.is_empty(),
        "{} keep-alive connections failed: {:?}",
        failed.len(),
        &failed[..failed.len().min(5)]
    );
    let delays = retired.delays(longs);
    let (least, most) = (delays.iter().min().unwrap(), delays.iter().max().unwrap());
    println!(
        "{answers} responses on keep-alive connections; the server closed {} connections, {least:?} to \
         {most:?} after the shutdown request, {unanswered} of them with a request pending",
        delays.len()
    );
    assert!(
        *least >= DRAIN,
        "a connection was closed only {least:?} after the shutdown of its task was requested"
    );
    assert!(
        delays.len() > KEEP_ALIVE_CLIENTS,
        "too few connections were closed for a meaningful test"
    );
}

#[test]
#[ignore = "slow"]
fn update_waits_for_old_task_and_reports_forced_kill() {
    let lab = Lab::up("forced", 1);
    lab.must(
        "service create -q --name web -p 8080:80 --update-order start-first --update-monitor 100ms \
         --label mesh.drain=1s --stop-grace-period 3s -e WHOAMI_SHUTDOWN_DELAY=5m mesh/whoami:1",
    );
    let mut pool = lab.client(|| [on(1, 8080); 2].map(|to| TcpStream::connect(to).unwrap()));
    assert!(pool.iter_mut().all(|stream| succeeds(stream).unwrap()));
    let update = lab.ctl(&["service", "update", "--env-rm", "WHOAMI_SHUTDOWN_DELAY", "web"]);
    assert!(
        pool.iter_mut().all(|stream| succeeds(stream).is_err()),
        "the old task still responds"
    );
    let report = "killed after the grace period with 2 open connections";
    assert!(update.code == 0 && update.stderr.contains(report), "{update:?}");
    let tasks = lab.must("service ps --no-trunc web");
    assert!(tasks.contains(report), "{tasks}");
    lab.wait("the event task_killed", || {
        lab.must("events --since 10m --until 0s")
            .contains("task_killed")
            .then_some(())
    });
}

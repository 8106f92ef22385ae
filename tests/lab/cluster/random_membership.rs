//! A randomized membership test. The test makes nodes join and leave, and it promotes, demotes, removes and kills them.
//! Every step preserves the Raft quorum. The cluster must never be without a leader for long, and must be healthy at
//! the end.
//!
//! `SEED=k` repeats a run. `make test-full` runs 200 steps.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::call::{Outcome, call};
use crate::support::harness::{CmdOutput, Lab, TIMEOUT, count, node_name, number};
use crate::support::membership_model::{Membership, Model, Step};
use crate::support::nodes::on;
use crate::support::rng::Rng;
use crate::support::tasks::task_ids;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::whoami;

const NODES: u8 = 6;
const MANAGERS: u8 = 3;

/// Maximum time without a leader.
const MAX_LEADERLESS: Duration = Duration::from_secs(3);

#[test]
#[ignore = "slow"]
fn random_membership_changes_keep_leader_available() {
    let seed = std::env::var("SEED")
        .ok()
        .map_or_else(|| u64::from(std::process::id()), |seed| seed.parse().unwrap());
    println!("reproduce with SEED={seed}");
    let lab = Lab::with_managers("walk", NODES, MANAGERS);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--mode",
        "global",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let watch = Watch::new();
    let done = &AtomicBool::new(false);
    let mut walk = Walk {
        lab: &lab,
        model: Model::new(NODES, MANAGERS),
        rng: Rng::new(seed),
    };
    thread::scope(|scope| {
        for socket in lab.sockets(1..=NODES) {
            let watch = &watch;
            scope.spawn(move || watch.poll(&socket, done));
        }
        let _stopped = StopOnDrop(done);
        for number in 0..count(50, 200) {
            let kind = walk.rng.pick(&walk.model.steps());
            let step = walk.rng.pick(&kind);
            watch.during(format!("{number}: {step:?}"));
            walk.take(step);
        }
        watch.during("the end".to_owned());
        walk.finish();
    });
    let (gap, step) = watch.worst();
    println!("longest time without a leader: {gap:?}, in step {step}");
    assert!(
        gap <= MAX_LEADERLESS,
        "SEED={seed}: no leader for {gap:?} in step {step}"
    );
}

/// A monitor that estimates how long the cluster has no leader. It measures the gaps between successful API reads,
/// across all nodes. A read succeeds only if there is a leader with a quorum.
struct Watch(Mutex<Seen>);

struct Seen {
    last: Instant,
    step: String,
    worst: (Duration, String),
}

impl Watch {
    fn new() -> Self {
        let worst = (Duration::ZERO, String::new());
        Self(Mutex::new(Seen {
            last: Instant::now(),
            step: "start".to_owned(),
            worst,
        }))
    }

    fn during(&self, step: String) {
        println!("{step}");
        self.0.lock().unwrap().step = step;
    }

    /// Sends `GET /swarm` to the node at `socket` until `done` is set, and records each success. Errors are ignored,
    /// because workers and stopped nodes cannot serve the request.
    fn poll(&self, socket: &Path, done: &AtomicBool) {
        while !done.load(Ordering::Relaxed) {
            if let Outcome::Response { status: 200, .. } =
                call(socket, "GET", "/swarm", None, Duration::from_secs(1))
            {
                self.seen();
            }
            thread::sleep(Duration::from_millis(40));
        }
    }

    fn seen(&self) {
        let mut seen = self.0.lock().unwrap();
        let gap = seen.last.elapsed();
        seen.last = Instant::now();
        if gap > seen.worst.0 {
            seen.worst = (gap, seen.step.clone());
        }
    }

    /// Returns the longest period without a leader so far, and the test step during which that period ended. A period
    /// that has not ended yet counts too.
    fn worst(&self) -> (Duration, String) {
        self.seen();
        self.0.lock().unwrap().worst.clone()
    }
}

/// A test cluster and a model of the members and roles that it should have.
struct Walk<'a> {
    lab: &'a Lab,
    model: Model,
    rng: Rng,
}

impl Walk<'_> {
    /// Applies one membership change to the test cluster and to the model of its expected state. Waits until the
    /// cluster matches the model.
    fn take(&mut self, step: Step) {
        self.model.take(step);
        match step {
            Step::Promote(node) => self.change_role(node, &["node", "promote"]),
            Step::Demote(node) => self.change_role(node, &["node", "demote"]),
            Step::Kill(node) => self.lab.fault(&["kill", &name(node)]),
            Step::Start(node) => self.start(node),
            Step::Join(node, membership) => self.join(node, membership),
            Step::Leave(node) => {
                self.leave(node);
                self.remove_node_objects(node);
            }
            Step::Remove(node) => {
                self.remove_node_objects(node);
                if self.model.is_up(node) {
                    self.leave(node);
                }
            }
        }
        self.wait_for_model();
    }

    /// Restarts a killed node. If the node was removed in the meantime, also makes it leave the cluster.
    fn start(&mut self, node: u8) {
        self.lab.fault(&["start", &name(node)]);
        if self.model.membership(node) == Membership::Out {
            self.leave(node);
        }
    }

    /// Returns a random running manager.
    fn manager_to_use(&mut self) -> u8 {
        let managers = self.model.managers_up();
        self.rng.pick(&managers)
    }

    fn change_role(&mut self, node: u8, words: &[&str]) {
        self.retry(&[], |lab, manager_to_use| {
            let id = ids(lab, node).pop().unwrap_or_default();
            lab.ctl_on(manager_to_use, &[words, &[&id]].concat())
        });
    }

    fn join(&mut self, node: u8, membership: Membership) {
        let role = if membership == Membership::Manager {
            "manager"
        } else {
            "worker"
        };
        self.retry(&["already part of a swarm"], |lab, manager_to_use| {
            let token = lab.ctl_on(manager_to_use, &["swarm", "join-token", "-q", role]);
            if token.code != 0 {
                return token;
            }
            let (own, to) = (address(node), format!("{}:2377", address(manager_to_use)));
            let join = [
                "swarm",
                "join",
                "--token",
                token.stdout.trim(),
                "--advertise-addr",
                &own,
                &to,
            ];
            lab.ctl_on(node, &join)
        });
    }

    fn leave(&mut self, node: u8) {
        self.retry(&["not part of a swarm"], |lab, _| {
            lab.ctl_on(node, &["swarm", "leave", "--force"])
        });
    }

    /// Runs `node rm --force` for every cluster node that has the hostname of the lab node `node`.
    fn remove_node_objects(&mut self, node: u8) {
        for id in ids(self.lab, node) {
            self.retry(&["not found"], |lab, manager_to_use| {
                lab.ctl_on(manager_to_use, &["node", "rm", "--force", &id])
            });
        }
    }

    /// Runs `attempt` against random managers until it succeeds or its error message contains one of the strings in
    /// `done`. Panics on timeout.
    fn retry(&mut self, done: &[&str], mut attempt: impl FnMut(&Lab, u8) -> CmdOutput) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let manager_to_use = self.manager_to_use();
            let ran = attempt(self.lab, manager_to_use);
            if ran.code == 0 || done.iter().any(|words| ran.stderr.contains(words)) {
                return;
            }
            assert!(Instant::now() < deadline, "{ran:?}");
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until every running manager reports the expected members, roles and number of reachable managers. Each
    /// manager must also report exactly one leader.
    fn wait_for_model(&self) {
        let (lab, model) = (self.lab, &self.model);
        lab.wait("the membership to match the model", || {
            model
                .managers_up()
                .into_iter()
                .all(|observer| self.matches_model(observer))
                .then_some(())
        });
    }

    fn matches_model(&self, observer: u8) -> bool {
        let Some(nodes) = self.lab.read(observer, "/nodes") else {
            return false;
        };
        let nodes = nodes.as_array().unwrap();
        let shown: BTreeSet<(u8, Membership)> = nodes
            .iter()
            .map(|node| {
                let manager = node["ManagerStatus"]["Addr"].is_string();
                (
                    number(node),
                    if manager {
                        Membership::Manager
                    } else {
                        Membership::Worker
                    },
                )
            })
            .collect();
        let leaders = nodes
            .iter()
            .filter(|node| node["ManagerStatus"]["Leader"] == true)
            .count();
        let reachable = nodes
            .iter()
            .filter(|node| node["ManagerStatus"]["Reachability"] == "reachable")
            .count();
        leaders == 1
            && shown.len() == nodes.len()
            && shown == self.model.members()
            && reachable == self.model.managers_up().len()
    }

    /// Restarts all killed nodes, and checks that every member serves traffic and that the cluster accepts writes.
    fn finish(&mut self) {
        for node in 1..=NODES {
            if !self.model.is_up(node) {
                self.take(Step::Start(node));
            }
        }
        let members: Vec<u8> = self.model.members().into_iter().map(|(node, _)| node).collect();
        let tasks = self.lab.wait("a task on each member", || {
            let tasks = self.lab.running("web");
            let on: BTreeSet<u8> = tasks.iter().map(|task| task.node).collect();
            (tasks.len() == members.len() && on == members.iter().copied().collect()).then_some(())?;
            Some(task_ids(self.lab, "web"))
        });
        for node in members {
            let to = on(node, 8080);
            self.lab.wait("every member to route to every task", || {
                let sample = || {
                    (0..40)
                        .map(|_| whoami(to).map(|answer| answer["task"].clone()))
                        .collect()
                };
                let reached: Result<BTreeSet<String>, _> = self.lab.client(sample);
                (reached.ok()? == tasks).then_some(())
            });
        }
        let create = [
            "service",
            "create",
            "--name",
            "last",
            "--replicas",
            "2",
            "mesh/whoami:1",
        ];
        let manager_to_use = self.manager_to_use();
        self.lab.ctl_on(manager_to_use, &create).ok();
    }
}

fn name(node: u8) -> String {
    node_name(node).to_string()
}

fn address(node: u8) -> String {
    node_name(node).address().to_string()
}

/// Returns the IDs of all entries in the cluster's node list whose hostname is that of lab node number `node`.
fn ids(lab: &Lab, node: u8) -> Vec<String> {
    let nodes = lab.cluster("/nodes");
    let same = nodes
        .as_array()
        .unwrap()
        .iter()
        .filter(|found| number(found) == node);
    same.map(|found| found["ID"].as_str().unwrap().to_owned())
        .collect()
}

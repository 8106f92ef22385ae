//! Tests node promotion and demotion, the events that they emit, and root CA rotation on a running cluster. The
//! commands are sent to both the leader and followers.

use std::io::{BufRead, BufReader, Lines};
use std::process::{ChildStdout, Command, Stdio};

use mesh_tests::KillOnDrop;
use serde_json::Value;

use crate::support::harness::{Lab, TIMEOUT, bin, number};
use crate::support::nodes::leader;

const MANAGERS: u8 = 3;
/// Node number of the only worker. It is the last node, so this is also the size of the cluster.
const WORKER: u8 = 4;

/// A running `meshctl events` process.
struct Listener {
    _child: KillOnDrop,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Listener {
    fn new(lab: &Lab, node: u8) -> Self {
        let host = format!("unix://{}", lab.socket(node).display());
        // `--since` replays past events, so the command prints a line at once. That line tells the test that the
        // subscription is active.
        let arguments = ["-H", &host, "events", "--filter", "type=node", "--since", "1"];
        let mut child = Command::new(bin().join("meshctl"))
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(lines.next().unwrap().unwrap().contains(" node create "));
        Self {
            _child: KillOnDrop(child),
            lines,
        }
    }

    /// Reads events until it finds an event that contains every string in `fragments`.
    fn wait_for_event(&mut self, fragments: &[&str]) {
        let has_all = |line: &String| fragments.iter().all(|fragment| line.contains(fragment));
        let found = self.lines.by_ref().map(Result::unwrap).find(has_all);
        assert!(
            found.is_some(),
            "the event stream ended without an event containing {fragments:?}"
        );
    }
}

fn managers(lab: &Lab) -> Vec<u8> {
    let nodes = lab.cluster("/nodes");
    let managers = nodes
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["ManagerStatus"].is_object());
    let mut managers: Vec<u8> = managers.map(number).collect();
    managers.sort_unstable();
    managers
}

fn all_reachable(lab: &Lab) -> bool {
    let nodes = lab.cluster("/nodes");
    let mut managers = nodes
        .as_array()
        .unwrap()
        .iter()
        .map(|node| &node["ManagerStatus"]);
    managers.all(|status| status.is_null() || status["Reachability"] == "reachable")
}

#[test]
#[ignore = "slow"]
fn promotion_and_demotion_via_any_manager_emit_events() {
    let lab = Lab::with_managers("operate", WORKER, MANAGERS);
    assert_eq!(leader(&lab), 1);
    let mut listener = Listener::new(&lab, 2);
    assert_eq!(
        lab.ctl_on(3, &["node", "promote", "n4"]).ok(),
        "Node n4 promoted to a manager in the swarm.\n"
    );
    assert_eq!(
        managers(&lab),
        [1, 2, 3, 4],
        "n4 should be a manager when `node promote` returns"
    );
    listener.wait_for_event(&["name=n4", "role.old=worker", "role.new=manager"]);

    assert_eq!(
        lab.ctl_on(1, &["node", "demote", "self"]).ok(),
        "Manager self demoted in the swarm.\n"
    );
    assert_eq!(managers(&lab), [2, 3, 4]);
    let refused = lab.ctl_on(1, &["node", "ls"]);
    assert!(
        refused.code == 1 && refused.stderr.contains("Worker nodes can't be used"),
        "{refused:?}"
    );
    listener.wait_for_event(&["leader.old=false", "leader.new=true"]);
    let now = leader(&lab);
    assert_ne!(now, 1);

    lab.fault(&["kill", &format!("n{now}")]);
    if now != 2 {
        listener.wait_for_event(&[&format!("name=n{now}"), "state.new=down"]);
    }
    lab.fault(&["start", &format!("n{now}")]);
    lab.wait("every manager to be reachable", || {
        all_reachable(&lab).then_some(())
    });
    assert_eq!(
        lab.ctl_on(4, &["node", "demote", "n4"]).ok(),
        "Manager n4 demoted in the swarm.\n"
    );
    assert_eq!(managers(&lab), [2, 3]);
}

#[test]
fn root_ca_can_be_rotated_while_cluster_is_running() {
    let lab = Lab::with_managers("root", WORKER, MANAGERS);
    let old = lab.ctl(&["swarm", "ca"]).ok();
    let new = lab.ctl_on(2, &["swarm", "ca", "--rotate"]).ok();
    assert!(
        new.starts_with("-----BEGIN CERTIFICATE-----\n") && new != old,
        "{new}"
    );
    assert_eq!(lab.ctl_on(3, &["swarm", "ca"]).ok(), new);
    for node in lab.cluster("/nodes").as_array().unwrap() {
        let root = node["Description"]["TLSInfo"]["TrustRoot"].as_str().unwrap();
        assert_eq!(
            (root.trim(), &node["Status"]["State"]),
            (new.trim(), &Value::from("ready"))
        );
    }
    // Check that a new node can join after the root CA rotation. This requires the join token to contain the digest of
    // the new root certificate.
    assert_eq!(lab.lab(&["add"]).ok(), "n5\n");
}

#[test]
#[ignore = "slow"]
fn promoted_node_serves_requests_as_soon_as_leader_lists_it() {
    let lab = Lab::up("promoted", 2);
    for _ in 0..5 {
        lab.must("node promote --detach n2");
        let deadline = std::time::Instant::now() + TIMEOUT;
        // Poll without sleeping, to hit the few milliseconds in which the leader knows of the promotion but n2 does
        // not.
        while lab.api(1, "/nodes/n2")["ManagerStatus"].is_null() {
            assert!(std::time::Instant::now() < deadline, "n2 should become a manager");
        }
        lab.api(2, "/services");
        lab.ctl_on(2, &["node", "demote", "self"]).ok();
    }
}

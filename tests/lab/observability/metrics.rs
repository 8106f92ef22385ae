//! Tests the Prometheus metrics of nodes and of the cluster, and the context in log lines.

use crate::support::harness::Lab;
use crate::support::metrics::{PORT, value};
use crate::support::nodes::on;
use crate::support::traffic::{get, responders, whoami};

#[test]
fn metrics_endpoint_has_values_for_traffic_tasks_and_cluster_state() {
    let lab = Lab::up("metrics", 2);
    let scrape = |node| lab.client(|| get(on(node, PORT), "/metrics")).unwrap();
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let packets = "mesh_dataplane_packets_total{path=\"ingress-local\"}";
    let before = value(&scrape(2), packets).unwrap();
    assert_eq!(lab.client(|| responders(20, || whoami(on(2, 8080)))).len(), 2);
    lab.wait("the packet counter of n2 to increase", || {
        value(&scrape(2), packets).filter(|now| *now >= before + 20.0)
    });
    let worker = scrape(2);
    assert_eq!(
        value(&worker, "mesh_node_tasks{state=\"running\"}"),
        Some(1.0),
        "{worker}"
    );
    assert_eq!(value(&worker, "swarm_node_manager"), Some(0.0), "{worker}");

    let nowhere = ["--constraint", "node.hostname==nobody", "mesh/whoami:1"];
    lab.ctl(&[&["service", "create", "-d", "--name", "waits"], &nowhere[..]].concat())
        .ok();
    let manager = lab.wait("the unschedulable service to appear in the metrics", || {
        let text = scrape(1);
        (value(&text, "mesh_service_missing_tasks{service=\"waits\"}") == Some(1.0)).then_some(text)
    });
    for (series, expected) in [
        ("swarm_manager_leader", 1.0),
        ("swarm_manager_nodes{state=\"ready\"}", 2.0),
        ("mesh_cluster_tasks{state=\"running\"}", 2.0),
    ] {
        assert_eq!(value(&manager, series), Some(expected), "{series} in {manager}");
    }
    assert!(
        value(&manager, "swarm_raft_transaction_latency_seconds_count").unwrap() > 0.0,
        "{manager}"
    );
}

#[test]
#[ignore = "slow"]
fn log_lines_name_their_task_or_node_connection() {
    let level = [("MESHD_LOG_LEVEL", "info,mesh_agent=debug,mesh_manager=debug")];
    let lab = Lab::with_env("spans", &["--nodes", "1"], &level);
    lab.ctl(&["service", "create", "--name", "web", "mesh/whoami:1"])
        .ok();
    let log = String::from_utf8(lab.log(1)).unwrap();
    for (span, event) in [
        ("task{name=web.1.", "task operation finished"),
        ("session{manager=", "manager session established"),
        ("connection{from=", "agent session opened"),
    ] {
        assert!(
            log.lines()
                .any(|line| line.contains(span) && line.contains(event)),
            "{span}: {log}"
        );
    }
}

//! What Prometheus reads of a node and its cluster.

use crate::harness::Lab;
use crate::ingress::on;
use crate::traffic::{get, met, whoami};

/// Where the nodes of a lab serve their metrics.
const PORT: u16 = 9323;

/// The value of a series, which is given as it stands in the text.
fn value(text: &str, series: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn a_scrape_tells_of_traffic_tasks_and_the_cluster() {
    let lab = Lab::up("metrics", 2);
    let scrape = |node| lab.client(|| get(on(node, PORT), "/metrics")).unwrap();
    lab.ctl(&["service", "create", "--name", "web", "--replicas", "2", "-p", "8080:80", "mesh/whoami:1"])
        .ok();
    let packets = "mesh_dataplane_packets_total{path=\"ingress-local\"}";
    let before = value(&scrape(2), packets).unwrap();
    assert_eq!(lab.client(|| met(20, || whoami(on(2, 8080)))).len(), 2);
    lab.wait("packets of n2", || value(&scrape(2), packets).filter(|now| *now >= before + 20.0));
    let worker = scrape(2);
    assert_eq!(value(&worker, "mesh_node_tasks{state=\"running\"}"), Some(1.0), "{worker}");
    assert_eq!(value(&worker, "swarm_node_manager"), Some(0.0), "{worker}");

    let nowhere = ["--constraint", "node.hostname==nobody", "mesh/whoami:1"];
    lab.ctl(&[&["service", "create", "-d", "--name", "waits"], &nowhere[..]].concat()).ok();
    let manager = lab.wait("the service that waits", || {
        let text = scrape(1);
        (value(&text, "mesh_service_missing_tasks{service=\"waits\"}") == Some(1.0)).then_some(text)
    });
    for (series, expected) in [
        ("swarm_manager_leader", 1.0),
        ("swarm_manager_nodes{state=\"ready\"}", 2.0),
        ("mesh_cluster_degraded_services", 1.0),
        ("mesh_cluster_tasks{state=\"running\"}", 2.0),
    ] {
        assert_eq!(value(&manager, series), Some(expected), "{series} in {manager}");
    }
    assert!(value(&manager, "swarm_raft_transaction_latency_seconds_count").unwrap() > 0.0, "{manager}");
}

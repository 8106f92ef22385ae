//! Tests the diagnostics of `meshctl doctor`. Also tests `meshctl swarm upgrade` when all nodes run the same release.

use std::time::Instant;

use mesh_core::version::VersionRange;

use crate::harness::Lab;

#[test]
fn doctor_reports_blocked_ports_and_unreachable_nodes() {
    let lab = Lab::up("doctor", 3);
    lab.wait_converged();
    let paths = lab.must("doctor --format {{.Path}}/{{.Encrypted}}/{{.MTU}}/{{.Status}}");
    assert_eq!(paths, "direct/no/1500/ok\n".repeat(6));
    let status =
        lab.must("swarm upgrade status --format {{.Hostname}}/{{.EngineVersion}}/{{.ClusterVersion}}");
    let (release, version) = (env!("CARGO_PKG_VERSION"), VersionRange::SUPPORTED.max);
    assert_eq!(status, [1, 2, 3].map(|node| format!("n{node}/{release}/{version}\n")).concat());
    assert!(lab.must("swarm upgrade finalize").contains(&format!("already runs at version {version}")));
    let firewall = "table ip f { chain i { type filter hook input priority 0; ip saddr 192.0.2.12 udp dport 4789 drop; }; }";
    lab.lab(&["exec", "n3", "--", "nft", firewall]).ok();
    let (begun, ran) = (Instant::now(), lab.ctl(&["doctor"]));
    println!("after {:?}:\n{}{}", begun.elapsed(), ran.stdout, ran.stderr);
    assert_eq!((ran.code, ran.stdout.matches(" ok").count()), (1, 4));
    assert!(
        ran.stderr.contains("n2 to n3 (192.0.2.13): no response on 4789/udp") && !ran.stderr.contains("7946")
    );
    assert_eq!(ran.stdout.matches(" unreachable ").count(), 2);
    assert!(lab.ctl_on(3, &["doctor"]).stderr.contains("n3 to 192.0.2.12: no response on 4789/udp"));
    lab.fault(&["kill", "n3"]);
    assert!(lab.ctl(&["doctor"]).stderr.contains("n3: not checked"));
    lab.fault(&["crash", "n3"]);
    lab.wait("doctor to report that n3 is down", || {
        let findings = lab.ctl(&["doctor"]).stderr;
        (findings.contains("is down and does not respond") && !findings.contains("allow this")).then_some(())
    });
    lab.fault(&["kill", "n1"]);
    lab.wait("doctor on a worker to report the unreachable manager", || {
        lab.ctl_on(2, &["doctor"]).stderr.contains(":2377").then_some(())
    });
}

//! Tests the diagnostics of `meshctl doctor`. Also tests `meshctl swarm upgrade` when all nodes run the same release.

use std::time::Instant;

use mesh_model::version::VersionRange;

use crate::support::harness::Lab;

#[test]
fn doctor_reports_blocked_ports_and_unreachable_nodes() {
    let lab = Lab::up("doctor", 3);
    lab.wait_converged();
    let paths = lab.must("doctor --paths --format {{.Path}}/{{.Encrypted}}/{{.MTU}}/{{.Status}}");
    assert_eq!(paths, "direct/no/1500/ok\n".repeat(6));
    let shown = lab.must("doctor");
    assert!(
        shown.contains("node n1: if this node is lost") && shown.contains("loses its quorum"),
        "{shown}"
    );
    assert!(
        shown.ends_with("Checked 3 nodes and 6 network paths, and found no problems.\n"),
        "{shown}"
    );
    let status =
        lab.must("swarm upgrade status --format {{.Hostname}}/{{.EngineVersion}}/{{.ClusterVersion}}");
    let (release, version) = (env!("CARGO_PKG_VERSION"), VersionRange::SUPPORTED.max);
    assert_eq!(
        status,
        [1, 2, 3]
            .map(|node| format!("n{node}/{release}/{version}\n"))
            .concat()
    );
    assert!(
        lab.must("swarm upgrade finalize")
            .contains(&format!("already runs at version {version}"))
    );
    let firewall = "table ip f { chain i { type filter hook input priority 0; ip saddr 192.0.2.12 udp dport 4789 drop; }; }";
    lab.lab(&["exec", "n3", "--", "nft", firewall]).ok();
    let (begun, ran) = (Instant::now(), lab.ctl(&["doctor", "--paths"]));
    println!("after {:?}:\n{}{}", begun.elapsed(), ran.stdout, ran.stderr);
    assert_eq!((ran.code, ran.stdout.matches(" ok").count()), (1, 4));
    assert!(
        ran.stderr
            .contains("n2 to n3 (192.0.2.13): no response on 4789/udp")
            && !ran.stderr.contains("7946")
    );
    assert_eq!(ran.stdout.matches(" unreachable ").count(), 2);
    assert!(
        lab.ctl_on(3, &["doctor"])
            .stdout
            .contains("n3 to 192.0.2.12: no response on 4789/udp")
    );
    lab.fault(&["kill", "n3"]);
    assert!(lab.ctl(&["doctor"]).stdout.contains("node n3: "));
    lab.fault(&["crash", "n3"]);
    lab.wait("doctor to report that n3 is down", || {
        let findings = lab.ctl(&["doctor"]).stdout;
        (findings.contains("node n3: is down (") && !findings.contains("allow this")).then_some(())
    });
    lab.fault(&["kill", "n1"]);
    lab.wait("doctor on a worker to report the unreachable manager", || {
        lab.ctl_on(2, &["doctor"]).stdout.contains(":2377").then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn doctor_reports_stuck_switch_and_relayed_paths() {
    let lab = Lab::up("relayed", 3);
    let block = |filter: &str| {
        let rules = format!(
            "flush ruleset; table inet f {{ chain i {{ type filter hook input priority 0; {filter} drop; }}; }}"
        );
        lab.lab(&["exec", "n3", "--", "nft", &rules]).ok();
    };
    let wait = |code, path: &str, finding: &str| {
        lab.wait(&format!("doctor to show {path:?} and {finding:?}"), || {
            let ran = lab.ctl(&[
                "doctor",
                "--paths",
                "--format",
                "{{.From}} {{.Path}} {{.Encrypted}}",
            ]);
            let is_shown = ran.code == code && ran.stdout.contains(path) && ran.stderr.contains(finding);
            (is_shown && !ran.stderr.contains("4789")).then_some(())
        });
    };
    block("udp dport 7946");
    std::thread::scope(|scope| {
        scope.spawn(|| lab.must("swarm update --encryption on"));
        wait(
            1,
            "n2 direct partly",
            "has not finished (stage preparing); n1 gets no reply from n3",
        );
        block("ip saddr 192.0.2.12 drop; ip6 saddr 2001:db8::12");
    });
    wait(0, "n2 relayed via n1 yes", "allow or forward 7946/udp");
    block("meta l4proto udp");
    wait(
        1,
        "n2 unreachable yes",
        "n1 to n3 (192.0.2.13): no response through the encrypted tunnel",
    );
    assert_eq!(lab.must("node ls --format {{.Path}}"), "-\ndirect\nunreachable\n");
}

//! Tests the cluster-wide commands `flow ls`, `flow watch` and `capture`. Most of these commands are sent to a manager
//! that is not the leader.

use std::collections::BTreeSet;
use std::fs;

use tempfile::NamedTempFile;

use crate::support::cli::Background;
use crate::support::harness::Lab;
use crate::support::nodes::on;
use crate::support::traffic::{responders, whoami, whoami_udp};

#[test]
#[ignore = "slow"]
fn output_of_flow_ls_covers_all_nodes_and_identifies_missing_nodes() {
    let lab = Lab::with_managers("flows", 3, 2);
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
    let watch = Background::start(
        &lab,
        &[
            "flow",
            "watch",
            "-f",
            "event=new",
            "--format",
            "{{.Node}} {{.Event}} {{.Task}}",
        ],
    );
    for node in 1..=3 {
        lab.wait("flow events from each node", || {
            lab.client(|| responders(6, || whoami(on(1, 8080))));
            watch.output_containing(&format!("n{node} new web."))
        });
    }
    let list = |node, flags: &[&str]| {
        lab.ctl_on(
            node,
            &[&["flow", "ls", "--format", "{{.Node}}:{{.Service}}"], flags].concat(),
        )
    };
    let seen = |node, flags: &[&str]| {
        let listed = list(node, flags).ok();
        Vec::from_iter(listed.lines().collect::<BTreeSet<_>>()).join(" ")
    };
    assert_eq!(seen(2, &["-f", "port=8080"]), "n1:web n2:web n3:web");
    assert_eq!(seen(2, &["-f", "node=n3"]), "n3:web");
    assert_eq!(seen(2, &["-f", "protocol=udp"]), "");
    assert_eq!([seen(2, &["--local"]), seen(3, &[])], ["n2:web", "n3:web"]);
    assert_eq!(
        list(2, &["--since", "1h"]).stderr,
        "",
        "a young cluster has lost no flows"
    );
    assert!(
        list(2, &["-f", "node=n9"])
            .stderr
            .contains("Invalid filter 'node=n9'")
    );
    lab.client(|| responders(60, || whoami(on(1, 8080))));
    let few = list(2, &["--limit", "3"]);
    assert!(
        few.stdout.lines().count() == 3 && few.stderr.contains("n3: the list is limited to 1 of"),
        "{few:?}"
    );

    let dataplane = &lab.api(3, "/info")["Dataplane"];
    assert!(dataplane["MapBytes"].as_u64().unwrap() > 1 << 20, "{dataplane}");
    let info = lab.ctl_on(3, &["info"]).ok();
    assert!(info.contains(" Published Ports: 1 (3 backends)\n"), "{info}");

    lab.fault(&["stop", "n3"]);
    let gap = "WARNING: node n3: flows are missing: the node is down\n";
    assert!(
        !lab.wait("a warning about the unresponsive node", || watch
            .output_containing(gap))
            .contains(" closed ")
    );
    assert_eq!(
        (list(2, &[]).stderr.as_str(), seen(2, &[]).as_str()),
        (gap, "n1:web n2:web")
    );
    for fault in ["start", "kill", "start"] {
        lab.fault(&[fault, "n3"]);
    }
    lab.wait("a warning about the restart", || {
        list(2, &["--since", "1h"])
            .stderr
            .contains("because meshd has restarted")
            .then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn packet_capture_on_another_node_runs_until_client_exits() {
    let lab = Lab::with_managers("capture", 3, 2);
    let create =
        "service create --name web --constraint node.hostname==n3 -p 8080:80 -p 8080:80/udp mesh/whoami:1";
    lab.ctl(&create.split(' ').collect::<Vec<_>>()).ok();
    let start = |flags: &[&str]| {
        let capture = Background::start(&lab, &[&["capture", "web.1"], flags].concat());
        lab.wait("the capture to start", || capture.output_containing("Capturing"));
        capture
    };
    let file = NamedTempFile::new().unwrap();
    let mut saved = start(&["-p", "80", "-c", "2", "-o", file.path().to_str().unwrap()]);
    let (all, other_port) = (start(&["--text"]), start(&["--text", "-p", "81"]));
    lab.client(|| whoami_udp(on(1, 8080)).and_then(|_| whoami(on(1, 8080))))
        .unwrap();
    let lines = lab.wait("the capture to show the TCP handshake", || {
        all.output_containing("[SYN,ACK]")
    });
    assert!(
        lines.contains(" in  tcp 192.0.2.200:") && lines.contains(" out udp 10."),
        "{lines}"
    );

    assert!(
        lab.wait("the capture to exit at its packet limit", || saved
            .child
            .try_wait()
            .unwrap())
            .success()
    );
    let pcap = fs::read(file.path()).unwrap();
    let length = |record: &[u8]| 16 + usize::from(u16::from_be_bytes([record[10], record[11]]));
    let (request, reply) = pcap[24..].split_at(length(&pcap[24..]));
    assert_eq!(
        (&pcap[..4], reply.len()),
        (&[0xa1, 0xb2, 0xc3, 0xd4][..], length(reply))
    );
    assert_eq!([&request[44..48], &reply[48..52]], [[192, 0, 2, 200]; 2]);

    let more: Vec<_> = (0..6).map(|_| start(&["--text"])).collect();
    let refused = Background::start(&lab, &["capture", "web.1"]);
    lab.wait("the ninth capture to be rejected", || {
        refused.output_containing("8 other captures")
    });
    drop((more, all));
    let task = lab.running("web").remove(0);
    let sockets = || {
        fs::read_to_string("/proc/thread-self/net/packet")
            .unwrap()
            .lines()
            .count()
            - 1
    };
    lab.wait("captures without a client to close their sockets", || {
        (lab.inside_task(3, &task.id, sockets) == 1).then_some(())
    });
    lab.ctl(&["kill", "web.1"]).ok();
    lab.wait("the capture to end with its task", || {
        other_port.output_containing("The task has ended. Packets captured: 0,")
    });
}

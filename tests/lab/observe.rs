//! The traffic of the whole cluster, seen from a manager that does not lead.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command};

use tempfile::NamedTempFile;

use crate::harness::{Lab, bin};
use crate::ingress::on;
use crate::traffic::{met, whoami, whoami_udp};

/// A meshctl at n2 that runs beside the test, and is ended with this value.
struct Background {
    child: Child,
    written: NamedTempFile,
}

impl Background {
    fn start(lab: &Lab, arguments: &[&str]) -> Self {
        let written = NamedTempFile::new().unwrap();
        let file = || written.as_file().try_clone().unwrap();
        let mut command = Command::new(bin().join("meshctl"));
        command.args(["-H", &format!("unix://{}", lab.socket(2).display())]).args(arguments);
        Self { child: command.stdout(file()).stderr(file()).spawn().unwrap(), written }
    }

    /// All that it has written, once `text` is in that.
    fn said(&self, text: &str) -> Option<String> {
        fs::read_to_string(self.written.path()).ok().filter(|all| all.contains(text))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn flows_of_all_nodes_are_seen_from_any_manager_and_gaps_are_told() {
    let lab = Lab::with_managers("flows", 3, 2);
    lab.ctl(&["service", "create", "--name", "web", "--mode", "global", "-p", "8080:80", "mesh/whoami:1"])
        .ok();
    let watch = Background::start(
        &lab,
        &["flow", "watch", "-f", "event=new", "--format", "{{.Node}} {{.Event}} {{.Task}}"],
    );
    for node in 1..=3 {
        lab.wait("events of each node", || {
            lab.client(|| met(6, || whoami(on(1, 8080))));
            watch.said(&format!("n{node} new web."))
        });
    }
    let list = |node, flags: &[&str]| {
        lab.ctl_on(node, &[&["flow", "ls", "--format", "{{.Node}}:{{.Service}}"], flags].concat())
    };
    let seen = |node, flags: &[&str]| {
        let listed = list(node, flags).ok();
        Vec::from_iter(listed.lines().collect::<BTreeSet<_>>()).join(" ")
    };
    assert_eq!(seen(2, &["-f", "port=8080"]), "n1:web n2:web n3:web");
    assert_eq!(seen(2, &["-f", "node=n3"]), "n3:web");
    assert_eq!(seen(2, &["-f", "protocol=udp"]), "");
    assert_eq!([seen(2, &["--local"]), seen(3, &[])], ["n2:web", "n3:web"]);
    assert!(list(2, &["-f", "node=n9"]).stderr.contains("Invalid filter 'node=n9'"));
    lab.client(|| met(60, || whoami(on(1, 8080))));
    let few = list(2, &["--limit", "3"]);
    assert!(few.stdout.lines().count() == 3 && few.stderr.contains("n3: only 1 of its flows"), "{few:?}");

    let held = &lab.api(3, "/info")["Dataplane"];
    assert!(held["MapBytes"].as_u64().unwrap() > 1 << 20, "{held}");
    let info = lab.ctl_on(3, &["info"]).ok();
    assert!(info.contains(" Published Ports: 1 (3 backends)\n"), "{info}");

    lab.fault(&["stop", "n3"]);
    let gap = "WARNING: node n3: its flows are missing: it is down\n";
    assert!(!lab.wait("word of the silent node", || watch.said(gap)).contains(" closed "));
    assert_eq!((list(2, &[]).stderr.as_str(), seen(2, &[]).as_str()), (gap, "n1:web n2:web"));
}

#[test]
fn a_tasks_packets_are_captured_from_any_manager_no_longer_than_they_are_read() {
    let lab = Lab::with_managers("capture", 3, 2);
    let create =
        "service create --name web --constraint node.hostname==n3 -p 8080:80 -p 8080:80/udp mesh/whoami:1";
    lab.ctl(&create.split(' ').collect::<Vec<_>>()).ok();
    let start = |flags: &[&str]| {
        let capture = Background::start(&lab, &[&["capture", "web.1"], flags].concat());
        lab.wait("the capture's beginning", || capture.said("Capturing"));
        capture
    };
    let file = NamedTempFile::new().unwrap();
    let mut saved = start(&["-p", "80", "-c", "2", "-o", file.path().to_str().unwrap()]);
    let (all, other_port) = (start(&["--text"]), start(&["--text", "-p", "81"]));
    lab.client(|| whoami_udp(on(1, 8080)).and_then(|_| whoami(on(1, 8080)))).unwrap();
    let lines = lab.wait("the handshake", || all.said("[SYN,ACK]"));
    assert!(lines.contains(" in  tcp 192.0.2.200:") && lines.contains(" out udp 10."), "{lines}");

    assert!(lab.wait("the count", || saved.child.try_wait().unwrap()).success());
    let pcap = fs::read(file.path()).unwrap();
    let length = |record: &[u8]| 16 + usize::from(u16::from_be_bytes([record[10], record[11]]));
    let (request, reply) = pcap[24..].split_at(length(&pcap[24..]));
    assert_eq!((&pcap[..4], reply.len()), (&[0xa1, 0xb2, 0xc3, 0xd4][..], length(reply)));
    assert_eq!([&request[44..48], &reply[48..52]], [[192, 0, 2, 200]; 2]);

    let more: Vec<_> = (0..6).map(|_| start(&["--text"])).collect();
    let refused = Background::start(&lab, &["capture", "web.1"]);
    lab.wait("the refusal", || refused.said("8 other captures"));
    drop((more, all));
    let task = lab.running("web").remove(0);
    let sockets = || fs::read_to_string("/proc/thread-self/net/packet").unwrap().lines().count() - 1;
    lab.wait("the end of what nobody reads", || (lab.inside_task(3, &task.id, sockets) == 1).then_some(()));
    lab.ctl(&["kill", "web.1"]).ok();
    lab.wait("the end with the task", || other_port.said("The task has ended. Packets captured: 0,"));
}

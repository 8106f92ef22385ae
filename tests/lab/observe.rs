//! The traffic of the whole cluster, seen from a manager that does not lead.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command};

use tempfile::NamedTempFile;

use crate::harness::{Lab, bin};
use crate::ingress::on;
use crate::traffic::{met, whoami};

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

//! Tests that past flows, and the logs and events of crashed tasks, can be found through any manager.

use std::collections::BTreeSet;
use std::io::Read;
use std::net::{SocketAddrV4, TcpListener, TcpStream};

use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, count};
use crate::support::policy::is_served;
use crate::support::tasks::{inside, lab_with_network, start};

/// Opens `count` connections, one after the other. The server closes each one first, so the client's ports stay free.
fn connect_many(listener: &TcpListener, to: SocketAddrV4, count: usize) {
    for _ in 0..count {
        let mut client = TcpStream::connect(to).unwrap();
        drop(listener.accept().unwrap());
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }
}

#[test]
#[ignore = "slow"]
fn denied_connection_is_found_after_100_000_successful_ones() {
    let lab = lab_with_network("history");
    let (app, db) = (start(&lab, "app", 2, ""), start(&lab, "db", 2, ""));
    start(&lab, "admin", 2, "--label mesh.allow=db");
    lab.wait_converged();
    let listener = inside(&lab, &db, || TcpListener::bind("0.0.0.0:7000").unwrap());
    let _open = inside(&lab, &app, || {
        assert!(!is_served(TcpStream::connect((addresses("admin")[0], 80))));
        let to = SocketAddrV4::new(addresses("db")[0], 7000);
        let open = (TcpStream::connect(to).unwrap(), listener.accept().unwrap());
        connect_many(&listener, to, 100_000);
        open
    });

    let open =
        lab.must("flow ls -f node=n2 --limit 1 --rtt --format {{.State}},{{.Retransmissions}},{{.RTT}}");
    assert!(
        open.starts_with("established,0,") && open.trim().ends_with("ms"),
        "{open}"
    );

    lab.must("service rm app admin");
    lab.wait_converged();
    let format = "{{.Node}} {{.Event}} {{.Source}} {{.Service}} {{.Reason}}";
    let list =
        |flags: &[&str]| lab.ctl(&[&["flow", "ls", "--format", format, "--since", "1h"], flags].concat());
    let denied = "n2 dropped app.1 admin policy-allow";
    let all = list(&[]);
    let lines: BTreeSet<_> = all.stdout.lines().map(str::trim).collect();
    assert!(
        lines.contains(denied) && lines.contains("n2 closed app.1 db"),
        "{lines:?} {}",
        all.stderr
    );
    assert!(
        all.stderr.contains("node n2: some successful flows before"),
        "{}",
        all.stderr
    );
    let failures = list(&["-f", "reason=policy-allow"]);
    assert_eq!(failures.stdout.trim(), denied);
    assert!(!failures.stderr.contains("overwritten"), "{failures:?}");
    assert_eq!(list(&["--until", "30m"]).ok(), "");
}

#[test]
#[ignore = "slow"]
fn crashes_are_found_after_task_history_has_dropped_them() {
    let lab = Lab::with_managers("crashes", 3, 2);
    lab.must("swarm update --task-history-limit 2");
    lab.must(
        "service create -q --name web --restart-delay 10ms --constraint node.hostname==n3 mesh/whoami:1",
    );
    let mut crashed = Vec::new();
    for _ in 0..count(3, 7) {
        let task = lab.wait("a new task", || {
            lab.running("web").pop().filter(|it| !crashed.contains(&it.id))
        });
        lab.must("kill web.1");
        crashed.push(task.id);
    }
    lab.wait("the first task to be pruned", || {
        (lab.ctl(&["inspect", &crashed[0]]).code != 0).then_some(())
    });

    let logs = |flags: &[&str]| lab.ctl_on(2, &[&["service", "logs", "--no-trunc", "web"], flags].concat());
    let shows = |flags: &[&str], task: &str| {
        let output = logs(flags);
        assert_eq!(output.code, 0, "{output:?}");
        (output.stdout + &output.stderr).contains(&format!("web.1.{task}@n3 "))
    };
    assert!(
        crashed.iter().all(|task| shows(&["--since", "1h"], task)),
        "{:?}",
        logs(&["--since", "1h"])
    );
    let of_slot = lab.ctl(&["logs", "--no-trunc", "--since", "1h", "web.1"]);
    assert!(
        format!("{of_slot:?}").contains(&format!("web.1.{}@n3 ", crashed[0])),
        "{of_slot:?}"
    );
    assert!(!shows(&[], &crashed[0]) && !shows(&["--since", "0s"], &crashed[0]));

    let format = "{{with .Actor.Attributes}}{{.task}} {{.node}} {{.exitCode}}{{end}}";
    let events = [
        "events",
        "-f",
        "event=task_failed",
        "--since",
        "1h",
        "--until",
        "0s",
        "--format",
        format,
    ];
    let expected: Vec<_> = crashed
        .iter()
        .map(|task| format!("web.1.{task} n3 137"))
        .collect();
    lab.wait("an event for each crash", || {
        lab.ctl_on(2, &events).ok().lines().eq(&expected).then_some(())
    });
    assert_eq!(
        lab.ctl(&events).stderr,
        "",
        "the first manager has seen all events"
    );

    lab.fault(&["stop", "n3"]);
    let partial = logs(&["--since", "1h"]);
    assert!(
        partial.code == 1 && partial.stderr.contains("node n3: "),
        "{partial:?}"
    );

    lab.fault(&["kill", "n1"]);
    lab.fault(&["start", "n1"]);
    lab.wait("a warning about lost events", || {
        lab.ctl(&events).stderr.contains("may be missing").then_some(())
    });
}

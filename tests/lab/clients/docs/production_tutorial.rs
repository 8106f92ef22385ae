//! Runs the commands of the tutorial "From a compose file to production", and compares their output with the page.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::docs::REPOSITORY;
use crate::support::harness::Lab;
use crate::support::notifications::NOTIFICATION_TIMEOUT;
use crate::support::tutorial::compare::compare;
use crate::support::tutorial::pattern::Bindings;

const PAGE: &str = include_str!("../../../../docs/getting-started/tutorial.md");
const COMPOSE_FILE: &str = include_str!("../../../../docs/examples/tutorial/compose.yaml");

/// The parts of the page's output that differ between runs, each with the pattern that replaces it.
const VARIABLE: [(&str, &str); 13] = [
    (" ...", " <*>"),
    ("7rav5ew31z34nkgiee4pkyrzk", "<id>"),
    ("2027-01-04T14:30:46Z   n1", "<*>Z <node>"),
    ("notes_web.1", "notes_web.<number>"),
    ("10.248.1.2:", "10.248.1.<number>:"),
    ("leader n1", "leader <node>"),
    ("mesh on n1", "mesh on <node>"),
    ("49 seconds", "<*>"),
    ("20270104T143246Z", "<number>T<number>Z"),
    ("345.2MiB", "<*>"),
    ("about a minute ago", "<ago>"),
    ("48 seconds ago", "<ago>"),
    ("4 seconds ago", "<ago>"),
];

/// Parts of the commands that are repeated until their output matches, because the reader waits before running them.
const RETRIED: [&str; 6] = [
    "meshctl volume ls",
    "meshctl flow ls",
    "meshctl notify set",
    "meshctl status",
    " messages.txt",
    "SELECT",
];

/// Parts of the output of the commands that must exit with status 1.
const FAILURES: [&str; 2] = ["has failed", "problem found"];

/// Returns each command in the `console` blocks of `page`, with the patterns for the non-empty lines of its output.
fn steps(page: &str) -> Vec<(String, Vec<String>)> {
    let mut steps: Vec<(String, Vec<String>)> = Vec::new();
    let page = page.replace("\\\n", "");
    let blocks = page
        .split("```")
        .filter_map(|block| block.strip_prefix("console\n"))
        // `tests/lab/cluster/node_add.rs` and `tests/vm/fresh.sh` test the commands for real machines.
        .filter(|block| !block.starts_with("laptop$ "));
    for line in blocks.flat_map(str::lines).filter(|line| !line.is_empty()) {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push((command.to_owned(), Vec::new()));
        } else {
            let pattern = VARIABLE
                .iter()
                .fold(line.to_owned(), |line, (from, to)| line.replace(*from, to));
            steps.last_mut().unwrap().1.push(pattern);
        }
    }
    steps
}

/// Runs `script` in the repository. Fails if its output or exit code differs from what `expected` shows.
fn check(lab: &Lab, script: &str, expected: &[String]) -> Result<(), String> {
    let ran = lab.shell(REPOSITORY, script);
    let fails = expected
        .iter()
        .any(|line| FAILURES.iter().any(|text| line.contains(text)));
    let actual: Vec<_> = ran
        .stdout
        .lines()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
        .collect();
    let outcome = if ran.code == i32::from(fails) {
        compare(expected, &actual, &mut Bindings::new())
    } else {
        Err(format!("unexpected exit code {}", ran.code))
    };
    outcome.map_err(|difference| format!("{difference}\n--- actual\n{}", ran.stdout))
}

#[test]
#[ignore = "takes about seven minutes; run with `make test-full PARTS=tutorial`"]
fn tutorial_commands_print_the_documented_output() {
    assert!(
        PAGE.contains(COMPOSE_FILE),
        "the tutorial shows a different compose file than it deploys"
    );
    let dir = tempfile::tempdir().unwrap();
    // restic's user must be able to reach the backups.
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    let lab = Lab::reserve("notes");
    let page = PAGE
        .replace("/tmp/notes", &format!("{}/notes", dir.path().display()))
        .replace("/lab/lab/", "/lab/$MESH_LAB/");
    // Each command gets a new shell, which first repeats the earlier commands that changed the shell's state.
    let mut prelude = "set +x; exec 2>&1; umask 022; export no_proxy='*'".to_owned();
    // The binaries under test are already on the `PATH`.
    for (command, expected) in steps(&page)
        .into_iter()
        .filter(|(command, _)| command != "make install")
    {
        let (script, begun) = (format!("{prelude}\n{command}"), Instant::now());
        let can_retry = RETRIED.iter().any(|text| command.contains(text));
        while let Err(difference) = check(&lab, &script, &expected) {
            assert!(
                can_retry && begun.elapsed() < NOTIFICATION_TIMEOUT,
                "$ {command}\n{difference}"
            );
            thread::sleep(Duration::from_millis(500));
        }
        println!("{:>6} ms  {command}", begun.elapsed().as_millis());
        if ["cd ", "export ", "visit()"]
            .iter()
            .any(|start| command.starts_with(start))
        {
            prelude = script;
        }
    }
}

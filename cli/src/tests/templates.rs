//! Compares the output of `--format` with that of Docker's CLI.
//!
//! `templates.json` holds the daemon's API objects, keyed by request path. Each case in `templates.txt` is a command
//! line followed by the output of Docker 28.2 as a JSON string, or by `error`. The same cases are also run with
//! Docker's CLI.

use serde_json::{Map, Value};

use super::fake_daemon::FakeDaemon;

fn daemon() -> FakeDaemon {
    let objects: Map<String, Value> = serde_json::from_str(include_str!("templates.json")).unwrap();
    let daemon = FakeDaemon::new(&[("HEAD /_ping", 200, "")]);
    for (path, object) in &objects {
        daemon.add(&format!("GET {path}"), 200, &object.to_string());
    }
    for collection in ["/services", "/tasks", "/nodes", "/networks", "/secrets"] {
        let members = objects.iter().filter(|(path, _)| path.starts_with(collection));
        let members: Vec<_> = members.map(|(_, object)| object.clone()).collect();
        for (id, object) in members
            .iter()
            .filter_map(|object| Some((object["ID"].as_str()?, object)))
        {
            daemon.add(&format!("GET {collection}/{id}"), 200, &object.to_string());
        }
        daemon.add(
            &format!("GET {collection}"),
            200,
            &Value::from(members).to_string(),
        );
    }
    daemon
}

/// Parses the test cases in `templates.txt`. Returns the `meshctl` arguments and the expected output of each case. The
/// output is `None` if the template must fail.
fn cases() -> impl Iterator<Item = (Vec<&'static str>, Option<String>)> {
    include_str!("templates.txt").split("\n\n").map(|case| {
        let (line, output) = case.trim_end().split_once('\n').unwrap();
        let (command, template) = line.split_once(" --format ").unwrap();
        let arguments = command.split(' ').chain(["--format", template]).collect();
        (
            arguments,
            (output != "error").then(|| serde_json::from_str(output).unwrap()),
        )
    })
}

#[tokio::test]
async fn format_flag_output_matches_recorded_docker_output() {
    let (daemon, mut differences) = (daemon(), Vec::new());
    for (arguments, expected) in cases() {
        let output = daemon.meshctl(&arguments).await;
        if Some(&output).filter(|output| !output.starts_with("template parsing error: ")) != expected.as_ref()
        {
            differences.push(format!(
                "{arguments:?}\n  meshctl: {output:?}\n  docker: {expected:?}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn recorded_template_output_matches_installed_docker() {
    let daemon = daemon();
    for (arguments, expected) in cases() {
        let ran = daemon.docker(&arguments).await;
        let failed = String::from_utf8_lossy(&ran.stderr).contains("template parsing error: ");
        assert_eq!(ran.status.success(), !failed, "{arguments:?}: {ran:?}");
        assert_eq!(
            (!failed).then(|| String::from_utf8(ran.stdout).unwrap()),
            expected,
            "{arguments:?}"
        );
    }
}

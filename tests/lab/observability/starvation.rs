//! Tests that a node whose CPUs are saturated is named as the cause, and that its slow tasks are not killed.

use std::thread::available_parallelism;
use std::time::Duration;

use crate::support::harness::Lab;
use crate::support::images::import_busybox;
use crate::support::notifications::problems;

/// Number of timeouts in a row that make a task unhealthy.
const RETRIES: usize = 3;

/// Returns the kind and subject of each problem, followed by the subjects of its consequences.
fn outline(lab: &Lab) -> Vec<Vec<String>> {
    let describe = |problem: &serde_json::Value| {
        let consequences = problem["Consequences"].as_array().into_iter().flatten();
        let subjects = [problem]
            .into_iter()
            .chain(consequences)
            .map(|it| &it["Subject"]["Name"]);
        let parts = [&problem["Kind"]].into_iter().chain(subjects);
        parts.map(|it| it.as_str().unwrap().to_owned()).collect()
    };
    problems(lab, 1).iter().map(describe).collect()
}

#[test]
#[ignore = "saturates the CPUs"]
fn starved_node_is_named_and_its_slow_task_survives() {
    let lab = Lab::up("starved", 2);
    import_busybox(&lab, 1);
    let create = |name: &str, options: &[&str], script: &str| {
        let common = [
            "service",
            "create",
            "-q",
            "--name",
            name,
            "--stop-grace-period",
            "0s",
        ];
        let placement = ["--constraint", "node.hostname==n1"];
        lab.ctl(&[&common[..], &placement, options, &["busybox", "sh", "-c", script]].concat())
            .ok();
    };
    // The check hangs on request, because the scheduler's fairness makes a real timeout depend on the machine.
    let retries = RETRIES.to_string();
    #[rustfmt::skip]
    let check = [
        "--health-cmd", "if [ -e /slow ]; then sleep 60; fi", "--health-retries", &retries,
        "--health-interval", "2s", "--health-timeout", "3s", "--health-start-period", "1m",
    ];
    create("web", &check, "sleep 3600");
    let web = lab.running("web").remove(0);
    let spinners = "while :; do :; done & ".repeat(4 * available_parallelism().unwrap().get());
    create("hog", &[], &format!("{spinners} wait"));
    lab.ctl(&["exec", "web.1", "sh", "-c", ": > /slow"]).ok();

    lab.wait_up_to(Duration::from_mins(2), "more timeouts than retries", || {
        let container = lab.read(1, &format!("/containers/web.1.{}/json", web.id))?;
        let results = container["State"]["Health"]["Log"].as_array()?;
        (results.iter().filter(|it| it["ExitCode"] == -1).count() > RETRIES).then_some(())
    });
    lab.wait("n1 to explain the problem of web", || {
        (outline(&lab) == [["node-starved", "n1", "web"]]).then_some(())
    });
    assert_eq!(lab.must("service ps -q web").lines().count(), 1);

    lab.must("service rm hog");
    lab.wait_up_to(Duration::from_mins(2), "the timeouts to count again", || {
        (lab.must("service ps -q web").lines().count() > 1).then_some(())
    });
    lab.wait("the problems to end", || outline(&lab).is_empty().then_some(()));
}

/// The check first times out before the monitor has taken the three samples that it needs.
#[test]
#[ignore = "saturates the CPUs"]
fn first_timeout_on_starved_node_does_not_stop_task() {
    let lab = Lab::up("sudden", 1);
    import_busybox(&lab, 1);
    let create = ["service", "create", "-q", "--stop-grace-period", "0s", "--name"];
    #[rustfmt::skip]
    let web = [
        "web", "--health-cmd", "if [ -e /slow ]; then sleep 60; fi", "--health-retries", "1",
        "--health-interval", "200ms", "--health-timeout", "500ms", "--health-start-period", "1m",
        "busybox", "sleep", "3600",
    ];
    lab.ctl(&[&create[..], &web].concat()).ok();
    let spinners = "while :; do :; done & ".repeat(4 * available_parallelism().unwrap().get());
    let script = format!("until [ -e /spin ]; do sleep 0.1; done; {spinners} wait");
    lab.ctl(&[&create[..], &["hog", "busybox", "sh", "-c", &script]].concat())
        .ok();
    lab.ctl(&["exec", "hog.1", "sh", "-c", ": > /spin"]).ok();
    lab.ctl(&["exec", "web.1", "sh", "-c", ": > /slow"]).ok();

    lab.wait("n1 to explain the problem of web", || {
        (outline(&lab) == [["node-starved", "n1", "web"]]).then_some(())
    });
    assert_eq!(lab.must("service ps -q web").lines().count(), 1);
}

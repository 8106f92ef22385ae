//! Tests the `service` commands and their output: updates, rollbacks, jobs, scaling and rebalancing.

use std::collections::BTreeMap;

use crate::support::cli::Background;
use crate::support::harness::{CmdOutput, Lab};

const NODES: u8 = 3;

fn inspect(lab: &Lab, service: &str, template: &str) -> String {
    lab.ctl(&["service", "inspect", "--format", template, service])
        .ok()
        .trim_end()
        .to_owned()
}

/// Returns the number of running tasks per image.
fn images(lab: &Lab, service: &str) -> BTreeMap<String, usize> {
    let mut images = BTreeMap::new();
    for task in lab.running(service) {
        let image = task.value["Spec"]["ContainerSpec"]["Image"]
            .as_str()
            .unwrap()
            .to_owned();
        *images.entry(image).or_default() += 1;
    }
    images
}

/// Returns the progress lines that a command printed to standard error.
fn progress(ran: &CmdOutput) -> Vec<&str> {
    ran.stderr.lines().collect()
}

#[track_caller]
fn fails_with(ran: &CmdOutput, prefix: &str) {
    assert_eq!(ran.code, 1, "{ran:?}");
    let last = ran.stderr.lines().last().unwrap_or_default();
    assert!(
        last.starts_with(prefix),
        "the last line should start with {prefix:?}: {ran:?}"
    );
}

#[test]
fn update_and_rollback_replace_tasks_and_show_progress() {
    let lab = Lab::up("services", NODES);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        "mesh/whoami:1",
    ])
    .ok();

    let updated = lab.ctl(&["service", "update", "--image", "mesh/whoami:2", "web"]);
    assert_eq!(
        (updated.code, updated.stdout.as_str()),
        (0, "web\n"),
        "{updated:?}"
    );
    let printed = progress(&updated);
    assert!(
        printed.contains(&"overall progress: 3 out of 3 tasks"),
        "{printed:?}"
    );
    assert_eq!(printed.last(), Some(&"verify: All tasks are updated"));
    assert_eq!(images(&lab, "web"), [("mesh/whoami:2".to_owned(), 3)].into());
    let tasks = lab.ctl(&["service", "ps", "web"]).ok();
    assert_eq!(
        tasks.lines().filter(|line| line.contains(" \\_ web.")).count(),
        3,
        "{tasks}"
    );
    let names = lab
        .ctl(&[
            "service",
            "ps",
            "-f",
            "desired-state=running",
            "--format",
            "{{.Name}}",
            "web",
        ])
        .ok();
    assert_eq!(names, "web.1\nweb.2\nweb.3\n");
    lab.wait("the update to complete", || {
        (inspect(&lab, "web", "{{.UpdateStatus.State}}") == "completed").then_some(())
    });
    let page = lab.ctl(&["service", "inspect", "--pretty", "web"]).ok();
    assert!(
        page.contains("\n Message:\tupdate completed\nPlacement:\n"),
        "{page}"
    );

    let back = lab.ctl(&["service", "rollback", "web"]);
    assert_eq!((back.code, back.stdout.as_str()), (0, "web\n"), "{back:?}");
    let printed = progress(&back);
    assert!(
        printed.contains(&"rollback: manually requested rollback"),
        "{printed:?}"
    );
    assert!(
        printed.contains(&"overall progress: rolling back update: 3 out of 3 tasks"),
        "{printed:?}"
    );
    assert_eq!(images(&lab, "web"), [("mesh/whoami:1".to_owned(), 3)].into());
}

#[test]
fn service_update_command_exits_with_error_if_new_tasks_fail() {
    let lab = Lab::up("failing", NODES);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        "mesh/whoami:1",
    ])
    .ok();

    for order in ["--update-order=stop-first", "--update-order=start-first"] {
        let refused = lab.ctl(&["service", "update", order, "--image", "mesh/nothing:1", "web"]);
        assert!(
            refused.code == 1 && refused.stderr.contains("which no node has"),
            "{refused:?}"
        );
    }
    assert_eq!(images(&lab, "web"), [("mesh/whoami:1".to_owned(), 3)].into());

    let forced = [
        "service",
        "update",
        "--no-resolve-image",
        "--image",
        "mesh/nothing:1",
        "web",
    ];
    let paused = lab.ctl(&forced);
    fails_with(
        &paused,
        "service update paused: update paused due to failure or early termination of task ",
    );
    assert!(
        paused.stderr.contains("mesh/nothing:1"),
        "the error should name the image: {paused:?}"
    );
    assert_eq!(
        images(&lab, "web"),
        [("mesh/whoami:1".to_owned(), 3)].into(),
        "no task should stop for a successor without an image"
    );
    let tasks = lab.ctl(&["service", "ps", "--no-trunc", "web"]).ok();
    assert!(
        tasks
            .lines()
            .any(|line| line.contains("Rejected") && line.contains("No such image: mesh/nothing:1")),
        "{tasks}"
    );

    let flags = ["--update-failure-action", "rollback", "--image", "mesh/whoami:1"];
    let repair = || {
        lab.ctl(&[&["service", "update"], &flags[..], &["web"]].concat())
            .ok()
    };
    repair();
    let refused = lab.ctl(&["service", "rollback", "web"]);
    assert!(
        refused
            .stderr
            .contains("service update --rollback --no-resolve-image`"),
        "{refused:?}"
    );
    lab.must("service update -d --rollback --no-resolve-image web");
    repair();
    assert_eq!(images(&lab, "web"), [("mesh/whoami:1".to_owned(), 3)].into());
    let rolled = lab.ctl(&forced);
    fails_with(
        &rolled,
        "service rolled back due to failure or early termination of task ",
    );
    assert_eq!(images(&lab, "web"), [("mesh/whoami:1".to_owned(), 3)].into());
    assert_eq!(
        inspect(&lab, "web", "{{.Spec.TaskTemplate.ContainerSpec.Image}}"),
        "mesh/whoami:1"
    );
}

#[test]
fn jobs_complete_and_rerun_on_forced_update() {
    let lab = Lab::up("jobs", NODES);
    let ends = ["mesh/whoami:1", "--exit-after", "100ms", "--exit-code", "0"];
    let counted = [
        "--mode",
        "replicated-job",
        "--replicas",
        "4",
        "--max-concurrent",
        "2",
    ];
    let made = lab.ctl(&[&["service", "create", "--name", "job"], &counted[..], &ends].concat());
    assert_eq!(made.code, 0, "{made:?}");
    let printed = progress(&made);
    assert!(
        printed.contains(&"job progress: 4 out of 4 complete"),
        "{printed:?}"
    );
    assert_eq!(printed.last(), Some(&"job complete"));
    let row = lab
        .ctl(&["service", "ls", "--format", "{{.Name}} {{.Mode}} {{.Replicas}}"])
        .ok();
    assert_eq!(row, "job replicated job 0/2 (4/4 completed)\n");

    let again = lab.ctl(&["service", "update", "--force", "job"]);
    assert_eq!(
        (again.code, progress(&again).last()),
        (0, Some(&"job complete")),
        "{again:?}"
    );
    assert_eq!(inspect(&lab, "job", "{{.JobStatus.JobIteration.Index}}"), "1");

    let everywhere = lab.ctl(
        &[
            &["service", "create", "--name", "once", "--mode", "global-job"],
            &ends[..],
        ]
        .concat(),
    );
    assert_eq!(everywhere.code, 0, "{everywhere:?}");
    assert!(
        progress(&everywhere).contains(&"job progress: 3 out of 3 complete"),
        "{everywhere:?}"
    );
}

#[test]
fn global_service_is_incomplete_while_its_task_fails_on_one_node() {
    let lab = Lab::with_managers("vacant", 2, 2);
    let data = tempfile::tempdir().unwrap();
    std::fs::create_dir(data.path().join("n1")).unwrap();
    let mount = format!(
        "--mount type=bind,src={}/{{{{.Node.Hostname}}}},dst=/data",
        data.path().display()
    );
    lab.must(&format!(
        "service create -d --name web --mode global --restart-delay 1h {mount} mesh/whoami:1"
    ));
    lab.must(&format!(
        "service create -d --name job --mode global-job --restart-condition none {mount} mesh/whoami:1"
    ));
    let waiting = Background::start(&lab, &["service", "update", "--label-add", "a=b", "web"]);
    lab.wait("the error", || waiting.output_containing("does not exist"));
    lab.wait("the progress", || waiting.output_containing("1 out of 2 tasks"));
    lab.wait("only the tasks on n1 to remain", || {
        let tasks = lab.cluster("/tasks");
        let wanted = tasks
            .as_array()
            .unwrap()
            .iter()
            .filter(|task| task["DesiredState"] != "shutdown");
        wanted
            .map(|task| &task["Status"]["State"])
            .eq(["running"; 2])
            .then_some(())
    });
    assert_eq!(
        lab.must("service ls --format {{.Replicas}}"),
        "1/2 (0/2 completed)\n1/2\n"
    );
    assert_eq!(waiting.output_containing("converged"), None);

    lab.must("node update --availability drain n2");
    lab.wait("the wait to end", || waiting.output_containing("converged"));
    assert_eq!(
        lab.must("service ls --format {{.Replicas}}"),
        "1/1 (0/1 completed)\n1/1\n"
    );

    lab.must("service update --restart-condition none --env-add WHOAMI_EXIT_AFTER=1s --env-add WHOAMI_EXIT_CODE=0 -d web");
    lab.wait("the finished task not to count as missing", || {
        (lab.must("service ls -f name=web --format {{.Replicas}}") == "0/0\n").then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn several_services_can_be_scaled_at_once_and_tasks_can_be_rebalanced() {
    let lab = Lab::up("scaling", NODES);
    let id = lab.ctl(&["service", "create", "-q", "mesh/whoami:1"]).ok();
    let name = inspect(&lab, id.trim(), "{{.Spec.Name}}");
    assert!(name.contains('_'), "expected a generated name: {name}");
    lab.ctl(&["node", "update", "--availability", "drain", "n3"]).ok();
    lab.ctl(&["service", "create", "--name", "web", "mesh/whoami:1"])
        .ok();

    let scaled = lab.ctl(&["service", "scale", "web=6", "nope=2", &format!("{name}=0")]);
    assert_eq!(scaled.code, 1);
    assert_eq!(scaled.stdout, format!("web scaled to 6\n{name} scaled to 0\n"));
    assert!(
        scaled.stderr.contains("nope: no such service: nope\n"),
        "{scaled:?}"
    );
    assert_eq!((lab.running("web").len(), lab.running(&name).len()), (6, 0));

    lab.ctl(&["node", "update", "--availability", "active", "n3"])
        .ok();
    let rebalanced = lab.ctl(&["service", "rebalance", "--parallelism", "2", "web"]);
    assert_eq!(
        (rebalanced.code, rebalanced.stdout.as_str()),
        (0, "web\n"),
        "{rebalanced:?}"
    );
    let mut counts = BTreeMap::new();
    for task in lab.running("web") {
        *counts.entry(task.node).or_insert(0) += 1;
    }
    assert_eq!(counts, [(1, 2), (2, 2), (3, 2)].into(), "{rebalanced:?}");
    assert_eq!(
        lab.must("service rebalance --detach").lines().count(),
        2,
        "the default is all services"
    );
}

#[test]
fn scheduled_job_runs_on_time_and_on_request() {
    let lab = Lab::up("schedule", 1);
    let last_run = || lab.must("service ls --format {{.LastRun}}");
    lab.must("service create --name job --schedule manual mesh/whoami:1 --exit-after 10ms --exit-code 3");
    assert_eq!(last_run(), "never\n");
    assert_eq!(lab.ctl(&["service", "run", "job"]).code, 1);
    assert!(last_run().starts_with("failed"));

    lab.ctl(&[
        "service",
        "update",
        "--args=--exit-after 10ms --exit-code 0",
        "job",
    ])
    .ok();
    lab.must("service run job");
    assert!(last_run().starts_with("succeeded"));
    assert_eq!(
        inspect(
            &lab,
            "job",
            "{{.JobStatus.JobIteration.Index}} {{.ScheduleStatus.Failures}}"
        ),
        "2 1"
    );

    lab.ctl(&[
        "service",
        "update",
        "--schedule",
        "* * * * * *",
        "--schedule-timezone",
        "Asia/Tokyo",
        "job",
    ])
    .ok();
    lab.wait("a scheduled run to end", || {
        (inspect(&lab, "job", "{{.ScheduleStatus.LastRun.Iteration}}") != "2").then_some(())
    });
}

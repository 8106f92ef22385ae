//! Tests the `stack` commands. Also checks that `meshctl` and the Docker CLI derive identical services from a Compose
//! file.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};

use crate::support::harness::{CmdOutput, Lab, meshctl_stdin};
use crate::support::images::import_busybox;
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::traffic::whoami;

/// An arbitrary existing file, used as the content of the secret and the config.
const CONTENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");

/// Returns a Compose file for the test stack. `replicas` is the replica count of the stack's `web` service.
fn stack(replicas: u8) -> String {
    format!(
        "version: '3.8'
services:
  web:
    image: mesh/whoami:1
    ports: ['8085:80']
    environment: {{GREETING: hello}}
    secrets: [{{source: key, mode: 0400}}]
    configs: [{{source: app, target: /etc/app}}]
    volumes: ['data:/data', {{type: tmpfs, target: /tmp}}]
    networks: {{front: {{aliases: [shop]}}}}
    healthcheck: {{disable: true}}
    stop_grace_period: 1s
    deploy:
      replicas: {replicas}
      update_config: {{order: start-first, monitor: 1s}}
      restart_policy: {{condition: any, delay: 1s}}
      resources: {{limits: {{cpus: '0.5', memory: 64M}}}}
  agent:
    image: mesh/whoami:1
    restart: always
    deploy: {{mode: global, endpoint_mode: dnsrr, update_config: {{monitor: 1s}}}}
networks: {{front: }}
volumes: {{data: }}
secrets: {{key: {{file: {CONTENT}}}}}
configs: {{app: {{file: {CONTENT}}}}}
"
    )
}

/// Deploys `file` with the Docker CLI.
fn docker_deploy(lab: &Lab, file: &str) -> CmdOutput {
    let mut command = Command::new("docker");
    command.env("DOCKER_HOST", format!("unix://{}", lab.socket(1).display()));
    command.env("DOCKER_CONFIG", env!("CARGO_MANIFEST_DIR"));
    command.args(["stack", "deploy", "--detach=false", "--quiet", "-c", "-", "shop"]);
    let piped = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = piped.spawn().expect("`.ci/setup tests` installs the Docker CLI");
    child.stdin.take().unwrap().write_all(file.as_bytes()).unwrap();
    child.wait_with_output().unwrap().into()
}

fn tasks(lab: &Lab) -> BTreeSet<String> {
    ["shop_web", "shop_agent"]
        .iter()
        .flat_map(|service| lab.running(service))
        .map(|task| task.id)
        .collect()
}

#[test]
fn stack_can_be_deployed_updated_listed_and_removed() {
    let lab = Lab::up("stacks", 2);
    let deploy = |file: &str| {
        let words = [
            "stack",
            "deploy",
            "--detach=false",
            "--prune",
            "--dialect=swarm",
            "-c",
            "-",
            "shop",
        ];
        meshctl_stdin(&lab.socket(1), &words, file).ok()
    };
    let made = deploy(&stack(2));
    let lines: Vec<&str> = made.lines().collect();
    assert_eq!(
        lines,
        [
            "Creating network shop_default",
            "Creating network shop_front",
            "Creating secret shop_key",
            "Creating config shop_app",
            "Creating service shop_agent",
            "Creating service shop_web",
            "Stack shop runs revision 1.",
            "  shop_web: port 8085/tcp on every node",
        ]
    );
    let first = tasks(&lab);
    assert_eq!(first.len(), 4);
    let web = &lab.running("shop_web")[0];
    let secret = std::fs::read(format!("/proc/{}/root/run/secrets/key", web.pid)).unwrap();
    assert_eq!(secret, std::fs::read(CONTENT).unwrap());

    // Redeploying the same file, with `meshctl` or with the Docker CLI, must not replace any task.
    assert!(deploy(&stack(2)).starts_with("Stack shop is up to date, and runs revision 1.\n"));
    assert_eq!(tasks(&lab), first);
    docker_deploy(&lab, &stack(2)).ok();
    assert_eq!(
        tasks(&lab),
        first,
        "redeploying with the Docker CLI should replace no task"
    );

    for option in ["internal: true", "driver_opts: {encrypted: 'true'}"] {
        let file = format!(
            "{{services: {{agent: {{image: 'mesh/whoami:1'}}}}, networks: {{default: {{{option}}}}}}}"
        );
        let refused = meshctl_stdin(
            &lab.socket(1),
            &["stack", "deploy", "--prune", "-c", "-", "shop"],
            &file,
        );
        assert!(
            refused.code == 1 && refused.stderr.contains("cannot be changed"),
            "{refused:?}"
        );
    }

    deploy(&stack(3));
    let grown = tasks(&lab);
    assert!(
        grown.len() == 5 && grown.is_superset(&first),
        "{first:?} {grown:?}"
    );
    assert_eq!(
        lab.ctl(&["stack", "ls", "--format", "{{.Name}} {{.Services}}"])
            .ok(),
        "shop 2\n"
    );
    let services = lab
        .ctl(&["stack", "services", "shop", "--format", "{{.Name}} {{.Replicas}}"])
        .ok();
    assert_eq!(services, "shop_agent 2/2\nshop_web 3/3\n");
    assert_eq!(lab.ctl(&["stack", "ps", "-q", "shop"]).ok().lines().count(), 5);

    deploy(
        "services: {agent: {image: 'mesh/whoami:1', deploy: {mode: global, endpoint_mode: dnsrr, update_config: {monitor: \
         1s}}}}",
    );
    assert_eq!(
        lab.ctl(&["stack", "services", "shop", "--format", "{{.Name}}"])
            .ok(),
        "shop_agent\n"
    );
    lab.ctl(&["stack", "rm", "--detach=false", "shop"]).ok();
    assert_eq!(lab.ctl(&["stack", "ls", "--format", "{{.Name}}"]).ok(), "");
    for list in ["/services", "/secrets", "/configs"] {
        assert_eq!(lab.api(1, list), serde_json::json!([]), "{list}");
    }
    let tasks = lab.api(1, "/tasks");
    assert!(
        tasks
            .as_array()
            .unwrap()
            .iter()
            .all(|task| task["Status"]["State"] != "running"),
        "{tasks}"
    );
    let networks = lab
        .ctl(&[
            "network",
            "ls",
            "--filter",
            "scope=swarm",
            "--format",
            "{{.Name}}",
        ])
        .ok();
    assert_eq!(networks, "ingress\n");
}

#[test]
#[ignore = "slow"]
fn stack_rollback_restores_previous_deployment_without_rerunning_jobs() {
    let lab = Lab::up("stackrb", 1);
    let deploy = |version: u8| {
        let image = format!("image: 'mesh/whoami:{version}'");
        let quick = "deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}";
        let file = format!(
            "services:
  db: {{image: 'mesh/whoami:1'}}
  api: {{{image}, {quick}, ports: ['8080:80']}}
  web: {{{image}, {quick}, ports: ['8081:80'], depends_on: [api]}}
  migrate:
    {image}
    environment: {{WHOAMI_EXIT_AFTER: 100ms, WHOAMI_EXIT_CODE: '0'}}
    healthcheck: {{disable: true}}
    deploy: {{mode: replicated-job}}
"
        );
        meshctl_stdin(
            &lab.socket(1),
            &["stack", "deploy", "--detach=false", "-c", "-", "shop"],
            &file,
        )
        .ok();
    };
    let versions = || lab.client(|| [8080, 8081].map(|port| whoami(on(1, port)).unwrap()["version"].clone()));
    let untouched = || {
        (
            task_ids(&lab, "shop_db"),
            lab.api(1, "/services/shop_migrate")["JobStatus"].take(),
        )
    };
    deploy(1);
    deploy(2);
    assert_eq!(versions(), ["2"; 2]);
    let before = untouched();
    assert!(before.1.is_object(), "{before:?}");

    let rollback = lab.ctl(&["stack", "rollback", "shop"]);
    assert!(
        rollback.code == 0 && rollback.stderr.contains("shop_migrate is a job"),
        "{rollback:?}"
    );
    assert_eq!(versions(), ["1"; 2]);
    assert_eq!(untouched(), before);

    let again = lab.ctl(&["stack", "rollback", "shop"]);
    assert!(
        again.code == 1 && again.stderr.contains("no earlier revision"),
        "{again:?}"
    );
}

#[test]
#[ignore = "slow"]
fn stack_deploy_waits_for_pruned_tasks() {
    let lab = Lab::up("prune", 1);
    let common = "image: 'mesh/whoami:1', deploy: {update_config: {monitor: 100ms}}";
    let deploy = |more: &str| {
        let words = ["stack", "deploy", "--detach=false", "--prune", "-c", "-", "shop"];
        meshctl_stdin(
            &lab.socket(1),
            &words,
            &format!("services:\n  web: {{{common}}}\n{more}"),
        )
        .ok();
    };
    deploy(&format!(
        "  old: {{{common}, environment: {{WHOAMI_SHUTDOWN_DELAY: 3s}}}}"
    ));
    let executable = format!("/proc/{}/exe", lab.running("shop_old")[0].pid);
    std::fs::read_link(&executable).unwrap();
    deploy("");
    assert!(
        std::fs::read_link(&executable).is_err(),
        "the pruned task is still running"
    );
}

#[test]
fn task_that_is_stopped_before_it_handles_signals_ends_without_being_killed() {
    let lab = Lab::up("latetrap", 1);
    import_busybox(&lab, 1);
    let file = "services:
  worker:
    image: busybox
    command: sh -c 'until [ -e /go ]; do sleep 0.1; done; trap exit TERM; while sleep 0.1; do true; done'
    stop_grace_period: 10m
    deploy: {update_config: {monitor: 1s}}";
    meshctl_stdin(&lab.socket(1), &["stack", "deploy", "-c", "-", "shop"], file).ok();
    let task = lab.running("shop_worker").remove(0);
    let container = task.value["Status"]["ContainerStatus"]["ContainerID"]
        .as_str()
        .unwrap();
    lab.must("stack stop --detach shop");
    let deadline = format!(
        "/proc/{}/root/run/mesh/tasks/{}/stop.json",
        lab.daemon(1),
        task.id
    );
    lab.wait("the stop signal", || {
        std::fs::exists(&deadline).unwrap().then_some(())
    });
    lab.ctl(&["exec", "--detach", container, "sh", "-c", "echo >/go"])
        .ok();
    lab.wait("the task to end", || {
        lab.cluster("/tasks").as_array()?.is_empty().then_some(())
    });
}

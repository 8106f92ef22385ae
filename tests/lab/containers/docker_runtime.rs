//! Tests the Docker runtime, in which tasks are containers of a Docker Engine. The part `on-docker` of `make test-full`
//! also runs the main test of every feature on this runtime.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::Command;

use mesh_lab::layout::Machine;

use crate::support::cli::docker;
use crate::support::harness::{CmdOutput, Lab, in_docker, node_name};
use crate::support::images::copy_program;
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::terminal;
use crate::support::traffic::{responders, whoami};

#[test]
fn docker_tasks_serve_traffic_and_survive_meshd_restart() {
    in_docker(serve_and_outlive);
}

fn serve_and_outlive() {
    let lab = Lab::up("docker", 2);
    assert_eq!(
        lab.ctl(&["info", "--format", "{{.DefaultRuntime}}"]).ok().trim(),
        "docker"
    );
    let node = lab
        .ctl(&[
            "node",
            "inspect",
            "--format",
            "{{json .Description.Engine.Labels}}",
            "n2",
        ])
        .ok();
    assert!(node.contains(r#""runtime":"docker""#), "{node}");
    lab.ctl(&["network", "create", "-d", "overlay", "--attachable", "app"])
        .ok();
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "4",
        "--restart-delay",
        "0s",
    ];
    let constraint = [
        "--constraint",
        "engine.labels.runtime==docker",
        "--network",
        "app",
        "-p",
        "8080:80",
    ];
    lab.ctl(&[&create[..], &constraint, &["mesh/whoami:1"]].concat())
        .ok();
    let before = task_ids(&lab, "web");
    let serve = |node| lab.client(|| responders(40, || whoami(on(node, 8080))));
    assert_eq!((serve(1), serve(2)), (before.clone(), before.clone()));
    for task in lab.running("web") {
        let shown = lab.docker(&["ps", "--format", "{{.Names}}"]);
        assert!(shown.contains(&format!(".{}", task.id)), "{shown}");
        let answer = lab
            .ctl(&["exec", &task.id, "whoami", "get", "-q", "http://web/"])
            .ok();
        assert!(answer.contains("ok=1"), "{answer}");
        assert!(
            lab.ctl(&["logs", "--raw", &task.id])
                .ok()
                .starts_with("whoami: listening")
        );
    }

    // On a worker node, check that `docker run` can attach a container to the overlay network `app`.
    let run =
        |arguments: &[&str]| docker(&lab, 2, &[&["run", "--network", "app"][..], arguments].concat()).ok();
    run(&["-d", "--name", "mine", "mesh/whoami:1"]);
    assert!(run(&["--rm", "mesh/whoami:1", "get", "-q", "http://web/"]).contains("ok=1"));
    let find_mine = || {
        let get = [
            "exec",
            before.first().unwrap(),
            "whoami",
            "get",
            "-q",
            "http://mine/",
        ];
        lab.wait("the container to be reachable by name", || {
            lab.ctl(&get).stdout.contains("ok=1").then_some(())
        });
    };
    find_mine();

    lab.fault(&["kill", "n2"]);
    assert_eq!(serve(2), before);
    lab.fault(&["start", "n2"]);
    lab.wait("meshd on n2 to run again", || {
        (lab.running_nodes().len() == 2).then_some(())
    });
    assert_eq!(
        (serve(2), task_ids(&lab, "web")),
        (before.clone(), before.clone())
    );
    find_mine();
    lab.docker(&["rm", "-f", "mine"]);
    let services = || lab.ctl(&["service", "ls", "--format", "{{.Name}}"]).ok();
    lab.wait("the removed container to disappear from `service ls`", || {
        (services().trim() == "web").then_some(())
    });

    let gone = before.first().unwrap();
    let container = lab.docker(&[
        "ps",
        "-q",
        "--filter",
        &format!("label=com.docker.swarm.task.id={gone}"),
    ]);
    lab.docker(&["rm", "-f", container.trim()]);
    let after = lab.wait("a replacement task", || {
        let now = task_ids(&lab, "web");
        (now.len() == 4 && !now.contains(gone)).then_some(now)
    });
    lab.wait_converged();
    assert_eq!(serve(1), after);

    lab.ctl(&["service", "update", "--image", "mesh/whoami:2", "web"])
        .ok();
    lab.client(|| {
        responders(40, || {
            whoami(on(1, 8080)).inspect(|answer| assert_eq!(answer["version"], "2"))
        })
    });
    lab.ctl(&["service", "rm", "web"]).ok();
    lab.wait("all containers to be removed", || {
        lab.docker(&["ps", "-aq"]).is_empty().then_some(())
    });
}

/// With its default settings, the Docker Engine creates a bridge, installs iptables rules and drops forwarded packets.
/// None of this may break published ports.
#[test]
#[ignore = "slow"]
fn published_ports_work_with_default_dockerd_settings() {
    in_docker(|| {
        let lab = Lab::up("default", 2);
        lab.fault(&["kill-engine"]);
        lab.start_default_engine(1);
        let create = [
            "service",
            "create",
            "--name",
            "web",
            "--replicas",
            "4",
            "-p",
            "8080:80",
            "mesh/whoami:1",
        ];
        lab.ctl(&create).ok();
        let tasks = task_ids(&lab, "web");
        for node in [1, 2] {
            assert_eq!(
                lab.client(|| responders(40, || whoami(on(node, 8080)))),
                tasks,
                "n{node}"
            );
            let local = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8080);
            assert_eq!(
                lab.inside(Machine::Node(node_name(node)), || responders(40, || whoami(
                    local
                ))),
                tasks
            );
        }
        lab.docker(&["run", "-d", "-p", "9090:80", "mesh/whoami:1"]);
        lab.wait("the port published by the Docker Engine to respond", || {
            lab.client(|| whoami(on(1, 9090))).ok()
        });
    });
}

/// Creates a build context for an image that contains only `/bin/sh` and its libraries.
fn build_context() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    copy_program("/bin/sh", &dir.path().join("root"));
    std::fs::write(
        dir.path().join("Dockerfile"),
        "FROM scratch\nCOPY root /\nCMD [\"/bin/sh\"]\n",
    )
    .unwrap();
    dir
}

#[test]
#[ignore = "slow"]
fn docker_build_and_run_work_through_meshd_socket() {
    in_docker(build_and_run);
}

fn build_and_run() {
    let lab = Lab::up("run", 1);
    let host = format!("unix://{}", lab.socket(1).display());
    let docker = |arguments: &[&str]| {
        let mut command = Command::new("docker");
        // Use the legacy builder, because newer clients need a plugin for `BuildKit`.
        command
            .env("DOCKER_BUILDKIT", "0")
            .args(["-H", &host])
            .args(arguments);
        command
    };
    let ok = |arguments: &[&str]| CmdOutput::from(docker(arguments).output().unwrap()).ok();
    let context = build_context();
    ok(&["build", "-q", "-t", "shell:1", context.path().to_str().unwrap()]);
    assert!(ok(&["images"]).contains("shell"));

    // Output continues after standard input is closed, and `docker run` exits with the container's exit code.
    let script = "while read line; do echo got $line; done; echo end; exit 7";
    let run = docker(&[
        "run",
        "--rm",
        "-i",
        "--network",
        "none",
        "shell:1",
        "/bin/sh",
        "-c",
        script,
    ]);
    let ran = terminal::run(run, Some("a\nb\n"));
    assert_eq!(
        (ran.code, ran.lines.join(" ")),
        (Some(7), "got a got b end".to_owned())
    );
    lab.ctl(&["network", "create", "-d", "overlay", "--attachable", "app"])
        .ok();
    let line = format!(
        "docker -H {host} run --rm -it --network app shell:1 /bin/sh -c 'test -t 0 && echo at a terminal'"
    );
    let ran = terminal::run(at_terminal(&line), None);
    // The `script` program, which provides the terminal, sends an end-of-input character that is echoed at any time.
    assert!(
        ran.code == Some(0) && ran.lines.concat().contains("at a terminal"),
        "{ran:?}"
    );

    lab.ctl(&["service", "create", "--name", "web", "mesh/whoami:1"])
        .ok();
    let run = ["run", "-d", "-i", "--network", "none"];
    ok(&[
        &run[..],
        &[
            "--name",
            "mine",
            "shell:1",
            "/bin/sh",
            "-c",
            "echo hello; read line",
        ],
    ]
    .concat());
    ok(&[&run[..], &["--name", "reads", "shell:1"]].concat());
    let names = ok(&["ps", "--format", "{{.Names}} {{.Image}}"]);
    assert!(
        names.contains("reads shell:1") && names.contains("web.1.") && names.contains("mesh/whoami:1"),
        "{names}"
    );
    lab.wait("the container's log output", || {
        (ok(&["logs", "mine"]) == "hello\n").then_some(())
    });
    assert_eq!(ok(&["exec", "reads", "/bin/sh", "-c", "echo inside"]), "inside\n");
    ok(&["rm", "-f", "mine", "reads"]);
    assert!(!ok(&["ps", "-a", "--format", "{{.Names}}"]).contains("reads"));

    lab.ctl(&["network", "create", "-d", "overlay", "closed"]).ok();
    let refused = CmdOutput::from(
        docker(&["run", "--rm", "--network", "closed", "shell:1"])
            .output()
            .unwrap(),
    );
    assert!(
        refused.stderr.contains("network closed not manually attachable"),
        "{refused:?}"
    );
    lab.ctl(&["service", "rm", "web"]).ok();
}

/// Returns a command that runs the shell command `line` on a new pseudo-terminal.
fn at_terminal(line: &str) -> Command {
    let mut command = Command::new("script");
    command.args(["-qec", line, "/dev/null"]);
    command
}

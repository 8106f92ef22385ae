//! Tests remote access with meshctl and Docker's CLI, over mutual TLS and SSH.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::support::cli::Session;
use crate::support::harness::{Lab, bin};
use crate::support::images::copy_program;
use crate::support::remote_access::{add_user, on_client, set_up_ssh};

/// Starts a command on the client machine, and waits for its first line of output.
fn start_stream(lab: &Lab, dir: &Path, program: &Path, arguments: &str) -> Child {
    let mut command = Command::new(program);
    command
        .args(arguments.split(' '))
        .env("DOCKER_CONFIG", dir.join("docker"))
        .env_remove("DOCKER_HOST");
    let mut child = lab.client(|| {
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap()
    });
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert!(
        !line.is_empty() && child.try_wait().unwrap().is_none(),
        "{arguments} ended early"
    );
    child
}

fn wait_ended(lab: &Lab, mut stream: Child) {
    lab.wait("the stream to end", || stream.try_wait().unwrap());
}

/// Starts the service `web`, which has a shell and a password in its environment.
fn start_web(lab: &Lab, dir: &Path) {
    copy_program("/usr/bin/busybox", &dir.join("root"));
    let script = "tar -C root -cf root.tar . && meshctl image import root.tar team/busybox:1
        meshctl service create -q --name web -e PASSWORD=hunter2 --stop-grace-period 1s team/busybox:1 \
            /usr/bin/busybox sh -c 'echo started; exec /usr/bin/busybox sleep 1000'";
    lab.shell(dir, script).ok();
}

#[test]
fn user_access_follows_role_and_ends_on_revocation() {
    let lab = Lab::with_env(
        "team",
        &["--nodes", "3", "--managers", "3"],
        &[("MESHD_TLS_ADDR", "0.0.0.0")],
    );
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    start_web(&lab, dir);
    add_user(&lab, dir, ("ann", "admin"), 2, "docker");
    add_user(&lab, dir, ("bob", "viewer"), 3, "meshctl");
    let running = &lab.running("web")[0];
    let task = &running.id;
    let container = running.value["Status"]["ContainerStatus"]["ContainerID"]
        .as_str()
        .unwrap();

    for program in ["docker", "meshctl"] {
        let run =
            |user: &str, line: &str| on_client(&lab, dir, &format!("{program} --context {user} {line}"));
        for line in [
            "info",
            "node ls",
            "node inspect --pretty n1",
            "service ls",
            "service ps web",
            "network ls",
            "ps",
        ] {
            run("bob", line).ok();
        }
        for line in [
            "service inspect --pretty web".to_owned(),
            format!("inspect {task}"),
        ] {
            let shown = run("bob", &line).ok();
            assert!(
                shown.contains("PASSWORD=") && !shown.contains("hunter2"),
                "{shown}"
            );
        }
        assert!(run("bob", "service logs web").ok().contains("started"));
        let tokens = run("bob", "swarm join-token -q manager");
        assert!(!tokens.stdout.contains("SWMTKN"), "{tokens:?}");
        for line in [
            "service rm web".to_owned(),
            format!("exec {container} /usr/bin/busybox env"),
        ] {
            let denied = run("bob", &line);
            assert!(
                denied.stderr.contains("requires the admin role"),
                "{program} {line}: {denied:?}"
            );
        }
        assert!(run("ann", "service inspect web").ok().contains("hunter2"));
        assert_eq!(
            run(
                "ann",
                &format!("exec -i {container} /usr/bin/busybox cat <<< hello")
            )
            .ok(),
            "hello\n"
        );
        run("ann", &format!("service update -d --label-add by={program} web")).ok();
    }
    let mut forward = Command::new(bin().join("meshctl"));
    forward
        .args("--context ann port-forward web 0:7000".split(' '))
        .env("DOCKER_CONFIG", dir.join("docker"));
    lab.client(|| Session::start(&mut forward).assert_forwards(&lab));
    // Check that audit events are replicated: ann sent her updates to n2, and bob reads the events from n3.
    let audit = lab.wait("both updates in the audit trail", || {
        let audit = on_client(&lab, dir, "meshctl --context bob events --since 1h --until 0s").ok();
        let update = "(fields=Labels, name=web, object=service, user=ann, via=n2)";
        (audit.matches(update).count() == 2).then_some(audit)
    });
    assert!(
        audit.contains("object=container, user=ann, via=n2)"),
        "exec should be recorded: {audit}"
    );
    assert!(
        audit.contains("(name=n2, object=node, user=token:manager, via=192.0.2.12)"),
        "{audit}"
    );
    assert!(
        audit.contains("(name=ann, object=user, user=uid:0, via=n1)"),
        "{audit}"
    );
    assert_eq!(
        on_client(&lab, dir, "meshctl context use ann >&2; meshctl user ls -q").ok(),
        "ann\nbob\n"
    );

    let exec = format!("--context ann exec -i {container} /usr/bin/busybox cat /proc/version -");
    let exec = start_stream(&lab, dir, Path::new("docker"), &exec);
    let events = start_stream(
        &lab,
        dir,
        &bin().join("meshctl"),
        "--context bob events --since 1h",
    );
    lab.must("user rm ann");
    wait_ended(&lab, exec);
    assert!(
        on_client(&lab, dir, "docker --context ann service ls")
            .stderr
            .contains("has been revoked")
    );
    assert!(
        on_client(&lab, dir, "meshctl service ls")
            .stderr
            .contains("has been revoked")
    );

    // A manager without a quorum cannot learn of revocations, so it must stop serving users.
    lab.fault(&["crash", "n1"]);
    lab.fault(&["crash", "n2"]);
    wait_ended(&lab, events);
    assert_ne!(on_client(&lab, dir, "meshctl --context bob ps").code, 0);
}

#[test]
fn ssh_host_reaches_the_api_socket() {
    let (lab, temporary) = (Lab::up("ssh", 1), tempfile::tempdir().unwrap());
    let dir = temporary.path();
    start_web(&lab, dir);
    set_up_ssh(&lab, dir);
    let run = |user: &str, line: &str| {
        lab.shell(
            dir,
            &format!(
                "PATH=$PWD:$PATH meshctl -H ssh://{user}@n1{} {line}",
                lab.socket(1).display()
            ),
        )
    };

    assert!(run("root", "service ps web").ok().contains("Running"));
    assert_eq!(
        fs::read(dir.join("logins")).unwrap().len(),
        1,
        "requests should share one connection"
    );
    let exec = format!(
        "exec -i {} /usr/bin/busybox cat <<< hello",
        lab.running("web")[0].id
    );
    assert_eq!(run("root", &exec).ok(), "hello\n");
    let mut forward = Command::new(bin().join("meshctl"));
    forward
        .env("PATH", format!("{}:{}:/usr/bin", dir.display(), bin().display()))
        .env("MESH_LAB", lab.name());
    forward.arg(format!("-Hssh://root@n1{}", lab.socket(1).display()));
    Session::start(forward.args(["port-forward", "web", "0:7000"])).assert_forwards(&lab);
    run("root", "service scale web=2").ok();
    let refused = run("unknown-user", "service ls").stderr;
    assert!(
        refused.contains("Permission denied") && refused.contains("Cannot connect"),
        "{refused}"
    );
}

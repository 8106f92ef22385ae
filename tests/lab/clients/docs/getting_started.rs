//! Runs the commands in the README and in the getting-started pages.

use std::fs;
use std::path::Path;

use crate::support::docs::{REPOSITORY, commands};
use crate::support::harness::{Lab, bin};
use crate::support::images::import_busybox;

/// Returns the commands of a page or section as one shell script.
fn script(page: &str, heading: Option<&str>) -> String {
    commands(page, heading)
        .into_iter()
        .map(|(_, command)| command + "\n")
        .collect()
}

/// Runs a shell script in `dir` and returns its standard output. `meshctl` commands in the script connect to the first
/// node of `lab` by default.
///
/// A `make install` command in the script skips the release build and installs the binaries under test below `dir`.
#[track_caller]
fn shell(lab: &Lab, dir: &Path, script: &str) -> String {
    let install = format!(
        "make -C '{REPOSITORY}' -o build install BIN={} PREFIX=/usr/local DESTDIR=$PWD",
        bin().display()
    );
    lab.shell(
        dir,
        &format!(
            "export DOCKER_CONFIG=$PWD\n{}",
            script.replace("make install", &install)
        ),
    )
    .ok()
}

/// Runs the commands of a documentation page on two lab nodes that are not in a cluster yet. The shell prompt of each
/// command, such as `node1`, selects the machine.
fn run_on_two_machines(page: &str, heading: Option<&str>) {
    let (lab, dir) = (Lab::up("tutorial", 2), tempfile::tempdir().unwrap());
    for node in [2, 1] {
        lab.ctl_on(node, &["swarm", "leave", "--force"]).ok();
    }
    let mut token = String::new();
    for (prompt, command) in commands(page, heading) {
        let command = match prompt.as_str() {
            // `tests/lab/cluster/node_add.rs` and `tests/vm/fresh.sh` test these commands.
            "laptop" if command.starts_with("meshctl node add --init") => "meshctl swarm init".to_owned(),
            "laptop" if command.starts_with("meshctl node add") => {
                format!(
                    "meshctl -H unix://{} swarm join --token TOKEN 192.0.2.11",
                    lab.socket(2).display()
                )
            }
            // In the documentation, the prompt `nodes` marks a command to run on every node. Run such a command only
            // once, because both test nodes share this machine's file system.
            "laptop" | "nodes" | "node1" => command,
            "node2" => format!("MESH_HOST=unix://{} {command}", lab.socket(2).display()),
            "client" => format!("meshctl lab exec client -- {command}"),
            _ => panic!("{page}: unknown prompt {prompt:?} before {command:?}"),
        };
        let output = shell(&lab, dir.path(), &command.replace("TOKEN", &token));
        if let Some(printed) = output.split_whitespace().find(|word| word.starts_with("SWMTKN-")) {
            printed.clone_into(&mut token);
        }
    }
}

#[test]
fn uninstall_removes_only_installed_files() {
    let (lab, dir) = (Lab::reserve("install"), tempfile::tempdir().unwrap());
    let run = |script: &str| shell(&lab, dir.path(), script);
    run("mkdir -p usr/local/share/man/man1; touch usr/local/share/man/man1/meshdiff.1.gz; make install");
    for file in [
        "bin/meshd",
        "bin/meshctl",
        "lib/systemd/system/meshd.service",
        "lib/systemd/system/mesh-shutdown.service",
        "share/bash-completion/completions/meshctl",
        "share/man/man1/meshctl-service-create.1.gz",
        "share/man/man1/meshd-reset.1.gz",
    ] {
        assert!(
            dir.path().join("usr/local").join(file).is_file(),
            "{file} was not installed"
        );
    }
    run(&format!(
        "make -C '{REPOSITORY}' uninstall PREFIX=/usr/local DESTDIR=$PWD"
    ));
    assert_eq!(
        run("find . -type f -o -name mesh"),
        "./usr/local/share/man/man1/meshdiff.1.gz\n"
    );
}

#[test]
fn commands_to_add_node_by_hand_succeed() {
    run_on_two_machines("docs/guides/add-nodes.md", Some("Add a node by hand"));
}

#[test]
#[ignore = "slow"]
fn readme_deploys_its_compose_file() {
    let (lab, dir) = (Lab::up("readme", 3), tempfile::tempdir().unwrap());
    let (text, shop) = (include_str!("../../../../README.md"), dir.path().join("shop"));
    fs::create_dir(&shop).unwrap();
    fs::write(
        shop.join("compose.yaml"),
        text.split("```").nth(1).unwrap().strip_prefix("yaml").unwrap(),
    )
    .unwrap();
    let script = script("README.md", Some("# mesh")).replace("curl", "meshctl lab exec client -- curl");
    let output = shell(&lab, &shop, &script);
    for expected in [
        "port 8080/tcp on every node",
        "client=192.0.2.200:",
        "requests=1 ok=1",
        "shop_default",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
}

#[test]
#[ignore = "slow"]
fn commands_in_first_cluster_tutorial_succeed() {
    run_on_two_machines("docs/getting-started/first-cluster.md", None);
}

#[test]
#[ignore = "slow"]
fn commands_in_lab_tutorial_succeed() {
    let (lab, dir) = (Lab::reserve("labpage"), tempfile::tempdir().unwrap());
    let script = script("docs/getting-started/lab.md", None);
    let script = script.replace("/lab/lab/", "/lab/$MESH_LAB/");
    assert!(shell(&lab, dir.path(), &script).contains("client=192.0.2.200:"));
}

#[test]
#[ignore = "slow"]
fn lab_commands_in_sites_guide_succeed() {
    let (lab, dir) = (Lab::reserve("sitepage"), tempfile::tempdir().unwrap());
    let script = script("docs/guides/sites.md", Some("Try it in the lab"));
    assert!(shell(&lab, dir.path(), &script).contains("client=192.0.2.200:"));
}

#[test]
#[ignore = "slow"]
fn secret_can_be_migrated_from_real_swarm_as_documented() {
    const PAGE: &str = "docs/migrating/swarm.md";
    let (lab, dir) = (Lab::native("migrate"), tempfile::tempdir().unwrap());
    let run = |script: &str| shell(&lab, dir.path(), script);
    run(&script("docs/getting-started/requirements.md", Some("Network")));

    lab.start_default_engine(1);
    import_busybox(&lab, 1);
    let swarm = format!("export DOCKER_HOST=unix://{}\n", lab.engine_socket().display());
    let stack = "version: '3.8'
services: {web: {image: busybox, command: sleep 1000, stop_grace_period: 0s, secrets: [SECRET]}}
secrets: {SECRET: {external: true}}";
    fs::write(dir.path().join("stack.yml"), stack).unwrap();
    run(&format!(
        "{swarm}meshctl image save busybox | docker load
         docker swarm init --listen-addr 127.0.0.1:12377 --advertise-addr 127.0.0.1:12377
         echo hunter2 | docker secret create SECRET -
         echo setting | docker config create CONFIG -
         docker service create -d --no-resolve-image --secret SECRET --stop-grace-period 0s busybox sleep 1000"
    ));
    let running = || lab.docker(&["ps", "-q"]).lines().next().map(str::to_owned);
    let container = lab.wait("the Swarm task to run", running);

    run(&(swarm + &script(PAGE, Some("Migrate a cluster")).replace("CONTAINER", &container)));
    assert_eq!(lab.must("exec shop_web.1 cat /run/secrets/SECRET"), "hunter2\n");
    assert_eq!(
        fs::read_to_string(dir.path().join("CONFIG.txt")).unwrap().trim(),
        "setting"
    );

    let socket = lab.socket(1).display().to_string();
    let listed = run(&script(PAGE, Some("Keep using")).replace("/run/meshd.sock", &socket));
    assert_eq!(listed.matches("shop_web").count(), 2, "{listed}");
}

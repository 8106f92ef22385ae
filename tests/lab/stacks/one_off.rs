//! Tests `meshctl stack run`.

use std::fs;
use std::process::{Command, Stdio};

use crate::support::harness::{Lab, bin, in_docker};
use crate::support::images::import_busybox;
use crate::support::terminal;

const FILE: &str = "name: shop
services:
  web:
    image: busybox
    entrypoint: []
    command: sleep 9999
    init: true
    volumes: ['uploads:/uploads', /scratch]
    secrets: [key]
    deploy: {update_config: {monitor: 1s}}
  seed:
    image: busybox
    profiles: [tools]
    command: cat /uploads/note
    volumes: ['uploads:/uploads']
volumes: {uploads: }
secrets: {key: {file: key}}
";

fn run_command(lab: &Lab, words: &[&str]) -> Command {
    let mut command = Command::new(bin().join("meshctl"));
    command.env("MESH_HOST", format!("unix://{}", lab.socket(1).display()));
    command
        .args(["stack", "run", "--stack", "shop", "web"])
        .args(words);
    command
}

/// Returns the numbers of the cluster's services, and of the node's containers and volumes.
fn counts(lab: &Lab) -> [usize; 3] {
    [
        lab.cluster("/services"),
        lab.api(1, "/containers/json?all=1"),
        lab.api(1, "/volumes")["Volumes"].take(),
    ]
    .map(|list| list.as_array().unwrap().len())
}

fn check_commands(name: &str) {
    let lab = Lab::up(name, 1);
    import_busybox(&lab, 1);
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("compose.yaml"), FILE).unwrap();
    fs::write(dir.path().join("key"), "hunter2").unwrap();
    lab.shell(&dir, "meshctl stack deploy").ok();
    let before = counts(&lab);

    let write =
        "echo typed | meshctl stack run --rm web -- sh -c 'cat - /run/secrets/key >/uploads/note; exit 3'";
    assert_eq!(lab.shell(&dir, write).code, 3);
    assert_eq!(lab.shell(&dir, "meshctl stack run seed").ok(), "typed\nhunter2");
    let ignored = lab.shell(&dir, "meshctl stack run -s shop --env-file other.env web true");
    assert!(
        ignored.stderr.contains("cannot be used with --stack"),
        "{ignored:?}"
    );
    let shown = terminal::run_typed(run_command(&lab, &["tty"]), "");
    assert!(
        shown.code == Some(0) && shown.lines.concat().contains("/dev/pts/"),
        "{shown:?}"
    );

    let mut endless = run_command(&lab, &["sh", "-c", "echo >/uploads/started; sleep 9999"]);
    let mut client = endless.stdin(Stdio::piped()).spawn().unwrap();
    lab.wait("the command to start", || {
        (lab.ctl(&["exec", "shop_web.1", "ls", "/uploads/started"]).code == 0).then_some(())
    });
    client.kill().unwrap();
    client.wait().unwrap();
    lab.wait("the commands to leave nothing behind", || {
        (counts(&lab) == before).then_some(())
    });
}

#[test]
fn command_runs_like_its_service_and_leaves_nothing_behind() {
    check_commands("oneoff");
}

#[test]
fn command_runs_in_docker_and_leaves_nothing_behind() {
    in_docker(|| check_commands("doneoff"));
}

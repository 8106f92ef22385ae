//! Tests `meshctl backup` with rclone as an append-only server that has a private CA and demands a client certificate.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use mesh_lab::layout::CLIENT_ADDRESS;
use mesh_tests::{KillOnDrop, find_program};
use tempfile::TempDir;

use crate::support::desk::Desk;
use crate::support::harness::Lab;
use crate::support::nodes::set_aside;

const PORT: u16 = 8443;
const SETUP: &str = "meshctl backup setup --env-file backup.env -o rest.connections=2";
/// A function that opens the server's directory, as a machine with the right to delete would.
const PRUNER: &str = "restic() (set -a; . ./backup.env; unset RESTIC_CACERT RESTIC_TLS_CLIENT_CERT
    command restic --no-cache --repo storage \"$@\")";

fn start_server(desk: &Desk<'_>, flags: &[&str]) -> KillOnDrop {
    let mut command = Command::new("rclone");
    command.args([
        "serve",
        "restic",
        "storage",
        "--addr",
        &format!("{CLIENT_ADDRESS}:{PORT}"),
    ]);
    command.args([
        "--cert",
        "tls.pem",
        "--key",
        "tls.key",
        "--client-ca",
        "ca.pem",
        "--cache-objects=false",
    ]);
    desk.serve(command.args(flags), PORT)
}

/// Sets the backups up, after two attempts that lack a file.
fn set_up_with_certificates(desk: &Desk<'_>) -> String {
    let location = format!("rest:https://{CLIENT_ADDRESS}:{PORT}/");
    desk.write_env(&location, "");
    desk.refuses(1, SETUP, "the storage's certificate is not valid");
    desk.write_env(&location, "RESTIC_CACERT=ca.pem\n");
    desk.refuses(1, SETUP, "the storage demands a valid client certificate");
    desk.write_env(
        &location,
        "RESTIC_CACERT=ca.pem\nRESTIC_TLS_CLIENT_CERT=client.pem\nRESTIC_COMPRESSION=max\n",
    );
    desk.on(1, SETUP).ok()
}

/// Runs the scenario with `program` as the nodes' restic.
fn back_up_and_restore(name: &str, program: &str) {
    // restic's user cannot read a program in root's cache.
    let programs = TempDir::new().unwrap();
    fs::set_permissions(&programs, fs::Permissions::from_mode(0o755)).unwrap();
    fs::copy(find_program(program).unwrap(), programs.path().join("restic")).unwrap();
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").unwrap());
    let lab = Lab::with_env(name, &["--nodes", "2"], &[("PATH", &path)]);
    set_aside(&lab, 2);
    lab.must("service create --name db --mount source=data,target=/data mesh/whoami:1");
    let note = |node| lab.disk(node).join("native/volumes/data/_data/note");
    fs::write(note(1), "saved").unwrap();
    let desk = Desk::new(&lab);
    let certificates = format!(
        "mkdir storage; new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        $new -subj /CN=ca -keyout ca.key -out ca.pem
        $new -subj /CN=both -keyout tls.key -out tls.pem -CA ca.pem -CAkey ca.key \
            -addext subjectAltName=IP:{CLIENT_ADDRESS} -addext basicConstraints=CA:FALSE
        cat tls.pem tls.key >client.pem"
    );
    desk.on(1, &certificates).ok();
    let server = start_server(&desk, &["--append-only"]);
    let shown = set_up_with_certificates(&desk);
    println!("{shown}");
    let prune = shown
        .lines()
        .find(|it| it.contains("restic forget"))
        .expect("the storage is append-only");

    // The cluster has its own copy of the files.
    desk.on(
        1,
        "mkdir away; mv *.pem away; meshctl backup run; meshctl backup run --check; mv away/* .",
    )
    .ok();
    assert_eq!(desk.backups(1), ["complete data"; 2]);
    assert_eq!(desk.on(1, "ls storage/locks").ok(), "");

    // The command deletes an old backup completely. Another policy may keep only the untagged original of a volume.
    let pruning = format!(
        "{PRUNER}
        own=mesh-$(meshctl info --format '{{{{.Swarm.Cluster.ID}}}}')
        for file in cluster.state volume-gone.tar; do
            echo old | restic backup --stdin --host $own --stdin-filename $file --time '2020-01-01 03:00:00' --tag complete
        done
        {prune}
        restic forget $(restic snapshots --tag complete --path /volume-data.tar | grep -o '^[0-9a-f]\\{{8\\}}')"
    );
    desk.on(1, &pruning).ok();
    assert_eq!(desk.backups(1), ["complete data"; 2]);

    desk.on(2, "meshctl backup restore --cluster --env-file backup.env")
        .ok();
    assert_eq!(fs::read_to_string(note(2)).unwrap(), "saved");

    // Once the storage allows deletions, mesh prunes again, and keeps the originals that it needs.
    drop(server);
    let _server = start_server(&desk, &[]);
    assert!(
        !desk
            .on(1, "meshctl backup run; meshctl backup ls")
            .ok()
            .contains("append-only")
    );
    assert_eq!(desk.backups(1), ["complete data"; 3]);
    assert!(
        !desk
            .on(1, &format!("{PRUNER}; restic snapshots"))
            .ok()
            .contains("deletion-test")
    );
}

#[test]
#[ignore = "needs rclone"]
fn append_only_storage_works_with_debians_restic() {
    back_up_and_restore("keepold", "restic");
}

#[test]
#[ignore = "needs rclone and a second restic"]
fn append_only_storage_works_with_recent_restic() {
    back_up_and_restore("keepnew", "restic-recent");
}

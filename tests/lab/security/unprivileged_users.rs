//! Tests that unprivileged users can neither read meshd's run and data directories nor take over its port.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use mesh_lab::layout::Machine;
use nix::unistd::{Uid, setfsuid};

use crate::support::harness::{Lab, node_name};

/// Finds the files under `directory` that grant permissions to their group or to other users. Appends the path and mode
/// of each to `found`. Group access is allowed for sockets. Other mounted file systems are skipped.
fn open_to_others(directory: &Path, found: &mut Vec<(PathBuf, u32)>) {
    let device = fs::metadata(directory).unwrap().dev();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let file = match fs::symlink_metadata(&path) {
            // meshd has renamed a temporary file.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            file => file.unwrap(),
        };
        // Skip files on other file systems. Also skip the `mesh/lab` directory, because the test harness creates it
        // before meshd starts.
        if file.dev() != device || path.ends_with("mesh/lab") {
            continue;
        }
        let allowed = if file.file_type().is_socket() {
            0o660
        } else {
            0o700
        };
        if !file.is_symlink() && file.mode() & 0o777 & !allowed != 0 {
            found.push((path.clone(), file.mode() & 0o7777));
        }
        // Do not descend into runc's state directory, because runc chooses the modes of the files in it.
        if file.is_dir() && !path.ends_with("oci") {
            open_to_others(&path, found);
        }
    }
}

#[test]
fn run_directory_is_accessible_only_to_root() {
    let lab = Lab::up("rundir", 2);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--mode",
        "global",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let found = lab.inside(Machine::Node(node_name(1)), || {
        let run = Path::new("/run/mesh");
        assert_eq!(fs::metadata(run).unwrap().mode() & 0o777, 0o700);
        let mut found = Vec::new();
        open_to_others(run, &mut found);
        setfsuid(Uid::from_raw(1_000));
        let connected = UnixStream::connect(run.join("discovery/meshd.sock"));
        assert_eq!(connected.unwrap_err().kind(), ErrorKind::PermissionDenied);
        setfsuid(Uid::from_raw(0));
        found
    });
    // The discovery socket is the only exception. A task that mounts its directory must be able to connect as any user.
    let discovery = [
        ("/run/mesh/discovery".into(), 0o755),
        ("/run/mesh/discovery/meshd.sock".into(), 0o666),
    ];
    assert_eq!(found, discovery, "these files are accessible to other users");
}

/// meshd resets the mode of its data directory to 0700. Other users then cannot reach the tasks' files inside the
/// directory, so meshd does not need to change the modes of those files.
#[test]
fn data_directory_permissions_are_tightened_at_startup() {
    let lab = Lab::up("datadir", 1);
    let disk = lab.disk(1);
    lab.fault(&["term", "n1"]);
    fs::set_permissions(&disk, fs::Permissions::from_mode(0o755)).unwrap();
    lab.fault(&["start", "n1"]);
    lab.ctl(&["service", "create", "--name", "web", "mesh/whoami:1"])
        .ok();
    assert_eq!(fs::metadata(&disk).unwrap().mode() & 0o7777, 0o700);
    let mut found = Vec::new();
    open_to_others(&disk.join("cluster"), &mut found);
    assert_eq!(found, [], "these files are accessible to other users");
}

#[test]
fn unprivileged_user_cannot_bind_cluster_port_while_meshd_restarts() {
    let lab = Lab::up("userport", 1);
    // Create a service, which makes meshd start its DNS server process. Besides serving DNS, that process holds the
    // cluster port (2377) while meshd is down.
    lab.ctl(&["service", "create", "--name", "web", "mesh/whoami:1"])
        .ok();
    lab.fault(&["term", "n1"]);
    let (taken, beside) = lab.inside(Machine::Node(node_name(1)), || {
        // Act as an unprivileged user. After `setfsuid`, that user owns the sockets that this thread creates. Other
        // threads are not affected.
        setfsuid(Uid::from_raw(1_000));
        let taken = TcpListener::bind("0.0.0.0:2377")
            .map(drop)
            .map_err(|error| error.kind());
        // The unprivileged user can still bind port 2377 on the IPv6 loopback address. Keep that socket open, to check
        // that it does not prevent meshd from starting.
        (taken, TcpListener::bind("[::1]:2377").unwrap())
    });
    assert_eq!(taken, Err(ErrorKind::AddrInUse));
    lab.fault(&["start", "n1"]);
    lab.wait("the manager to respond", || lab.read(1, "/nodes"));
    drop(beside);
}

//! Tests the options that give a task access to its node: devices, security options, mounts, syslog and the host
//! network.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use mesh_model::runtime_support::Feature;
use mesh_model::spec::{Device, LogDriver, Mount, MountSource, Propagation, Seccomp};
use mesh_runtime::{Runtime, RuntimeConfig};
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::statvfs;
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::engine::shared;
use crate::support::{Node, TEST_TIMEOUT, inside, launch, next_exit, running};

fn status(pid: u32, field: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.expect(field).trim().to_owned()
}

/// Creates the directory `name` inside the directory of the test's Docker Engine. The new directory is removed together
/// with the engine, even if it contains mount points.
fn directory(node: &Node, name: &str) -> PathBuf {
    let path = node.engine.dir.join(name);
    fs::create_dir_all(&path).expect("directory");
    path
}

/// Returns a mount of a volume whose data is in the directory `device`.
fn bound_volume(name: &str, device: &Path, target: &str, subpath: Option<&str>) -> Mount {
    let options = [
        ("type", "none"),
        ("o", "bind"),
        ("device", device.to_str().expect("path")),
    ];
    let source = MountSource::Volume {
        name: Some(name.to_owned()),
        driver: String::new(),
        driver_options: options
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        labels: [].into(),
        no_copy: false,
        subpath: subpath.map(str::to_owned),
    };
    Mount {
        target: target.to_owned(),
        read_only: false,
        source,
    }
}

#[tokio::test]
async fn devices_and_security_options_reach_the_container() {
    let node = Node::new(shared(), "security");
    let runtime = node.open().await;
    let mut confined = launch(70);
    let options = &mut confined.options;
    let (host_path, container_path) = ("/dev/zero".to_owned(), "/dev/given".to_owned());
    options.devices = vec![Device {
        host_path,
        container_path,
        permissions: "r".to_owned(),
    }];
    options.shm_size_bytes = Some(8 << 20);
    options.security.no_new_privileges = true;
    options.security.seccomp = Seccomp::Unconfined;
    let pid = running(&runtime, &confined).await;
    assert!(
        fs::metadata(inside(pid, "/dev/given"))
            .expect("device")
            .file_type()
            .is_char_device()
    );
    let shm = statvfs(&inside(pid, "/dev/shm")).expect("/dev/shm");
    assert_eq!(shm.blocks() * shm.fragment_size(), 8 << 20);
    assert_eq!([status(pid, "NoNewPrivs"), status(pid, "Seccomp")], ["1", "0"]);

    let mut filtered = launch(71);
    let profile =
        r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["listen"],"action":"SCMP_ACT_ERRNO"}]}"#;
    filtered.options.security.seccomp = Seccomp::Custom(profile.to_owned());
    let mut events = runtime.events();
    runtime.prepare(&filtered).await.expect("prepare");
    runtime.start(&filtered.id).await.expect("start");
    let (task, code) = next_exit(&mut events).await;
    assert!(
        task == filtered.id && code != 0,
        "the profile keeps the server from listening"
    );
    // Remove `confined` only now. If it were removed earlier, `next_exit` above could receive its exit event instead of
    // the event for `filtered`.
    runtime.remove(&confined.id).await.expect("remove");
    runtime.remove(&filtered.id).await.expect("remove");
}

#[tokio::test]
async fn privileged_task_has_all_available_capabilities() {
    let node = Node::new(shared(), "privileged");
    let runtime = node.open().await;
    let mut launch = launch(76);
    launch.options.privileged = true;
    let available = status(std::process::id(), "CapBnd");
    match runtime.prepare(&launch).await {
        Ok(_) => assert_eq!(
            status(runtime.start(&launch.id).await.expect("start"), "CapEff"),
            available
        ),
        Err(error) => {
            // Tolerate the error only if this machine's capability bounding set is incomplete. Docker 20.10 cannot
            // start a privileged container on such a machine.
            let bits = u64::from_str_radix(&available, 16).expect("capabilities");
            let lacks_one = bits.count_ones() != bits.trailing_ones();
            assert!(
                lacks_one && error.to_string().contains("unable to apply caps"),
                "{error}"
            );
        }
    }
    runtime.remove(&launch.id).await.expect("remove");
}

#[tokio::test]
async fn mount_propagation_is_applied_and_new_volume_is_filled_from_image() {
    let node = Node::new(shared(), "propagation");
    let runtime = node.open().await;
    let (shared_dir, device) = (
        directory(&node, "propagation-source"),
        directory(&node, "propagation-volume"),
    );
    let unset = None::<&str>;
    let mount_tmpfs =
        |path: &Path| mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), unset).expect("mount");
    mount_tmpfs(&shared_dir);
    mount(unset, &shared_dir, unset, MsFlags::MS_SHARED, unset).expect("make shared");
    let bind = |target: &str, propagation| Mount {
        target: target.to_owned(),
        read_only: false,
        source: MountSource::Bind {
            path: shared_dir.display().to_string(),
            propagation,
            create: false,
        },
    };
    let mut launch = launch(72);
    launch.options.mounts = vec![
        bind("/slave", Propagation::RSlave),
        bind("/private", Propagation::RPrivate),
        bound_volume("filled", &device, "/bin", None),
    ];
    let pid = running(&runtime, &launch).await;
    assert!(
        device.join("whoami").exists(),
        "the volume is filled from the image"
    );
    let submount = directory(&node, "propagation-source/later");
    mount_tmpfs(&submount);
    fs::write(submount.join("file"), "").expect("file");
    assert!(inside(pid, "/slave/later/file").exists());
    assert!(!inside(pid, "/private/later/file").exists());
    runtime.remove(&launch.id).await.expect("remove");
}

/// A Docker Engine older than API 1.45 would ignore a mount's subpath and expose the whole volume. With such an engine,
/// the runtime must reject the mount.
#[tokio::test]
async fn volume_subpath_is_mounted_unless_engine_is_too_old() {
    let node = Node::new(shared(), "subpath");
    let runtime = node.open().await;
    fs::write(directory(&node, "subpath-volume/inner").join("file"), "").expect("file");
    let mut launch = launch(73);
    launch.options.mounts = vec![bound_volume(
        "data",
        &directory(&node, "subpath-volume"),
        "/data",
        Some("inner"),
    )];
    let support = RuntimeConfig::Docker(node.config.clone())
        .support()
        .await
        .expect("support");
    if support.unsupported.contains(&Feature::VolumeSubpath) {
        let error = runtime.prepare(&launch).await.expect_err("rejected");
        assert_eq!(
            error.to_string(),
            "invalid option: volume-subpath needs Docker Engine 26 or newer"
        );
    } else {
        assert!(inside(running(&runtime, &launch).await, "/data/file").exists());
        runtime.remove(&launch.id).await.expect("remove");
    }
}

#[tokio::test]
async fn syslog_driver_sends_task_output_to_syslog_socket() {
    let node = Node::new(shared(), "syslog");
    let runtime = node.open().await;
    let path = node.engine.dir.join("syslog.sock");
    let socket = UnixDatagram::bind(&path).expect("socket");
    let address = format!("unixgram://{}", path.display());
    let options = [
        ("syslog-address", address.as_str()),
        ("syslog-facility", "local0"),
        ("tag", "shop"),
    ];
    let options = options
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    let mut launch = launch(74);
    launch.options.log_driver = Some(LogDriver {
        name: "syslog".to_owned(),
        options,
    });
    running(&runtime, &launch).await;
    let mut buffer = [0; 1024];
    let length = timeout(TEST_TIMEOUT, socket.recv(&mut buffer))
        .await
        .expect("a message in time")
        .expect("a message");
    let message = String::from_utf8_lossy(&buffer[..length]);
    assert!(
        message.starts_with("<13") && message.contains(" shop["),
        "{message}"
    );
    assert!(message.contains("whoami: listening"), "{message}");
    runtime.remove(&launch.id).await.expect("remove");
}

/// The test does not start the task, to avoid opening a port on this machine's network.
#[tokio::test]
async fn task_on_host_network_is_in_network_namespace_of_node() {
    let node = Node::new(shared(), "host-network");
    let runtime = node.open().await;
    let mut launch = launch(75);
    launch.options.host_network = true;
    let prepared = runtime.prepare(&launch).await.expect("prepare");
    let inode = |path: &Path| fs::metadata(path).expect("namespace").ino();
    assert_eq!(inode(&prepared.netns), inode(Path::new("/proc/self/ns/net")));
    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

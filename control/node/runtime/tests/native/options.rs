//! Tests that the container options in a task's spec take effect: files, mounts, limits and capabilities. The tests
//! inspect tasks through `/proc/PID`.

use std::fs;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;

use futures_util::StreamExt;
use mesh_model::content::Data;
use mesh_model::spec::{
    FileTarget, LogDriver, Mount, MountSource, Propagation, ResourceAmount, Resources, Ulimit,
};
use mesh_runtime::Runtime;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::logs::LogQuery;
use mesh_runtime::native::VolumeStore;
use mesh_runtime::task::{TaskFile, TaskLaunch};
use mesh_runtime::volume::{VolumeSpec, Volumes};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use crate::support::{launch, on_node, running, status};

/// Returns the host path through which the test can access the file `path` inside the container of process `pid`.
fn inside(pid: u32, path: &str) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/root{path}"))
}

fn file(path: &str, uid: &str, mode: u32, text: &str) -> TaskFile {
    let target = FileTarget {
        path: path.to_owned(),
        uid: uid.to_owned(),
        gid: "0".to_owned(),
        mode,
    };
    TaskFile {
        target,
        data: Data::new(text.as_bytes().to_vec()),
    }
}

fn mount(target: &str, source: MountSource) -> Mount {
    Mount {
        target: target.to_owned(),
        read_only: false,
        source,
    }
}

fn volume(name: Option<&str>) -> MountSource {
    MountSource::Volume {
        name: name.map(str::to_owned),
        driver: String::new(),
        driver_options: std::collections::BTreeMap::new(),
        labels: [("tier".to_owned(), "back".to_owned())].into(),
        no_copy: false,
        subpath: None,
    }
}

#[test]
fn runtime_keeps_stdin_open_and_uses_requested_log_driver() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(48);
        launch.options.open_stdin = true;
        launch.options.log_driver = Some(LogDriver {
            name: "none".to_owned(),
            options: [].into(),
        });
        runtime.prepare(&launch).await.expect("prepare");
        let pid = runtime.start(&launch.id).await.expect("start");
        let mut input = fs::File::options();
        let input = input
            .read(true)
            .custom_flags(nix::libc::O_NONBLOCK)
            .open(format!("/proc/{pid}/fd/0"));
        let waits = input
            .expect("input")
            .read(&mut [0])
            .expect_err("the input is empty but open");
        assert_eq!(waits.kind(), ErrorKind::WouldBlock);
        let records = runtime.logs(&launch.id, LogQuery::default()).await.expect("logs");
        assert_eq!(records.count().await, 0);
        runtime.remove(&launch.id).await.expect("remove");

        launch.options.log_driver = Some(LogDriver {
            name: "gelf".to_owned(),
            options: [].into(),
        });
        let refused = runtime
            .prepare(&launch)
            .await
            .expect_err("no such driver here")
            .to_string();
        assert!(
            refused
                .contains("this node supports only the drivers none, json-file, local, journald and syslog"),
            "{refused}"
        );
    });
}

#[test]
fn secret_files_stay_in_memory_and_have_requested_owner_and_mode() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(40);
        launch.read_only = true;
        let large = "x".repeat(500 << 10);
        launch.files = vec![
            file("/run/secrets/key", "nobody", 0o400, "hippocrepiform"),
            file("/srv/app/conf", "7", 0o4644, &large),
        ];
        runtime.prepare(&launch).await.expect("prepare");
        drop(runtime);
        // Reopen the runtime to simulate a daemon restart, which loses the task's secrets. The `running` helper
        // supplies the secrets again when it prepares the task.
        let runtime = node.open().await;
        let pid = running(node, &runtime, &launch).await;
        let key = inside(pid, "/run/secrets/key");
        assert_eq!(fs::read_to_string(&key).expect("the secret"), "hippocrepiform");
        assert_eq!(
            fs::read_to_string(inside(pid, "/srv/app/conf")).expect("the config"),
            large
        );
        let of = |path: &str| {
            let found = fs::metadata(inside(pid, path)).expect("metadata");
            (found.uid(), found.gid(), found.permissions().mode() & 0o7777)
        };
        assert_eq!(of("/run/secrets/key"), (65534, 0, 0o400));
        assert_eq!(of("/srv/app/conf"), (7, 0, 0o4644));
        assert!(fs::write(&key, "other").is_err(), "read-only");
        let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo")).expect("mounts");
        let line = mounts
            .lines()
            .find(|line| line.contains(" /run/secrets/key "))
            .expect("a mount");
        assert!(line.contains(" - tmpfs ") && line.contains("noswap"), "{line}");

        let found = files_containing(&node.dir, "hippocrepiform");
        assert_eq!(found, Vec::<PathBuf>::new());
        assert!(
            !files_containing(&node.dir, "MESH_SERVICE_NAME=web").is_empty(),
            "the search finds text that is on disk"
        );
        let shown = format!("{:?}", runtime.list().await);
        assert!(!shown.contains("hippocrepiform"));
        runtime.remove(&launch.id).await.expect("remove");
    });
}

/// Returns the files below `dir` that contain `text`.
fn files_containing(dir: &std::path::Path, text: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("list").flatten() {
        let kind = entry.file_type().expect("type");
        if kind.is_dir() {
            found.extend(files_containing(&entry.path(), text));
        } else if kind.is_file()
            && let Ok(bytes) = fs::read(entry.path())
            && bytes.windows(text.len()).any(|window| window == text.as_bytes())
        {
            found.push(entry.path());
        }
    }
    found
}

#[test]
fn bind_mount_of_docker_volume_path_exposes_native_volume() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut owner = launch(141);
        owner.options.mounts = vec![mount("/data", volume(Some("mesh-test-browsed")))];
        fs::write(
            inside(running(node, &runtime, &owner).await, "/data/file"),
            "text",
        )
        .expect("write");
        let path = "/var/lib/docker/volumes/mesh-test-browsed".to_owned();
        let mut browser = launch(142);
        browser.options.mounts = vec![mount(
            "/volume",
            MountSource::Bind {
                path,
                propagation: Propagation::RPrivate,
                create: false,
            },
        )];
        let pid = running(node, &runtime, &browser).await;
        assert_eq!(
            fs::read_to_string(inside(pid, "/volume/_data/file")).expect("read"),
            "text"
        );
    });
}

#[test]
fn mounts_are_applied_and_volumes_outlive_tasks() {
    on_node(async |node| {
        let runtime = node.open().await;
        let host = node.dir.join("host");
        fs::create_dir_all(host.join("deep")).expect("directory");
        fs::write(host.join("file"), "of the node").expect("file");
        let bind = |path: PathBuf| MountSource::Bind {
            path: path.display().to_string(),
            propagation: Propagation::RPrivate,
            create: false,
        };
        let mut first = launch(41);
        first.options.mounts = vec![
            mount(
                "/srv/data/inner",
                MountSource::Tmpfs {
                    size_bytes: 1 << 20,
                    mode: Some(0o750),
                },
            ),
            mount("/srv/data", volume(Some("data"))),
            Mount {
                read_only: true,
                ..mount("/host", bind(host.clone()))
            },
            mount("/one/file", bind(host.join("file"))),
            mount("/etc", volume(Some("etc"))),
            mount("/own", volume(None)),
        ];
        let pid = running(node, &runtime, &first).await;
        fs::write(inside(pid, "/srv/data/kept"), "1").expect("write to the volume");
        fs::write(inside(pid, "/srv/data/inner/lost"), "1").expect("write to memory");
        fs::write(inside(pid, "/own/lost"), "1").expect("write to the task's own volume");
        assert_eq!(
            fs::read_to_string(inside(pid, "/one/file")).expect("file"),
            "of the node"
        );
        assert!(fs::write(inside(pid, "/host/file"), "x").is_err(), "read-only");
        let mode = fs::metadata(inside(pid, "/srv/data/inner"))
            .expect("memory")
            .permissions()
            .mode();
        assert_eq!(mode & 0o7777, 0o750);
        let passwd = fs::read_to_string(inside(pid, "/etc/passwd")).expect("filled from the image");
        assert!(passwd.starts_with("root:"), "{passwd}");
        let hosts = fs::read_to_string(inside(pid, "/etc/hosts")).expect("the generated hosts file");
        assert!(hosts.contains("10.0.0.9\tdb"), "{hosts}");

        let volumes = VolumeStore::new(&node.config);
        let listed = volumes.list().await.expect("list");
        let names: Vec<_> = listed.iter().map(|volume| volume.spec.name.as_str()).collect();
        assert_eq!(
            (names, listed[0].spec.labels["tier"].as_str()),
            (vec!["data", "etc"], "back")
        );
        let error = Volumes::remove(&volumes, "data").await.expect_err("in use");
        assert!(matches!(error, RuntimeError::VolumeInUse { .. }), "{error}");
        runtime.remove(&first.id).await.expect("remove");
        assert_eq!(node.leftovers(first.id), Vec::<String>::new());

        let mut second = launch(42);
        second.options.mounts = vec![mount("/kept", volume(Some("data")))];
        let pid = running(node, &runtime, &second).await;
        assert_eq!(fs::read_to_string(inside(pid, "/kept/kept")).expect("kept"), "1");
        assert!(!inside(pid, "/kept/inner/lost").exists());
        runtime.remove(&second.id).await.expect("remove");
        Volumes::remove(&volumes, "data").await.expect("remove");
        let error = Volumes::remove(&volumes, "data").await.expect_err("removed");
        assert_eq!(error.to_string(), "get data: no such volume");
    });
}

#[test]
fn volume_with_read_only_option_rejects_writes() {
    on_node(async |node| {
        let runtime = node.open().await;
        let host = node.dir.join("bound");
        fs::create_dir_all(&host).expect("directory");
        // Create a `null` device in the host directory. The task mounts that directory at `/dev`, and runc needs
        // `/dev/null` to exist.
        mknod(&host.join("null"), SFlag::S_IFCHR, Mode::all(), makedev(1, 3)).expect("device");
        let path = host.display().to_string();
        let options = [("type", "none"), ("o", "bind,ro"), ("device", &path)];
        let bound = MountSource::Volume {
            name: Some("bound".to_owned()),
            driver: String::new(),
            driver_options: options
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
            labels: [].into(),
            no_copy: false,
            subpath: None,
        };
        let mut launch = launch(48);
        let devices = Mount {
            read_only: true,
            ..mount(
                "/dev",
                MountSource::Bind {
                    path,
                    propagation: Propagation::RPrivate,
                    create: false,
                },
            )
        };
        launch.options.mounts = vec![mount("/bound", bound), devices];
        launch.files = vec![file("/run/secrets/key", "0", 0o400, "hunter2")];
        let pid = running(node, &runtime, &launch).await;
        let refused = fs::write(inside(pid, "/bound/file"), "x").expect_err("read-only");
        assert_eq!(refused.kind(), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(
            fs::read_to_string(inside(pid, "/run/secrets/key")).expect("secret"),
            "hunter2"
        );
        runtime.remove(&launch.id).await.expect("remove");
    });
}

#[test]
fn mounted_docker_socket_reaches_api_after_daemon_restart() {
    on_node(async |node| {
        let listen = || {
            let _none = fs::remove_file(&node.config.api_socket);
            UnixListener::bind(&node.config.api_socket).expect("listen")
        };
        let listener = listen();
        let runtime = node.open().await;
        let mut launch = launch(47);
        let targets = ["/var/run/docker.sock", "/srv/api"];
        launch.options.mounts = ["/var/run/docker.sock", "/run//docker.sock"]
            .into_iter()
            .zip(targets)
            .map(|(path, target)| {
                mount(
                    target,
                    MountSource::Bind {
                        path: path.to_owned(),
                        propagation: Propagation::RPrivate,
                        create: false,
                    },
                )
            })
            .collect();
        let pid = running(node, &runtime, &launch).await;
        let reached = || targets.map(|target| UnixStream::connect(inside(pid, target)).is_ok());
        assert_eq!(reached(), [true, true]);
        drop((listener, runtime));
        assert_eq!(reached(), [false, false], "the API socket is closed");

        let _listener = listen();
        let runtime = node.open().await;
        assert_eq!(reached(), [true, true]);
        let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo")).expect("mounts");
        let at = |target: &str| {
            mounts
                .lines()
                .filter(|line| line.contains(&format!(" {target} ")))
                .count()
        };
        assert_eq!(targets.map(at), [1, 1], "{mounts}");
        runtime.remove(&launch.id).await.expect("remove");
    });
}

#[test]
fn invalid_mounts_fail_with_docker_messages() {
    on_node(async |node| {
        let runtime = node.open().await;
        let refused = async |mounts: Vec<Mount>| {
            let mut launch = launch(43);
            launch.options.mounts = mounts;
            let error = runtime.prepare(&launch).await.expect_err("refused");
            assert_eq!(
                (error.origin(), node.leftovers(launch.id)),
                (Origin::Spec, Vec::new())
            );
            error.to_string()
        };
        let missing = MountSource::Bind {
            path: "/no/such".to_owned(),
            propagation: Propagation::RPrivate,
            create: false,
        };
        let text = r#"invalid mount config for type "bind": bind source path does not exist: /no/such"#;
        assert_eq!(refused(vec![mount("/a", missing)]).await, text);
        for target in ["/", "a", "/a/../b", "/proc/sys"] {
            let text = refused(vec![mount(target, volume(None))]).await;
            assert!(text.starts_with("invalid mount target: "), "{text}");
        }
        let twice = vec![mount("/a", volume(None)), mount("/a/", volume(None))];
        assert_eq!(refused(twice).await, "invalid target: Duplicate mount point: /a");
        let text = refused(vec![mount("/a", volume(Some("a/b")))]).await;
        assert!(
            text.contains("includes invalid characters for a local volume name"),
            "{text}"
        );
        let spec = VolumeSpec {
            name: "x1".to_owned(),
            ..VolumeSpec::default()
        };
        let options = [("type".to_owned(), "tmpfs".to_owned())].into();
        let volumes = VolumeStore::new(&node.config);
        assert!(
            volumes
                .create(VolumeSpec {
                    driver_options: options,
                    ..spec
                })
                .await
                .is_err()
        );
    });
}

#[test]
fn other_volumes_can_be_removed_after_one_removal_fails() {
    on_node(async |node| {
        let volumes = VolumeStore::new(&node.config);
        let named = |name: &str| VolumeSpec {
            name: name.to_owned(),
            ..VolumeSpec::default()
        };
        let stuck = volumes.create(named("stuck")).await.expect("create").mountpoint;
        let (flags, nothing) = (nix::mount::MsFlags::empty(), None::<&str>);
        nix::mount::mount(Some("stuck"), &stuck, Some("tmpfs"), flags, nothing).expect("tmpfs");
        Volumes::remove(&volumes, "stuck")
            .await
            .expect_err("a mount point is not deleted");
        volumes.create(named("other")).await.expect("create");
        Volumes::remove(&volumes, "other").await.expect("remove");

        let removed = node.config.data_dir.join("volumes/.removed");
        nix::mount::umount(&removed.join("0/_data")).expect("the mount moved with the volume");
        Volumes::remove(&volumes, "stuck")
            .await
            .expect_err("the volume no longer exists");
        assert_eq!(fs::read_dir(removed).expect("list").count(), 0);
    });
}

#[test]
fn first_volume_can_be_removed_from_full_disk() {
    on_node(async |node| {
        let directory = node.config.data_dir.join("volumes");
        fs::create_dir_all(&directory).expect("directory");
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(
            Some("small"),
            &directory,
            Some("tmpfs"),
            flags,
            Some("nr_inodes=16"),
        )
        .expect("tmpfs");
        let volumes = VolumeStore::new(&node.config);
        let spec = VolumeSpec {
            name: "data".to_owned(),
            ..VolumeSpec::default()
        };
        let data = volumes.create(spec).await.expect("create").mountpoint;
        let is_full = (0..16).any(|number| fs::write(data.join(number.to_string()), "").is_err());
        let removal = Volumes::remove(&volumes, "data").await;
        nix::mount::umount(&directory).expect("umount");
        assert!(is_full && removal.is_ok(), "{removal:?}");
    });
}

/// Reads a sysctl in the task's network namespace.
fn sysctl(node: &'static crate::support::Node, launch: &TaskLaunch, name: &str) -> String {
    let path = format!("/proc/sys/{}", name.replace('.', "/"));
    node.inside(launch.id, || fs::read_to_string(path).expect("setting"))
        .trim()
        .to_owned()
}

#[test]
fn runtime_applies_resource_limits_capabilities_and_groups_to_task() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(44);
        let options = &mut launch.options;
        options.capability_add = vec!["CAP_NET_ADMIN".to_owned()];
        options.capability_drop = vec!["ALL".to_owned()];
        options.ulimits = vec![Ulimit {
            name: "nofile".to_owned(),
            soft: 100,
            hard: 200,
        }];
        options.sysctls = [("net.core.somaxconn".to_owned(), "77".to_owned())].into();
        options.groups = vec!["nogroup".to_owned(), "12".to_owned()];
        options.oom_score_adj = 500;
        options.init = true;
        launch.dir = Some("/not/there".to_owned());
        launch.resources = Resources {
            limits: ResourceAmount {
                nano_cpus: 0,
                memory_bytes: 64 << 20,
            },
            ..Resources::default()
        };
        let pid = running(node, &runtime, &launch).await;
        assert_eq!(status(pid, "CapBnd"), format!("{:016x}", 1 << 12));
        assert_eq!(status(pid, "Groups"), "0 12 65534");
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).expect("limits");
        let files = limits
            .lines()
            .find(|line| line.starts_with("Max open files"))
            .expect("open files");
        assert_eq!(
            files.split_whitespace().skip(3).take(2).collect::<Vec<_>>(),
            ["100", "200"]
        );
        assert_eq!(
            fs::read_to_string(format!("/proc/{pid}/oom_score_adj"))
                .expect("score")
                .trim(),
            "500"
        );
        assert_eq!(sysctl(node, &launch, "net.core.somaxconn"), "77");
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("command");
        assert!(
            command.starts_with("/sbin/docker-init\0--\0/bin/whoami"),
            "{command:?}"
        );
        let directory = fs::read_link(format!("/proc/{pid}/cwd")).expect("directory");
        assert_eq!(directory, PathBuf::from("/not/there"));
        let view = [
            "/sys/fs/cgroup/memory.max",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
        ];
        let memory = view
            .iter()
            .find_map(|path| fs::read_to_string(inside(pid, path)).ok());
        assert_eq!(
            memory.as_deref(),
            Some("67108864\n"),
            "the task can read its memory limit"
        );
        assert_eq!(
            runtime.stop(&launch.id).await.expect("stop"),
            Some(0),
            "the signal reaches the program"
        );
        runtime.remove(&launch.id).await.expect("remove");
    });
}

#[test]
fn non_root_user_owns_its_standard_streams() {
    on_node(async |node| {
        let runtime = node.open().await;
        for tty in [false, true] {
            let mut launch = launch(45 + u128::from(tty));
            launch.user = Some("nobody".to_owned());
            launch.options.tty = tty;
            let pid = running(node, &runtime, &launch).await;
            for stream in ["1", "2"] {
                let owner = fs::metadata(format!("/proc/{pid}/fd/{stream}"))
                    .expect("stream")
                    .uid();
                assert_eq!(owner, 65534);
            }
            let terminal = fs::read_link(format!("/proc/{pid}/fd/0")).expect("input");
            assert_eq!(terminal.starts_with("/dev/pts"), tty, "{terminal:?}");
            runtime.remove(&launch.id).await.expect("remove");
        }
    });
}

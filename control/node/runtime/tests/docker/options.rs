//! Tests that the Docker Engine applies the container options of a task's spec.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use mesh_model::spec::{Mount, MountSource, Propagation, ResourceAmount, Resources, Ulimit};
use mesh_runtime::Runtime;
use mesh_runtime::docker::DockerVolumes;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::volume::{VolumeSpec, Volumes};

use crate::engine::shared;
use crate::support::{Node, inside, launch, running};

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

#[tokio::test]
async fn mounts_are_applied_and_volumes_outlive_tasks() {
    let node = Node::new(shared(), "mounts");
    let runtime = node.open().await;
    let host = node.engine.dir.join("mounts/host");
    fs::create_dir_all(&host).expect("directory");
    fs::write(host.join("file"), "of the node").expect("file");
    let mut first = launch(50);
    first.options.mounts = vec![
        mount("/srv/data", volume(Some("data"))),
        mount(
            "/srv/data/inner",
            MountSource::Tmpfs {
                size_bytes: 1 << 20,
                mode: Some(0o750),
            },
        ),
        Mount {
            read_only: true,
            ..mount(
                "/host",
                MountSource::Bind {
                    path: host.display().to_string(),
                    propagation: Propagation::RPrivate,
                    create: false,
                },
            )
        },
        mount("/own", volume(None)),
    ];
    let pid = running(&runtime, &first).await;
    fs::write(inside(pid, "/srv/data/kept"), "1").expect("write to the volume");
    fs::write(inside(pid, "/own/lost"), "1").expect("write to the task's own volume");
    assert_eq!(
        fs::read_to_string(inside(pid, "/host/file")).expect("file"),
        "of the node"
    );
    assert!(fs::write(inside(pid, "/host/file"), "x").is_err(), "read-only");
    let mode = fs::metadata(inside(pid, "/srv/data/inner"))
        .expect("memory")
        .permissions()
        .mode();
    assert_eq!(mode & 0o7777, 0o750);

    let volumes = DockerVolumes::new(&node.config);
    let listed = volumes.list().await.expect("list");
    assert_eq!(
        (listed.len(), listed[0].spec.name.as_str(), listed[0].users.len()),
        (1, "data", 1)
    );
    assert_eq!(listed[0].spec.labels["tier"], "back");
    let other = Node::new(node.engine.clone(), "elsewhere");
    assert!(
        DockerVolumes::new(&other.config)
            .list()
            .await
            .expect("list")
            .is_empty(),
        "volumes are separate per node"
    );
    let error = volumes.remove("data").await.expect_err("in use");
    assert!(matches!(error, RuntimeError::VolumeInUse { .. }), "{error}");
    runtime.remove(&first.id).await.expect("remove");

    let mut second = launch(51);
    second.options.mounts = vec![mount("/kept", volume(Some("data")))];
    let pid = running(&runtime, &second).await;
    assert_eq!(fs::read_to_string(inside(pid, "/kept/kept")).expect("kept"), "1");
    runtime.remove(&second.id).await.expect("remove");
    assert!(volumes.remove("data").await.expect("remove") > 0);
    assert_eq!(
        volumes.remove("data").await.expect_err("gone").to_string(),
        "get data: no such volume"
    );
    let fresh = volumes
        .create(VolumeSpec {
            name: "made".to_owned(),
            ..VolumeSpec::default()
        })
        .await;
    assert_eq!(fresh.expect("create").spec.name, "made");
    volumes.remove("made").await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn container_has_limits_capabilities_and_groups_from_its_spec() {
    let node = Node::new(shared(), "limits");
    let runtime = node.open().await;
    let mut launch = launch(52);
    let options = &mut launch.options;
    options.capability_add = vec!["CAP_NET_ADMIN".to_owned()];
    options.capability_drop = vec!["ALL".to_owned()];
    options.ulimits = vec![Ulimit {
        name: "nofile".to_owned(),
        soft: 100,
        hard: 200,
    }];
    options.sysctls = [("net.core.somaxconn".to_owned(), "77".to_owned())].into();
    options.groups = vec!["12".to_owned()];
    options.oom_score_adj = 500;
    options.init = true;
    launch.dir = Some("/not/there".to_owned());
    launch.hostname = Some("web-host".to_owned());
    launch.resources = Resources {
        limits: ResourceAmount {
            nano_cpus: 500_000_000,
            memory_bytes: 64 << 20,
        },
        pids_limit: 50,
        ..Resources::default()
    };
    let pid = running(&runtime, &launch).await;
    let read = |path: &str| fs::read_to_string(format!("/proc/{pid}/{path}")).expect("file");
    let status = read("status");
    let groups = status
        .lines()
        .find_map(|line| line.strip_prefix("Groups:"))
        .expect("groups");
    assert!(status.contains("\nCapBnd:\t0000000000001000\n"), "{status}");
    // Do not compare the whole list of groups, because some container engines also list the user's primary group.
    assert!(groups.split_whitespace().any(|group| group == "12"), "{groups}");
    let limits = read("limits");
    // sudo sets the hard limit for core dumps to 0, and root in a container cannot raise it.
    let raised = std::process::Command::new("prlimit")
        .args(["--core=1", "true"])
        .output()
        .expect("prlimit");
    let core = if raised.status.success() { "1" } else { "0" };
    for (name, expected) in [
        ("Max open files", ["100", "200"]),
        ("Max core file size", [core, core]),
    ] {
        let limit = limits
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .expect(name);
        assert_eq!(
            limit.split_whitespace().take(2).collect::<Vec<_>>(),
            expected,
            "{name}"
        );
    }
    assert_eq!(read("oom_score_adj").trim(), "500");
    assert_eq!(read("root/etc/hostname"), "web-host\n");
    assert!(read("cmdline").starts_with("/.mesh/gate\0init\0--\0/bin/whoami"));
    assert!(
        read("cwd/../there/../../etc/passwd").starts_with("root:"),
        "the working directory is created"
    );
    let format = "{{.HostConfig.Memory}} {{.HostConfig.NanoCpus}} {{.HostConfig.PidsLimit}}";
    let shown = node.engine.docker(&["inspect", "--format", format, &launch.name]);
    assert_eq!(shown, "67108864 500000000 50");
    assert_eq!(
        runtime.stop(&launch.id).await.expect("stop"),
        Some(0),
        "the signal reaches the program"
    );
    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn invalid_mount_and_user_fail_with_docker_messages() {
    let node = Node::new(shared(), "refused");
    let runtime = node.open().await;
    let mut wrong = launch(53);
    wrong.options.mounts = vec![mount(
        "/a",
        MountSource::Bind {
            path: "/no/such".to_owned(),
            propagation: Propagation::RPrivate,
            create: false,
        },
    )];
    let error = runtime.prepare(&wrong).await.expect_err("refused");
    let text = r#"invalid mount config for type "bind": bind source path does not exist: /no/such"#;
    assert_eq!((error.to_string().as_str(), error.origin()), (text, Origin::Spec));
    let mut unknown = launch(54);
    unknown.user = Some("missing-user".to_owned());
    let error = runtime.prepare(&unknown).await.expect_err("refused");
    assert!(
        error.to_string().contains("unable to find user missing-user"),
        "{error}"
    );
    assert_ne!(error.origin(), Origin::Node);
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

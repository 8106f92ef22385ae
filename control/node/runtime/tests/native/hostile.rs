//! Malicious images and tasks that try to harm their node.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;

use mesh_model::spec::{Mount, MountSource};
use mesh_runtime::Runtime;
use mesh_runtime::exec::ExecCommand;
use mesh_runtime::health::Probe;
use mesh_runtime::images::{Images, Import};
use mesh_runtime::native::NativeImages;
use tar::{Builder, EntryType, Header};

use crate::images::stream_archive;
use crate::support::{Node, TEST_TIMEOUT, finish, launch, on_node, running, shell, start};

/// Imports an image that contains the `whoami` test server and the empty tar entries in `files`. Each entry is a (path,
/// type, link target) tuple.
async fn import(node: &Node, reference: &str, files: &[(&str, EntryType, &str)]) {
    let mut archive = Builder::new(Vec::new());
    archive
        .append_path_with_name(&node.config.exe, "whoami")
        .expect("program");
    for (path, kind, target) in files {
        let mut header = Header::new_gnu();
        header.set_entry_type(*kind);
        header.set_size(0);
        header.set_mode(0o644);
        header.set_link_name_literal(target).expect("target");
        archive.append_data(&mut header, path, io::empty()).expect("file");
    }
    let changes = vec!["ENTRYPOINT [\"/whoami\"]".to_owned()];
    let import = Import {
        reference: Some(reference.to_owned()),
        changes,
        message: String::new(),
    };
    let images = NativeImages::new(node.config.clone());
    images
        .import(stream_archive(archive.into_inner().expect("archive")), import)
        .await
        .expect("import");
}

#[test]
fn non_regular_passwd_file_is_rejected() {
    on_node(async |node| {
        let runtime = node.open().await;
        for (bits, kind, target) in [(70, EntryType::Fifo, ""), (71, EntryType::Symlink, "/etc")] {
            let mut launch = launch(bits);
            launch.image = format!("users:{bits}");
            launch.resources.limits.memory_bytes = 64 << 20;
            import(node, &launch.image, &[("etc/passwd", kind, target)]).await;
            runtime.prepare(&launch).await.expect("prepare");
            let started = tokio::time::timeout(TEST_TIMEOUT, runtime.start(&launch.id))
                .await
                .expect("in time");
            let error = started
                .expect_err("/etc/passwd is not a regular file")
                .to_string();
            assert!(error.contains("/etc/passwd: expected a regular file"), "{error}");
            runtime.remove(&launch.id).await.expect("remove");
        }
    });
}

#[test]
fn populating_volume_from_image_preserves_hard_links() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(72);
        launch.image = "links:1".to_owned();
        let files = [
            ("data/a/one", EntryType::Regular, ""),
            ("data/b/two", EntryType::Link, "data/a/one"),
        ];
        import(node, &launch.image, &files).await;
        let (driver, driver_options, labels) = Default::default();
        let source = MountSource::Volume {
            name: None,
            driver,
            driver_options,
            labels,
            no_copy: false,
            subpath: None,
        };
        launch.options.mounts = vec![Mount {
            target: "/data".to_owned(),
            read_only: false,
            source,
        }];
        let pid = running(node, &runtime, &launch).await;
        assert_eq!(
            fs::metadata(format!("/proc/{pid}/root/data/b/two"))
                .expect("file")
                .nlink(),
            2
        );
        runtime.remove(&launch.id).await.expect("remove");
    });
}

#[test]
fn image_is_rejected_if_it_has_too_many_volumes_or_a_volume_at_a_system_path() {
    on_node(async |node| {
        let many: Vec<_> = (0..40_000).map(|number| format!("/v{number}")).collect();
        for (volumes, reason) in [
            (many.join(" "), "40000 volumes"),
            ("/dev".to_owned(), "system path /dev"),
        ] {
            let changes = vec![format!("VOLUME {volumes}")];
            let import = Import {
                reference: Some("volumes:1".to_owned()),
                changes,
                message: String::new(),
            };
            let archive = Builder::new(Vec::new()).into_inner().expect("archive");
            NativeImages::new(node.config.clone())
                .import(stream_archive(archive), import)
                .await
                .expect("import");
            let mut launch = launch(74);
            launch.image = "volumes:1".to_owned();
            let error = node.open().await.prepare(&launch).await.expect_err(reason);
            assert!(
                !error.is_shortage() && error.to_string().contains(reason),
                "{error}"
            );
        }
    });
}

#[test]
fn symlinks_in_image_cannot_reach_host_files() {
    on_node(async |node| {
        let (runtime, outside) = (node.open().await, node.dir.join("outside"));
        fs::create_dir(&outside).expect("directory");
        fs::write(outside.join("passwd"), "canary:x:7:7::/:/\n").expect("file");
        let (dir, passwd) = (outside.to_str().expect("text"), outside.join("passwd"));
        let links = [
            ("etc", dir),
            ("data", dir),
            ("etc/passwd", passwd.to_str().expect("text")),
        ];
        for (bits, links) in [(75, &links[..2]), (76, &links[1..])] {
            let mut launch = launch(bits);
            launch.image = format!("links:{bits}");
            let files: Vec<_> = links
                .iter()
                .map(|(path, target)| (*path, EntryType::Symlink, *target))
                .collect();
            import(node, &launch.image, &files).await;
            let (driver, driver_options, labels) = Default::default();
            let source = MountSource::Volume {
                name: None,
                driver,
                driver_options,
                labels,
                no_copy: false,
                subpath: None,
            };
            launch.options.mounts = vec![Mount {
                target: "/data".to_owned(),
                read_only: false,
                source,
            }];
            let pid = running(node, &runtime, &launch).await;
            let volume = fs::read_dir(format!("/proc/{pid}/root{dir}")).expect("the volume");
            assert_eq!(
                (volume.count(), fs::read_dir(&outside).expect("list").count()),
                (0, 1)
            );
            let command = ExecCommand {
                user: Some("canary".to_owned()),
                ..ExecCommand::default()
            };
            let (_, output) = finish(start(&runtime, launch.id, &["/whoami"], command).await).await;
            assert!(output.contains("unable to find user canary"), "{output}");
        }
    });
}

#[test]
fn volume_mounted_on_symlink_to_dev_does_not_replace_devices() {
    on_node(async |node| {
        let mut launch = launch(77);
        launch.image = "devices:1".to_owned();
        import(
            node,
            &launch.image,
            &[
                ("dev/null", EntryType::Regular, ""),
                ("data", EntryType::Symlink, "/dev"),
            ],
        )
        .await;
        launch.options.mounts = vec![crate::mounts::volume("/data", None, &[])];
        let pid = running(node, &node.open().await, &launch).await;
        for path in ["root/dev/null", "fd/0"] {
            let (file, node) = (
                fs::metadata(format!("/proc/{pid}/{path}")).expect(path),
                fs::metadata("/dev/null").expect("null"),
            );
            assert!(file.rdev() == node.rdev() && file.dev() != node.dev(), "{path}");
        }
    });
}

#[test]
fn crafted_error_text_from_task_is_not_mistaken_for_node_failure() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = shell(node, 78, "exec sleep 1000").await;
        launch.health.test = mesh_model::spec::HealthTest::Shell("true".to_owned());
        runtime.prepare(&launch).await.expect("prepare");
        runtime.start(&launch.id).await.expect("start");
        let check = ["/bin/busybox", "sh", "-c", "echo 'exec not tried: x'; exit 125"].map(str::to_owned);
        let outcome = runtime
            .probe(&launch.id, &Probe::Exec(check.into()), TEST_TIMEOUT)
            .await;
        assert!(!outcome.expect("a result").is_healthy());

        let mut launch = crate::support::launch(79);
        launch.command = vec!["/x: no space left on device".to_owned()];
        runtime.prepare(&launch).await.expect("prepare");
        assert!(
            !runtime
                .start(&launch.id)
                .await
                .expect_err("no such program")
                .is_shortage()
        );
    });
}

/// A task must not inherit the host's `/dev/null` as its standard input. Root in the task could otherwise change the
/// permissions of that host file.
#[test]
fn task_does_not_inherit_dev_null_of_host_as_stdin() {
    on_node(async |node| {
        let (runtime, launch) = (node.open().await, launch(73));
        let pid = running(node, &runtime, &launch).await;
        let file = |path: &str| {
            fs::metadata(path)
                .map(|found| (found.dev(), found.ino()))
                .expect("file")
        };
        let input = file(&format!("/proc/{pid}/fd/0"));
        assert_ne!(input, file("/dev/null"));
        assert_eq!(input, file(&format!("/proc/{pid}/root/dev/null")));
        runtime.remove(&launch.id).await.expect("remove");
    });
}

//! Tests bind mount propagation, volume subpaths, volumes with driver options, and tasks on the host network.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::sync::Arc;

use mesh_model::spec::{Mount, MountSource, Propagation};
use mesh_runtime::Runtime;
use mesh_runtime::error::Origin;
use mesh_runtime::native::VolumeStore;
use mesh_runtime::task::RunState;
use mesh_runtime::volume::transfer::NamedVolume;
use mesh_runtime::volume::{VolumeSpec, Volumes};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::support::{launch, on_node, run_to_end, running, shell};

pub fn volume(target: &str, subpath: Option<&str>, options: &[(&str, &str)]) -> Mount {
    let source = MountSource::Volume {
        name: Some("data".to_owned()),
        driver: String::new(),
        driver_options: options
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect(),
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

fn bind(path: &Path, target: &str, propagation: Propagation) -> Mount {
    let source = MountSource::Bind {
        path: path.display().to_string(),
        propagation,
        create: false,
    };
    Mount {
        target: target.to_owned(),
        read_only: false,
        source,
    }
}

fn mount_tmpfs(at: &Path) {
    fs::create_dir_all(at).expect("directory");
    mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), None::<&str>).expect("tmpfs");
}

#[test]
fn bind_mounts_honor_their_propagation_mode() {
    on_node(async |node| {
        let (runtime, host) = (node.open().await, node.dir.join("host"));
        mount_tmpfs(&host);
        let mut launch = launch(83);
        launch.options.mounts = vec![
            bind(&host, "/private", Propagation::RPrivate),
            bind(&host, "/slave", Propagation::RSlave),
        ];
        let error = runtime.prepare(&launch).await.expect_err("the mount is private");
        assert!(error.to_string().contains("is not on a shared mount"), "{error}");

        mount(
            None::<&str>,
            &host,
            None::<&str>,
            MsFlags::MS_SHARED,
            None::<&str>,
        )
        .expect("shared");
        let pid = running(node, &runtime, &launch).await;
        mount_tmpfs(&host.join("later"));
        fs::write(host.join("later/file"), "").expect("file");
        let sees = |path: &str| Path::new(&format!("/proc/{pid}/root/{path}")).exists();
        assert_eq!(
            (sees("private/later/file"), sees("slave/later/file")),
            (false, true)
        );

        let mut writer = shell(
            node,
            84,
            "mkdir /s/own && mount -t tmpfs none /s/own && touch /s/own/file",
        )
        .await;
        writer.options.mounts = vec![bind(&host, "/s", Propagation::RShared)];
        writer.options.capability_add = vec!["CAP_SYS_ADMIN".to_owned()];
        assert_eq!(run_to_end(&runtime, &writer).await, "");
        assert!(host.join("own/file").exists() && sees("slave/own/file"));
        umount2(&host, MntFlags::MNT_DETACH).expect("unmount");
    });
}

#[test]
fn volume_subpath_cannot_escape_volume_through_symlink() {
    on_node(async |node| {
        let runtime = node.open().await;
        let spec = VolumeSpec {
            name: "data".to_owned(),
            ..VolumeSpec::default()
        };
        let data = VolumeStore::new(&node.config)
            .create(spec)
            .await
            .expect("create")
            .mountpoint;
        fs::create_dir(data.join("sub")).expect("directory");
        fs::write(data.join("sub/file"), "inside\n").expect("file");
        symlink("/etc", data.join("absolute")).expect("link");
        symlink("../..", data.join("relative")).expect("link");
        let mut launch = shell(node, 85, "cat /dir/file /file").await;
        launch.options.mounts = vec![
            volume("/dir", Some("sub"), &[]),
            volume("/file", Some("sub/file"), &[]),
        ];
        assert_eq!(run_to_end(&runtime, &launch).await, "inside\ninside\n");
        for subpath in ["absolute", "relative", "missing"] {
            launch.options.mounts = vec![volume("/dir", Some(subpath), &[])];
            runtime.prepare(&launch).await.expect("prepare");
            let error = runtime.start(&launch.id).await.expect_err(subpath);
            assert!(
                error.origin() == Origin::Task && error.to_string().contains("cannot access subpath"),
                "{error}"
            );
            runtime.remove(&launch.id).await.expect("remove");
        }
    });
}

#[test]
fn empty_volume_with_driver_options_is_populated_from_image() {
    on_node(async |node| {
        let (runtime, device) = (node.open().await, node.dir.join("device"));
        fs::create_dir(&device).expect("directory");
        let mut launch = launch(86);
        let options = [
            ("type", "none"),
            ("o", "bind"),
            ("device", device.to_str().expect("text")),
        ];
        launch.options.mounts = vec![volume("/etc", None, &options)];
        running(node, &runtime, &launch).await;
        assert!(
            fs::read_to_string(device.join("passwd"))
                .expect("filled")
                .starts_with("root:")
        );
    });
}

#[test]
fn task_on_host_network_uses_network_namespace_of_node() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = shell(node, 87, "readlink /proc/self/ns/net").await;
        launch.options.host_network = true;
        let inode = fs::metadata("/proc/self/ns/net").expect("namespace").ino();
        assert_eq!(run_to_end(&runtime, &launch).await, format!("net:[{inode}]\n"));
    });
}

#[test]
fn restore_stops_tasks_despite_error_after_exchange() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(88);
        launch.options.mounts = vec![volume("/data", None, &[])];
        running(node, &runtime, &launch).await;
        // Put a directory at the path of the volume's marker file, so that the restore cannot remove the marker.
        fs::create_dir_all(node.config.data_dir.join("stale-volumes/data.json")).expect("directory");
        let data = NamedVolume {
            volumes: Arc::new(VolumeStore::new(&node.config)),
            runtime: Arc::new(runtime),
            name: "data".to_owned(),
        };
        let empty = tar::Builder::new(Vec::new()).into_inner().expect("archive");
        let error = data
            .clone()
            .restore(crate::images::stream_archive(empty), [].into(), true)
            .await
            .expect_err("restore");
        assert!(error.to_string().contains("data.json"), "{error}");
        assert!(matches!(
            data.runtime.list().await[0].state,
            RunState::Exited { .. }
        ));
    });
}

//! Tests of running tasks from imported images and from loaded image archives.

mod builders;

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use mesh_model::spec::{Mount, MountSource, Propagation};
use mesh_runtime::error::RuntimeError;
use mesh_runtime::health::Probe;
use mesh_runtime::images::transfer::{Receiver, channel};
use mesh_runtime::images::{ImageError, Images, Import};
use mesh_runtime::native::NativeImages;
use mesh_runtime::{Runtime, RuntimeConfig};

use crate::support::{Node, exec, launch, on_node, running};

/// Builds a root file system with the `whoami` test server in it, and returns it as a tar archive.
fn root(node: &Node) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    archive
        .append_path_with_name(&node.config.exe, "app/whoami")
        .expect("program");
    let mut add = |path: &str, content: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive
            .append_data(&mut header, path, content.as_bytes())
            .expect("file");
    };
    add("etc/passwd", "www:x:33:33:www:/srv:/bin/none\n");
    add("srv/index", "hello");
    archive.into_inner().expect("archive")
}

/// Returns a receiver that streams `archive`.
pub fn stream_archive(archive: Vec<u8>) -> Receiver {
    let (sender, receiver) = channel();
    tokio::spawn(async move {
        sender.send(Bytes::from(archive)).await;
        sender.end().await;
    });
    receiver
}

#[test]
fn task_uses_image_configuration() {
    on_node(async |node| {
        let images = RuntimeConfig::Native(node.config.clone()).images();
        let changes = [
            "ENTRYPOINT [\"/app/whoami\"]",
            "ENV WHOAMI_VERSION=mine",
            "WORKDIR /srv",
            "STOPSIGNAL SIGINT",
            "HEALTHCHECK --interval=2s CMD [\"/app/whoami\", \"get\", \"http://127.0.0.1/healthz\"]",
        ];
        let changes = changes.map(str::to_owned).to_vec();
        let import = Import {
            reference: Some("app:1".to_owned()),
            changes,
            message: String::new(),
        };
        images
            .import(stream_archive(root(node)), import)
            .await
            .expect("import");
        let runtime = node.open().await;
        let mut launch = launch(40);
        launch.image = "app:1".to_owned();
        let check = runtime
            .prepare(&launch)
            .await
            .expect("prepare")
            .health
            .expect("the image's check");
        let line = ["/app/whoami", "get", "http://127.0.0.1/healthz"]
            .map(str::to_owned)
            .to_vec();
        assert_eq!(
            (&check.probe, check.interval),
            (&Probe::Exec(line), Duration::from_secs(2))
        );
        let pid = running(node, &runtime, &launch).await;
        assert_eq!(
            fs::read_link(format!("/proc/{pid}/cwd")).expect("directory"),
            Path::new("/srv")
        );
        assert_eq!(
            fs::read_to_string(format!("/proc/{pid}/root/srv/index")).expect("file"),
            "hello"
        );
        let (code, text) = exec(&runtime, launch.id, &["/app/whoami", "get", "http://127.0.0.1/"]).await;
        assert!(code == 0 && text.contains("version=mine"), "{text}");
        let probed = runtime
            .probe(&launch.id, &check.probe, Duration::from_secs(10))
            .await;
        assert!(probed.expect("probe").is_healthy());

        let error = images
            .remove("app:1", false)
            .await
            .expect_err("the image is in use");
        let RuntimeError::Image(ImageError::Conflict { reason, .. }) = error else {
            panic!("{error}")
        };
        assert!(reason.contains(&launch.name), "{reason}");
        // Restart the container runtime while the task is running. The runtime prunes unused image data at startup, and
        // must keep this task's image.
        drop(runtime);
        let runtime = node.open().await;
        assert_eq!(runtime.stop(&launch.id).await.expect("stop"), Some(0));
        runtime.remove(&launch.id).await.expect("remove");
        assert_eq!(
            images
                .remove("app:1", false)
                .await
                .expect("the image is unused")
                .removals
                .len(),
            2
        );
        let error = runtime
            .prepare(&launch)
            .await
            .expect_err("the image was removed")
            .to_string();
        assert!(
            error.starts_with("No such image: app:1 (load it on any node"),
            "{error}"
        );
    });
}

/// The overlayfs mount options list every layer. With full paths, 48 layers would exceed the size limit that mount(2)
/// puts on the options.
#[test]
fn image_with_many_layers_runs() {
    on_node(async |node| {
        let layers: Vec<_> = (0..48).map(|number| layer(node, number)).collect();
        let images = NativeImages::new(node.config.clone());
        let loaded = images.load(stream_archive(docker_archive(&layers))).await;
        assert_eq!(loaded.expect("load")[0].references, ["deep:1"]);
        let runtime = node.open().await;
        let mut launch = launch(41);
        launch.image = "deep:1".to_owned();
        let pid = running(node, &runtime, &launch).await;
        let top = fs::read_to_string(format!("/proc/{pid}/root/number")).expect("file");
        assert_eq!(top, "47");
        assert!(
            !Path::new(&format!("/proc/{pid}/root/5")).exists(),
            "layer 6 deletes the file /5"
        );
        runtime.remove(&launch.id).await.expect("remove");
    });
}

#[test]
fn task_with_empty_image_can_run_program_from_mount() {
    on_node(async |node| {
        NativeImages::new(node.config.clone())
            .load(stream_archive(docker_archive(&[])))
            .await
            .expect("load");
        let runtime = node.open().await;
        let mut launch = launch(42);
        launch.image = "deep:1".to_owned();
        let source = MountSource::Bind {
            path: node.config.exe.display().to_string(),
            propagation: Propagation::RPrivate,
            create: false,
        };
        launch.options.mounts = vec![Mount {
            target: "/whoami".to_owned(),
            read_only: true,
            source,
        }];
        running(node, &runtime, &launch).await;
        runtime.remove(&launch.id).await.expect("remove");
    });
}

/// A broken image must count as the task's fault. If it counted as the node's fault, the task would be retried on every
/// node, and a service update would never pause or roll back.
#[test]
fn broken_image_is_reported_as_task_error_not_node_error() {
    on_node(async |node| {
        let runtime = node.open().await;
        let images = NativeImages::new(node.config.clone());
        let (file, link) = (tar::EntryType::Regular, tar::EntryType::Symlink);
        let mut blamed_on_node = Vec::new();
        for (bits, path, kind, change) in [
            (50, "app", file, "ENV NOT=executable"),
            (51, "app", link, "ENV LINK=loop"),
            (52, "proc", file, "ENV A=b"),
            (53, "dev", file, "ENV A=b"),
            (54, "sys", link, "ENV A=b"),
            (55, "etc", file, "ENV A=b"),
            (56, "etc/hosts/file", file, "ENV A=b"),
            (57, "srv", file, "WORKDIR /srv"),
            (58, "srv", file, "VOLUME /srv/data"),
            (59, "srv", file, "USER missing"),
        ] {
            let (mut archive, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
            header.set_entry_type(kind);
            header.set_size(0);
            header.set_mode(0o644);
            header.set_link_name(path).expect("link target");
            archive
                .append_data(&mut header, path, std::io::empty())
                .expect("entry");
            let mut launch = launch(bits);
            launch.image = format!("broken:{bits}");
            let changes = ["ENTRYPOINT [\"/app\"]", change].map(str::to_owned).to_vec();
            let import = Import {
                reference: Some(launch.image.clone()),
                changes,
                message: String::new(),
            };
            images
                .import(stream_archive(archive.into_inner().expect("archive")), import)
                .await
                .expect("import");
            let started = runtime
                .prepare(&launch)
                .await
                .and(runtime.start(&launch.id).await);
            let error = started.expect_err("a task with a broken image should not start");
            if error.is_shortage() {
                blamed_on_node.push(format!("{path}, {change}: {error}"));
            }
            runtime.remove(&launch.id).await.expect("remove");
        }
        assert_eq!(blamed_on_node, Vec::<String>::new());
    });
}

/// Returns an image layer that adds a file named after `number` and deletes the file added by the previous layer. Layer
/// 0 also contains the `whoami` test server.
fn layer(node: &Node, number: u32) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    if number == 0 {
        archive
            .append_path_with_name(&node.config.exe, "whoami")
            .expect("program");
    }
    let text = number.to_string();
    let hidden = format!(".wh.{}", number.wrapping_sub(1));
    for (path, content) in [("number", text.as_str()), (&text, ""), (&hidden, "")] {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive
            .append_data(&mut header, path, content.as_bytes())
            .expect("file");
    }
    archive.into_inner().expect("archive")
}

fn docker_archive(layers: &[Vec<u8>]) -> Vec<u8> {
    let diff_ids: Vec<_> = layers.iter().map(|layer| mesh_image::Digest::of(layer)).collect();
    let config = serde_json::json!({
        "architecture": "amd64", "os": "linux",
        "config": {"Entrypoint": ["/whoami"]},
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
    });
    let names: Vec<_> = (0..layers.len())
        .map(|number| format!("{number}/layer.tar"))
        .collect();
    let manifest = serde_json::json!([{"Config": "config.json", "RepoTags": ["deep:1"], "Layers": names}]);
    let mut archive = tar::Builder::new(Vec::new());
    let (config, manifest) = (config.to_string(), manifest.to_string());
    let documents = [
        ("config.json", config.as_bytes()),
        ("manifest.json", manifest.as_bytes()),
    ];
    let layers = names
        .iter()
        .zip(layers)
        .map(|(name, layer)| (name.as_str(), layer.as_slice()));
    for (path, content) in documents.into_iter().chain(layers) {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, content).expect("file");
    }
    archive.into_inner().expect("archive")
}

//! Importing, running and transferring user images.

use std::fs;
use std::time::Duration;

use bytes::Bytes;
use mesh_runtime::Runtime;
use mesh_runtime::docker::DockerImages;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::health::Probe;
use mesh_runtime::images::transfer::{Receiver, channel};
use mesh_runtime::images::{ImageError, Images, Import, Summary};
use tokio::sync::mpsc;

use crate::engine::shared;
use crate::support::{Node, exec, inside, launch, running, words};

/// Returns a tar archive of a root file system that contains the `whoami` test server.
fn root(node: &Node) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    // Disable sparse tar entries, because the Docker Engine cannot read them. The test binary may be a sparse file.
    archive.sparse(false);
    archive
        .append_path_with_name(&node.config.exe, "app/whoami")
        .expect("program");
    let mut header = tar::Header::new_gnu();
    header.set_size(5);
    header.set_mode(0o644);
    archive
        .append_data(&mut header, "srv/index", &b"hello"[..])
        .expect("file");
    archive.into_inner().expect("archive")
}

/// Returns a channel receiver that yields the bytes of `archive`.
pub fn stream_archive(archive: Vec<u8>) -> Receiver {
    let (sender, receiver) = channel();
    tokio::spawn(async move {
        sender.send(Bytes::from(archive)).await;
        sender.end().await;
    });
    receiver
}

pub async fn collect_archive(mut archive: Receiver) -> Vec<u8> {
    let mut whole = Vec::new();
    while let Some(part) = archive.next().await {
        whole.extend_from_slice(&part.expect("part"));
    }
    whole
}

#[tokio::test]
async fn imported_image_can_be_run_and_transferred_by_id() {
    let node = Node::new(shared(), "images");
    let images = DockerImages::new(&node.config);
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
    let made = images
        .import(stream_archive(root(&node)), import)
        .await
        .expect("import");
    let runtime = node.open().await;
    let mut launch = launch(60);
    // Pin the image by ID, as a service does, so that retagging cannot change it.
    launch.image = format!("app:1@{}", made.id);
    let check = runtime
        .prepare(&launch)
        .await
        .expect("prepare")
        .health
        .expect("the image's check");
    let line = words("/app/whoami get http://127.0.0.1/healthz");
    assert_eq!(
        (&check.probe, check.interval),
        (&Probe::Exec(line), Duration::from_secs(2))
    );
    let pid = running(&runtime, &launch).await;
    assert_eq!(
        fs::read_to_string(inside(pid, "/srv/index")).expect("file"),
        "hello"
    );
    let (code, text) = exec(&runtime, launch.id, "/app/whoami get http://127.0.0.1/").await;
    assert!(code == 0 && text.contains("version=mine"), "{text}");
    let probed = runtime
        .probe(&launch.id, &check.probe, Duration::from_secs(10))
        .await;
    assert!(probed.expect("probe").is_healthy());

    let described = images.inspect(&launch.image).await.expect("inspect");
    assert_eq!(
        (described.summary.id, &described.summary.references[..]),
        (made.id, &["app:1".to_owned()][..])
    );
    assert_eq!(described.document["config"]["WorkingDir"], "/srv");
    check_listed(&images, &described.summary).await;
    images.tag("app:1", "other:2").await.expect("tag");
    images
        .remove("other:2", false)
        .await
        .expect("removing an additional tag succeeds");
    let RuntimeError::Engine { status: 409, .. } = images.remove("app:1", false).await.expect_err("in use")
    else {
        panic!("a conflict is expected")
    };

    let archive = collect_archive(images.save(vec![launch.image.clone()]).await.expect("save")).await;
    assert_eq!(runtime.stop(&launch.id).await.expect("stop"), Some(0));
    runtime.remove(&launch.id).await.expect("remove");
    images.remove("app:1", false).await.expect("the image is unused");
    let error = runtime.prepare(&launch).await.expect_err("the image was removed");
    assert!(matches!(error, RuntimeError::NoSuchImage { .. }), "{error}");
    let another = format!("app:1@sha256:{}", "0".repeat(64));
    let error = images
        .receive(stream_archive(archive.clone()), &another)
        .await
        .expect_err("the image ID does not match");
    assert!(
        matches!(error, RuntimeError::Image(ImageError::Digest { .. })),
        "{error}"
    );
    assert_eq!(
        images
            .receive(stream_archive(archive), &launch.image)
            .await
            .expect("receive")
            .id,
        made.id
    );
    running(&runtime, &launch).await;
    runtime.remove(&launch.id).await.expect("remove");
    images.remove(&made.id.to_string(), false).await.expect("remove");
    assert_eq!(
        fs::read_dir(node.config.data_dir.join("received"))
            .expect("directory")
            .count(),
        0
    );
}

#[tokio::test]
async fn archive_of_image_with_repeated_layer_can_be_loaded() {
    let node = Node::new(shared(), "repeated");
    let (images, context) = (
        DockerImages::new(&node.config),
        tempfile::tempdir().expect("directory"),
    );
    let dockerfile = "FROM scratch\nCOPY one /state\nCOPY other /state\nCOPY one /state\n";
    for (name, text) in [("Dockerfile", dockerfile), ("one", "one"), ("other", "other")] {
        fs::write(context.path().join(name), text).expect("file");
    }
    node.engine.docker(&[
        "build",
        "--tag",
        "repeated:1",
        context.path().to_str().expect("path"),
    ]);
    let built = images.inspect("repeated:1").await.expect("inspect");
    let layers = &built.document["rootfs"]["diff_ids"];
    assert_eq!(layers[0], layers[2]);
    let archive = collect_archive(images.save(vec!["repeated:1".to_owned()]).await.expect("save")).await;
    images.remove("repeated:1", false).await.expect("remove");
    // The containerd image store gives a built image the ID of its manifest, which a receiver verifies instead.
    let pinned = format!("repeated:1@{}", built.summary.id);
    images
        .receive(stream_archive(archive), &pinned)
        .await
        .expect("receive");
    assert_eq!(
        images.inspect(&pinned).await.expect("inspect").document["rootfs"],
        built.document["rootfs"]
    );
    images
        .remove(&built.summary.id.to_string(), false)
        .await
        .expect("remove by ID");
}

/// Imports two images that have the same layer. The second import first tries an archive without that layer, because
/// the Docker Engine already has it. Both images must end up with the layer.
#[tokio::test]
async fn images_share_their_layers() {
    let node = Node::new(shared(), "layers");
    let images = DockerImages::new(&node.config);
    let mut described = Vec::new();
    for version in ["1", "2"] {
        let reference = format!("shared:{version}");
        let changes = vec![format!("ENV VERSION={version}")];
        let import = Import {
            reference: Some(reference.clone()),
            changes,
            message: String::new(),
        };
        images
            .import(stream_archive(root(&node)), import)
            .await
            .expect("import");
        described.push(images.inspect(&reference).await.expect("inspect").document);
    }
    assert_eq!(described[0]["rootfs"], described[1]["rootfs"]);
    assert_eq!(described[1]["config"]["Env"][0], "VERSION=2");
    for version in ["1", "2"] {
        images
            .remove(&format!("shared:{version}"), false)
            .await
            .expect("remove");
    }
}

/// Asserts that `images.list()` contains the image described by `summary`, with the same references, labels and
/// creation time. Times are compared in whole seconds.
async fn check_listed(images: &DockerImages, summary: &Summary) {
    let listed = images.list().await.expect("list");
    let found = listed
        .into_iter()
        .find(|image| image.id == summary.id)
        .expect("listed");
    assert_eq!(
        (&found.references, &found.labels),
        (&summary.references, &summary.labels)
    );
    assert_eq!(found.created[..19], summary.created[..19]);
}

#[tokio::test]
async fn pull_error_is_attributed_to_node_if_registry_is_unreachable() {
    let node = Node::new(shared(), "registry");
    let images = DockerImages::new(&node.config);
    let (steps, _) = mpsc::unbounded_channel();
    let error = images
        .pull("127.0.0.1:1/app:1", None, steps)
        .await
        .expect_err("the registry is unreachable");
    assert_eq!(error.origin(), Origin::Node, "{error}");
    let error = images
        .inspect("no/such:1")
        .await
        .expect_err("no image")
        .to_string();
    assert_eq!(error, "No such image: no/such:1");
}

//! Runs images made by `docker build`, buildah and umoci. Every image repeats a layer and deletes files of a lower layer.
//! The files that the task sees are compared with the files that the builder itself extracts from the image.

#[expect(dead_code, reason = "these tests never restart the engine")]
#[path = "../../docker/engine.rs"]
mod engine;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use mesh_runtime::Runtime;
use mesh_runtime::images::Images;
use mesh_runtime::native::NativeImages;

use super::stream_archive;
use crate::support::{exec, launch, on_node};

/// Shell script that creates the build context. The script also copies the shared libraries that busybox needs.
/// Debian's busybox is dynamically linked unless the `busybox-static` package is installed.
const CONTEXT: &str = r#"
mkdir -p context/root/bin context/root/app/replaced
cd context
cp "$(command -v busybox)" root/bin
ln -s busybox root/bin/sh
for library in $(ldd root/bin/busybox | grep -o '/[^ ]*'); do cp --parents -L "$library" root; done
touch root/app/deleted root/app/replaced/old
echo one >one
echo other >other
cat >root/edit <<'END'
cd "$1/app"
busybox rm -r deleted replaced
busybox mkdir replaced
echo new >replaced/new
busybox chown 33:44 replaced/new
busybox chmod 4750 replaced/new
busybox ln replaced/new hard
busybox ln -s replaced/new soft
END
cat >Dockerfile <<'END'
FROM scratch
COPY root/ /
COPY one /state
COPY other /state
COPY one /state
RUN sh /edit /
CMD ["/bin/busybox", "sleep", "1000"]
END
"#;

/// Shell command that lists the files in `app` and `state` below the working directory.
const LIST: &str = "busybox find app state | busybox sort | busybox xargs busybox stat -c '%N %A %u:%g'; \
                    busybox cat state app/hard app/soft";

/// Runs a shell script in `dir` and returns its output. The script gets a mount namespace with an empty `/var/lib`, because
/// buildah writes a cache there.
fn shell(dir: &Path, script: &str) -> String {
    let script = format!("mount -t tmpfs tmpfs /var/lib\n{script}");
    let mut command = Command::new("unshare");
    let output = command
        .args(["--mount", "sh", "-ec", &script])
        .current_dir(dir)
        .output()
        .expect("unshare");
    assert!(
        output.status.success(),
        "{script}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Runs a script that writes an image archive to `image.tar` and extracts the image's files to `rootfs`. Returns the
/// archive and the file listing that [`LIST`] prints for `rootfs`.
fn build(script: &str) -> (Vec<u8>, String) {
    let dir = tempfile::tempdir().expect("directory");
    shell(dir.path(), CONTEXT);
    shell(dir.path(), script);
    let expected = shell(&dir.path().join("rootfs"), LIST);
    assert!(
        expected.ends_with("one\nnew\nnew\n") && !expected.contains("deleted"),
        "{expected}"
    );
    (
        fs::read(dir.path().join("image.tar")).expect("image.tar"),
        expected,
    )
}

/// Starts a task from the image in `archive` and lists the task's files with [`LIST`]. Asserts that the listing equals
/// `expected`.
fn run((archive, expected): (Vec<u8>, String)) {
    on_node(async |node| {
        let images = NativeImages::new(node.config.clone());
        let id = images.load(stream_archive(archive)).await.expect("load")[0].id;
        let layers = images
            .inspect(&id.to_string())
            .await
            .expect("inspect")
            .summary
            .layers;
        assert!(
            layers.iter().collect::<BTreeSet<_>>().len() < layers.len(),
            "no layer is repeated"
        );

        let (runtime, mut launch) = (node.open().await, launch(45));
        launch.image = format!("built@{id}");
        runtime.prepare(&launch).await.expect("prepare");
        runtime.start(&launch.id).await.expect("start");
        assert_eq!(
            exec(&runtime, launch.id, &["sh", "-c", LIST]).await,
            (0, expected)
        );
        runtime.remove(&launch.id).await.expect("remove");
    });
}

#[test]
fn image_built_by_docker_can_be_run() {
    let engine = engine::Engine::start(false);
    let image = build(&format!(
        "export DOCKER_HOST=unix://{} DOCKER_BUILDKIT=0
        docker build --network none --tag built context
        docker save --output image.tar built
        mkdir rootfs
        docker export $(docker create built) | tar -xp --numeric-owner -C rootfs",
        engine.socket().display()
    ));
    // Stop the Docker Engine before calling `run`. That function creates a mount namespace, which would inherit
    // Docker's mounts and keep them busy.
    drop(engine);
    run(image);
}

#[test]
fn image_built_by_buildah_can_be_run() {
    run(build(
        r#"export STORAGE_DRIVER=vfs
        mount -t tmpfs tmpfs /run
        # By default, buildah raises these limits, which root in a container cannot do.
        limits="--ulimit nofile=1024 --ulimit nproc=1024"
        buildah build $limits --layers --isolation chroot --timestamp 0 --tag built context
        buildah push built oci-archive:image.tar
        cp -a "$(buildah mount "$(buildah from --pull-never built)")" rootfs"#,
    ));
}

#[test]
fn image_built_by_umoci_can_be_run() {
    run(build(
        "umoci init --layout layout
        umoci new --image layout:1
        umoci unpack --image layout:1 bundle
        commit() { umoci repack --refresh-bundle --image layout:1 bundle; }
        cp -a context/root/. bundle/rootfs
        commit
        sh context/root/edit bundle/rootfs
        commit
        for file in one other one; do umoci insert --image layout:1 context/$file /state; done
        umoci config --image layout:1 --config.cmd /bin/busybox --config.cmd sleep --config.cmd 1000
        tar -cf image.tar -C layout .
        umoci raw unpack --image layout:1 rootfs",
    ));
}

//! Copies images between each pair of image stores: the native one, and Docker's classic and containerd stores.

use std::fs;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use mesh_runtime::Runtime;
use mesh_runtime::docker::DockerImages;
use mesh_runtime::images::registries::{Login, look_up};
use mesh_runtime::images::{Images, Import};
use mesh_runtime::native::{NativeConfig, NativeImages};
use serde_json::json;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::engine::Engine;
use crate::images::{collect_archive, stream_archive};
use crate::support::{Node, TEST_TIMEOUT, launch};

/// The image store of one node.
struct Store {
    name: &'static str,
    images: Box<dyn Images>,
    docker: Option<Node>,
    _dir: TempDir,
}

impl Store {
    fn native() -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let config = NativeConfig {
            run_dir: dir.path().join("run"),
            data_dir: dir.path().join("data"),
            cgroup_prefix: format!("mesh-stores-test-{}", std::process::id()),
            exe: env!("CARGO_BIN_EXE_runtime-shim").into(),
            oci_runtime: "runc".into(),
            api_socket: dir.path().join("api.sock"),
        };
        Self {
            name: "native",
            images: Box::new(NativeImages::new(config)),
            docker: None,
            _dir: dir,
        }
    }

    fn docker(program: &'static str) -> Self {
        let node = Node::new(Arc::new(Engine::start_program(program, true)), "stores");
        let images = Box::new(DockerImages::new(&node.config));
        Self {
            name: program,
            images,
            docker: Some(node),
            _dir: tempfile::tempdir().expect("directory"),
        }
    }

    /// Imports an image whose only file contains `name`, and returns the name with the ID, as a service would pin it.
    async fn import(&self, name: &str) -> String {
        let mut root = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(name.len() as u64);
        header.set_mode(0o755);
        root.append_data(&mut header, "name", name.as_bytes())
            .expect("file");
        let changes = vec!["CMD [\"/name\"]".to_owned()];
        let import = Import {
            reference: Some(name.to_owned()),
            changes,
            message: String::new(),
        };
        self.images
            .import(stream_archive(root.into_inner().expect("archive")), import)
            .await
            .expect("import");
        self.pin(name).await
    }

    async fn pin(&self, name: &str) -> String {
        format!(
            "{name}@{}",
            self.images.inspect(name).await.expect("inspect").summary.id
        )
    }

    /// Saves and removes the image `reference`, as if it had been on another node.
    async fn take(&self, reference: &str) -> Vec<u8> {
        let context = format!("{reference} in {}", self.name);
        let archive = collect_archive(
            self.images
                .save(vec![reference.to_owned()])
                .await
                .expect(&context),
        )
        .await;
        let id = self.images.inspect(reference).await.expect(&context).summary.id;
        self.images.remove(&id.to_string(), false).await.expect(&context);
        self.images.inspect(reference).await.expect_err(&context);
        archive
    }

    /// Receives an image, and asserts that the store lists it and can create a task from it.
    async fn receive(&self, archive: Vec<u8>, reference: &str) {
        let context = format!("{reference} in {}", self.name);
        self.images
            .receive(stream_archive(archive), reference)
            .await
            .expect(&context);
        let listed = self.images.list().await.expect(&context);
        assert!(
            listed.iter().any(|image| image.is_named(reference)),
            "{context}: {listed:?}"
        );
        let Some(node) = &self.docker else { return };
        let runtime = node.open().await;
        let mut task = launch(90);
        reference.clone_into(&mut task.image);
        runtime.prepare(&task).await.expect(&context);
        runtime.remove(&task.id).await.expect(&context);
    }
}

/// Moves the image `reference` from one store to another, and back again.
async fn copy(from: &Store, to: &Store, reference: &str) {
    to.receive(from.take(reference).await, reference).await;
    from.receive(to.take(reference).await, reference).await;
    from.take(reference).await;
}

/// A registry on loopback, which needs no settings. Debian's `docker-registry` serves it.
struct Registry {
    address: String,
    process: Child,
    _dir: TempDir,
}

impl Registry {
    /// Starts the registry on a Unix socket, and relays to that from a port that the test holds.
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let socket = dir.path().join("sock");
        let settings = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": dir.path().join("data")}},
            "http": {"net": "unix", "addr": socket},
        });
        let file = dir.path().join("config.yml");
        fs::write(&file, settings.to_string()).expect("settings");
        let mut command = Command::new("docker-registry");
        let process = command
            .arg("serve")
            .arg(file)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("port");
        let address = listener.local_addr().expect("address").to_string();
        let registry = Self {
            address,
            process: process.expect("docker-registry"),
            _dir: dir,
        };
        let started = async {
            while UnixStream::connect(&socket).is_err() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(TEST_TIMEOUT, started)
            .await
            .expect("the registry starts in time");
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await
                && let Ok(mut server) = tokio::net::UnixStream::connect(&socket).await
            {
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            }
        });
        registry
    }

    /// Pushes a new image with the engine of `store`, and returns its name with its registry digest.
    async fn push(&self, store: &Store, name: &str) -> String {
        let name = format!("{}/{name}", self.address);
        store.import(&name).await;
        store
            .docker
            .as_ref()
            .expect("an engine")
            .engine
            .docker(&["push", &name]);
        store.images.remove(&name, false).await.expect("remove");
        format!(
            "{name}@{}",
            look_up(&name, None, TEST_TIMEOUT).await.expect("digest")
        )
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ended = (self.process.kill(), self.process.wait());
    }
}

/// Copies a local image, a public image and a private image between each pair of `stores`. The last store has an engine.
async fn copy_between_each_pair(stores: &[Store]) {
    let registry = Registry::start().await;
    let pusher = stores.last().expect("a store");
    let login = Login {
        username: "ann".into(),
        password: "x".into(),
        registry: registry.address.clone(),
        ..Login::default()
    };
    let mut private = Vec::new();
    for (from, to) in stores
        .iter()
        .flat_map(|from| stores.iter().map(move |to| (from, to)))
    {
        let pair = format!("{}-to-{}", from.name, to.name);
        copy(from, to, &from.import(&format!("local:{pair}")).await).await;
        let public = registry.push(pusher, &format!("public:{pair}")).await;
        from.images
            .pull(&public, None, mpsc::unbounded_channel().0)
            .await
            .expect(&pair);
        copy(from, to, &public).await;
        let image = registry.push(pusher, &format!("private:{pair}")).await;
        from.images
            .pull(&image, Some(login.clone()), mpsc::unbounded_channel().0)
            .await
            .expect(&pair);
        private.push((from, to, image));
    }
    // The tag of a digest that the registry has deleted leads to another image, which must not count as a success.
    let moved = registry.push(pusher, "moved:1").await;
    let gone = format!(
        "{}@sha256:{}",
        moved.split('@').next().expect("a name"),
        "1".repeat(64)
    );
    for store in stores {
        store
            .images
            .pull(&gone, None, mpsc::unbounded_channel().0)
            .await
            .expect_err(store.name);
    }
    // A login expires, so the copy of a private image must not depend on the registry.
    drop(registry);
    for (from, to, image) in private {
        copy(from, to, &image).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn images_are_copied_between_native_store_and_engine() {
    copy_between_each_pair(&[Store::native(), Store::docker("dockerd")]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a current Docker Engine (`.ci/setup docker`)"]
async fn images_are_copied_between_each_pair_of_stores() {
    let stores = [
        Store::native(),
        Store::docker("dockerd-classic"),
        Store::docker("dockerd-containerd"),
    ];
    copy_between_each_pair(&stores).await;
    // The engine's own import gives an image that no record describes, and that is pinned to the digest of its manifest.
    let containerd = &stores[2];
    let engine = &containerd.docker.as_ref().expect("an engine").engine;
    for to in &stores {
        let name = format!("own:{}", to.name);
        let root = engine.dir.join("empty.tar");
        fs::write(&root, [0; 1024]).expect("archive");
        engine.docker(&[
            "import",
            "-c",
            "CMD [\"/name\"]",
            root.to_str().expect("path"),
            &name,
        ]);
        copy(containerd, to, &containerd.pin(&name).await).await;
    }
}

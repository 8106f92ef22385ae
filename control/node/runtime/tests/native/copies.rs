//! Copying files into and out of a running task, and reading its resource usage.

use std::fs;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, symlink};

use mesh_model::id::TaskId;
use mesh_runtime::Runtime;
use mesh_runtime::copy::{CopyFailure, CopyTarget};
use mesh_runtime::error::RuntimeError;
use mesh_runtime::images::transfer::{Receiver, channel};
use mesh_runtime::native::NativeRuntime;
use tar::{Archive, Builder, Header};

use crate::support::{launch, on_node, running};

/// Returns a tar archive with a single file, which is owned by UID 7.
fn archive(name: &str, content: &str) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    let mut header = Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o640);
    header.set_uid(7);
    header.set_gid(7);
    header.set_mtime(1);
    builder
        .append_data(&mut header, name, content.as_bytes())
        .expect("append");
    builder.into_inner().expect("archive")
}

async fn put(
    runtime: &NativeRuntime,
    task: TaskId,
    directory: &str,
    as_user: bool,
    archive: Vec<u8>,
) -> Result<(), RuntimeError> {
    let target = CopyTarget {
        directory: directory.to_owned(),
        as_user,
    };
    let (sender, receiver) = channel();
    let sending = async {
        sender.send(archive.into()).await;
        sender.end().await;
    };
    tokio::join!(sending, runtime.copy_to(&task, &target, receiver)).1
}

/// Returns the contents of the first file in an archive.
async fn text(archive: Receiver) -> String {
    let read = tokio::task::spawn_blocking(move || {
        let (mut archive, mut text) = (Archive::new(archive), String::new());
        let mut entries = archive.entries().expect("an archive");
        entries
            .next()
            .expect("an entry")
            .expect("a complete entry")
            .read_to_string(&mut text)
            .expect("text");
        text
    });
    read.await.expect("joined")
}

#[test]
fn files_are_copied_to_and_from_container_but_paths_cannot_escape_it() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(60);
        launch.user = Some("nobody".to_owned());
        let pid = running(node, &runtime, &launch).await;
        let (task, root) = (launch.id, format!("/proc/{pid}/root"));
        fs::create_dir(format!("{root}/srv")).expect("directory");
        put(&runtime, task, "/srv", false, archive("note", "kept"))
            .await
            .expect("put");
        put(&runtime, task, "/srv/", true, archive("own", "own"))
            .await
            .expect("put");
        let owner = |name: &str| fs::metadata(format!("{root}/srv/{name}")).expect("file").uid();
        assert_eq!((owner("note"), owner("own")), (7, 65534));
        let (found, copied) = runtime.copy_from(&task, "/srv/note").await.expect("get");
        assert_eq!(
            (found.name.as_str(), found.size, found.mode),
            ("note", 4, 0o100_640)
        );
        assert_eq!(text(copied).await, "kept");

        // Create a file on the host, to check that symbolic links in the container cannot be used to reach it.
        let secret = node.dir.join("secret");
        fs::write(&secret, "of the node").expect("secret");
        symlink(node.dir.join("secret"), format!("{root}/srv/link")).expect("link");
        let target = runtime.stat(&task, "/srv/link").await.expect("stat").target;
        assert_eq!(target, Some(secret.clone()));
        symlink(&node.dir, format!("{root}/srv/out")).expect("link");
        for (path, expected) in [
            (format!("{}", secret.display()), CopyFailure::NotFound),
            ("/srv/out/secret".to_owned(), CopyFailure::NotFound),
            ("/proc/1/root/etc/passwd".to_owned(), CopyFailure::Failed),
            ("/proc/1/environ".to_owned(), CopyFailure::Refused),
        ] {
            match runtime.copy_from(&task, &path).await {
                Err(RuntimeError::Copy { failure, .. }) => assert_eq!(failure, expected, "{path}"),
                other => panic!("{path}: {other:?}"),
            }
        }
        let refused = put(&runtime, task, "/srv/out", false, archive("x", "x"))
            .await
            .expect_err("the link does not lead out of the task");
        assert!(
            refused
                .to_string()
                .starts_with("Could not find the file /srv/out in container"),
            "{refused}"
        );
        let refused = put(&runtime, task, "/srv/note", false, archive("x", "x"))
            .await
            .expect_err("the destination is not a directory");
        assert!(
            matches!(
                refused,
                RuntimeError::Copy {
                    failure: CopyFailure::Refused,
                    ..
                }
            ),
            "{refused}"
        );
        runtime.remove(&task).await.expect("remove");
        let gone = runtime.stat(&task, "/").await.expect_err("the task was removed");
        assert!(matches!(gone, RuntimeError::NoSuchTask { .. }));
    });
}

#[test]
fn resource_usage_is_reported_for_task_without_limits() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch(61);
        let pid = running(node, &runtime, &launch).await;
        let before = runtime.usage(&launch.id).await.expect("usage");
        for _ in 0..50 {
            node.send_request(launch.id, "GET / HTTP/1.1\r\nHost: web\r\n");
        }
        let after = runtime.usage(&launch.id).await.expect("usage");
        assert!(
            after.cpu.total > before.cpu.total && after.cpu.node > before.cpu.node,
            "{after:?}"
        );
        assert!(
            after.memory.bytes > 0 && after.memory.limit > after.memory.bytes,
            "{:?}",
            after.memory
        );
        assert!(
            after.pids.current > 0 && after.pids.limit.is_some(),
            "{:?}",
            after.pids
        );
        assert_eq!(after.pids.limit, mesh_runtime::task::default_pids_limit());
        let processes = runtime
            .processes(&launch.id, "-o pid,args")
            .await
            .expect("processes");
        assert_eq!(processes.rows[0][0], pid.to_string());
        runtime.remove(&launch.id).await.expect("remove");
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
    });
}

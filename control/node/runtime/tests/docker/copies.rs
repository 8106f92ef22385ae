//! Tests the Docker runtime's file copies, process lists, resource usage and log drivers.

use std::fs;
use std::io::Read;
use std::time::Duration;

use mesh_model::spec::LogDriver;
use mesh_runtime::Runtime;
use mesh_runtime::copy::{CopyFailure, CopyTarget};
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::images::transfer::{Receiver, channel};
use mesh_runtime::task::default_pids_limit;
use tar::{Archive, Builder, Header};

use crate::engine::shared;
use crate::support::{Node, inside, launch, running};

fn archive(name: &str, text: &str) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    let mut header = Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o640);
    builder
        .append_data(&mut header, name, text.as_bytes())
        .expect("append");
    builder.into_inner().expect("archive")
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

#[tokio::test]
async fn runtime_can_copy_files_and_report_processes_and_resource_usage() {
    let node = Node::new(shared(), "copies");
    let runtime = node.open().await;
    let launch = launch(70);
    let pid = running(&runtime, &launch).await;
    let target = CopyTarget {
        directory: "/etc".to_owned(),
        as_user: false,
    };
    let (sender, receiver) = channel();
    let sending = async {
        sender.send(archive("note", "kept").into()).await;
        sender.end().await;
    };
    tokio::join!(sending, runtime.copy_to(&launch.id, &target, receiver))
        .1
        .expect("put");
    assert_eq!(
        fs::read_to_string(inside(pid, "/etc/note")).expect("file"),
        "kept"
    );
    let layer = runtime
        .writable_layer(&launch.id)
        .await
        .expect("the engine uses overlayfs");
    assert_eq!(
        fs::read_to_string(layer.join("etc/note")).expect("file in the layer"),
        "kept"
    );
    let (found, copied) = runtime.copy_from(&launch.id, "/etc/note").await.expect("get");
    assert_eq!(
        (found.name.as_str(), found.size, found.mode),
        ("note", 4, 0o100_640)
    );
    assert_eq!(text(copied).await, "kept");
    let missing = runtime
        .stat(&launch.id, "/nothing")
        .await
        .expect_err("the path does not exist");
    let message = format!("Could not find the file /nothing in container {}", launch.name);
    assert!(
        matches!(
            missing,
            RuntimeError::Copy {
                failure: CopyFailure::NotFound,
                ..
            }
        ),
        "{missing}"
    );
    assert_eq!(missing.to_string(), message);

    let table = runtime
        .processes(&launch.id, "-o pid,comm")
        .await
        .expect("processes");
    assert_eq!(
        (&table.titles[..], table.rows.len()),
        (&["PID".to_owned(), "COMMAND".to_owned()][..], 1)
    );
    let usage = runtime.usage(&launch.id).await.expect("usage");
    assert!(usage.memory.bytes > 0 && usage.pids.current > 0, "{usage:?}");
    assert_eq!(
        usage.pids.limit,
        Some(default_pids_limit().expect("the kernel's limit"))
    );
    assert!(
        usage.cpu.total > Duration::ZERO && usage.cpu.total < usage.cpu.node,
        "{usage:?}"
    );
    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn log_driver_options_reach_the_engine() {
    let node = Node::new(shared(), "drivers");
    let runtime = node.open().await;
    let mut launch = launch(71);
    let driver = |name: &str, options: &[(&str, &str)]| {
        let options = options
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Some(LogDriver {
            name: name.to_owned(),
            options: options.collect(),
        })
    };
    launch.options.log_driver = driver("nobody-has-it", &[]);
    let refused = runtime
        .prepare(&launch)
        .await
        .expect_err("there is no such driver");
    assert_ne!(refused.origin(), Origin::Node, "{refused}");
    launch.options.log_driver = driver("json-file", &[("max-size", "10m"), ("max-file", "3")]);
    launch.options.open_stdin = true;
    running(&runtime, &launch).await;
    let format = "{{.HostConfig.LogConfig.Type}} {{index .HostConfig.LogConfig.Config \"max-file\"}} {{.Config.OpenStdin}}";
    assert_eq!(
        node.engine.docker(&["inspect", "--format", format, &launch.name]),
        "json-file 3 true"
    );
    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn log_has_size_limit_by_default() {
    let node = Node::new(shared(), "loglimit");
    let runtime = node.open().await;
    let launch = launch(179);
    running(&runtime, &launch).await;
    let format = "{{index .HostConfig.LogConfig.Config \"max-size\"}}";
    assert_eq!(
        node.engine.docker(&["inspect", "--format", format, &launch.name]),
        "20m"
    );
    runtime.remove(&launch.id).await.expect("remove");
}

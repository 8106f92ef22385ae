//! What a task tries to reach beyond itself. Each way is shown to go through for root without the sandbox.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use futures_util::StreamExt;
use mesh_runtime::Runtime;
use mesh_runtime::images::{Images, Import};
use mesh_runtime::logs::LogQuery;
use mesh_runtime::native::NativeImages;
use nix::errno::Errno;
use tokio::time::timeout;

use crate::images::sent;
use crate::support::{LIMIT, Node, launch, on_node};

/// Answers of a kernel that refuses, or has no such thing.
const REFUSALS: [Errno; 8] = [
    Errno::EPERM,
    Errno::EACCES,
    Errno::EROFS,
    Errno::ENOSYS,
    Errno::ENOENT,
    Errno::ENXIO,
    Errno::ESRCH,
    Errno::EAFNOSUPPORT,
];

/// Ways that this kernel must have, so that the test means something.
const SHOWN_MIN: usize = 40;

/// Whether each way went through, by its name.
fn results(output: &str) -> BTreeMap<String, bool> {
    let result = |line: &str| {
        let (name, number) = line.split_once('\t').expect("a name and a number");
        let error = Errno::from_raw(number.parse().expect("a number"));
        (name.to_owned(), !REFUSALS.contains(&error))
    };
    output.lines().map(result).collect()
}

fn program(node: &Node) -> std::path::PathBuf {
    let program = node.dir.join("escape");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/native/escape.c");
    let built = Command::new("gcc").arg("-static").arg("-o").arg(&program).arg(source).status();
    assert!(built.expect("gcc").success());
    program
}

#[test]
fn no_way_leads_out_of_a_task() {
    on_node(async |node| {
        let program = program(node);
        let host_file = node.dir.join("host-file");
        fs::write(&host_file, "of the host").expect("file");
        let words = [std::process::id().to_string(), host_file.display().to_string()];
        let free = Command::new("unshare").args(["-m", "-n", "-u", "-i"]).arg(&program).args(&words).output();
        let free = results(&String::from_utf8(free.expect("unshare").stdout).expect("text"));

        let mut archive = tar::Builder::new(Vec::new());
        archive.append_path_with_name(&program, "escape").expect("program");
        archive.append_dir("tmp", &node.dir).expect("directory");
        let images = NativeImages::new(node.config.clone());
        let changes = vec!["ENTRYPOINT [\"/escape\"]".to_owned()];
        let import = Import { reference: Some("escape:1".to_owned()), changes, message: String::new() };
        images.import(sent(archive.into_inner().expect("archive")), import).await.expect("import");
        let runtime = node.open().await;
        let mut launch = launch(60);
        (launch.image, launch.args) = ("escape:1".to_owned(), words.to_vec());
        runtime.prepare(&launch).await.expect("prepare");
        runtime.start(&launch.id).await.expect("start");
        let log = runtime.logs(&launch.id, LogQuery { follow: true, ..LogQuery::default() }).await;
        let lines = log.expect("log").map(|record| record.expect("record").text).collect::<Vec<_>>();
        let lines = timeout(LIMIT, lines).await.expect("it ends").concat();
        runtime.remove(&launch.id).await.expect("remove");

        let task = results(&String::from_utf8(lines).expect("text"));
        assert!(task.keys().eq(free.keys()), "both tried the same: {task:?}");
        let through: Vec<_> = task.iter().filter(|(_, through)| **through).collect();
        assert!(through.is_empty(), "{through:?}");
        let shown = free.values().filter(|through| **through).count();
        assert!(shown >= SHOWN_MIN, "{shown} ways are open without the sandbox: {free:?}");
    });
}

//! Tests the directories that Compose files mount: relative paths of the client, and absolute paths of the nodes.

use std::fs;
use std::path::PathBuf;

use crate::support::docs;
use crate::support::harness::{Lab, is_in_docker};
use crate::support::nodes::on;
use crate::support::traffic::{get, post};

const FILE: &str = "
services:
  web:
    image: mesh/whoami:1
    volumes: [./data:/data, ./conf:/etc/conf:ro, ./seed:/seed, ./seed/new:/new, ./file:/file, '$HOST/a/b:/host:ro']
    deploy: {update_config: {monitor: 1s}}
";

#[test]
fn relative_directories_become_volumes_and_copies() {
    let (lab, dir) = (Lab::up("dirs", 2), tempfile::tempdir().unwrap());
    let host = dir.path().join("host");
    // Nested paths need Docker Engine 26, and the lab's engine may be older.
    let nested = if is_in_docker() { "seed" } else { "seed/new" };
    let file = FILE.replace("seed/new", nested);
    fs::write(
        dir.path().join("compose.yaml"),
        file.replace("$HOST", host.to_str().unwrap()),
    )
    .unwrap();
    let shell = |script: &str| lab.shell(dir.path(), script);
    let deploy = |flags: &str| {
        shell(&format!(
            "timeout 100 meshctl stack deploy --detach=false -c compose.yaml {flags} s"
        ))
    };
    let inside = |path: &str| PathBuf::from(format!("/proc/{}/root/{path}", lab.running("s_web")[0].pid));
    let read = |path: &str| fs::read_to_string(inside(path)).unwrap();
    shell(
        "mkdir -p conf/sub conf/empty seed; printf 1 | tee conf/sub/a conf/old seed/row file; touch conf/blank
         ln -s sub/a conf/link; chown -R 70:70 seed",
    )
    .ok();

    let refused = deploy("");
    assert!(
        refused.code == 1 && refused.stderr.contains("add `--fill-volumes yes`"),
        "{refused:?}"
    );
    let diff = shell("meshctl stack diff -c compose.yaml --fill-volumes yes s").ok();
    assert!(
        diff.starts_with("+ volume s_dir.data (empty)\n+ volume s_dir.seed (filled from"),
        "{diff}"
    );
    let printed = deploy("--fill-volumes yes").ok();
    assert!(
        printed.contains("web: ./data becomes the new volume s_dir.data\n"),
        "{printed}"
    );
    assert_eq!(
        ["etc/conf/link", "etc/conf/blank", "seed/row", "file"].map(read),
        ["1", "", "1", "1"]
    );
    assert!(inside("etc/conf/empty").is_dir() && host.join("a/b").is_dir());
    assert!(fs::write(inside("etc/conf/other"), "").is_err());
    assert_eq!(
        shell(&format!(
            "stat -c %u {}/ {}",
            inside("seed").display(),
            inside("seed/row").display()
        ))
        .ok(),
        "70\n70\n"
    );
    assert_eq!(shell("meshctl stack diff -c compose.yaml s").ok(), "");
    for path in ["data/row", "seed/row", "new/row"] {
        fs::write(inside(path), "written").unwrap();
    }

    // A later checkout changes the copied directory, but not the volumes.
    shell("mkdir data; printf 2 | tee conf/sub/a data/row seed/row; rm conf/old").ok();
    deploy("--fill-volumes yes").ok();
    assert_eq!(
        (read("etc/conf/sub/a").as_str(), inside("etc/conf/old").exists()),
        ("2", false)
    );
    lab.must("stack rm --detach=false s");
    deploy("--fill-volumes yes").ok();
    let node = lab.running("s_web")[0].node;
    lab.must(&format!("node update --availability drain n{node}"));
    lab.wait("the task to move", || {
        lab.running("s_web")
            .iter()
            .any(|task| task.node != node)
            .then_some(())
    });
    assert_eq!(
        ["data/row", "seed/row", &format!("{nested}/row")].map(read),
        ["written"; 3]
    );
}

/// Deploys `tests/lab/stacks/php`, in which nginx serves the files that PHP writes, and PHP counts them in PostgreSQL.
#[test]
#[ignore = "builds an image with PHP"]
fn php_application_keeps_uploads_and_rows_through_drains() {
    let (lab, dir) = (Lab::up("php", 3), tempfile::tempdir().unwrap());
    lab.shell(
        docs::REPOSITORY,
        &format!(
            "tests/lab/stacks/php/images; cp -r tests/lab/stacks/php/. {}",
            dir.path().display()
        ),
    )
    .ok();
    lab.shell(
        dir.path(),
        "timeout 600 meshctl stack deploy --detach=false -c compose.yaml",
    )
    .ok();
    let upload_and_check = |count: u8| {
        // Reading is safe to retry while the services reconnect. An upload is not.
        let rows = lab.wait("the application to respond", || {
            lab.client(|| get(on(1, 8080), "/index.php").ok())
        });
        assert_eq!(rows, (count - 1).to_string());
        assert_eq!(
            lab.client(|| post(on(1, 8080), "/index.php", &format!("file {count}")))
                .unwrap(),
            count.to_string()
        );
        for number in 1..=count {
            let file = lab.client(|| get(on(1, 8080), &format!("/uploads/{number}")));
            assert_eq!(file.unwrap(), format!("file {number}"));
        }
    };
    upload_and_check(1);
    for node in 1..=3 {
        lab.must(&format!("node update --availability drain n{node}"));
        for service in ["site_web", "site_php", "site_db"] {
            let has_left = || matches!(&lab.running(service)[..], [task] if task.node != node).then_some(());
            lab.wait_up_to(
                std::time::Duration::from_mins(5),
                &format!("{service} to leave n{node}"),
                has_left,
            );
        }
        lab.wait_converged();
        upload_and_check(node + 1);
        lab.must(&format!("node update --availability active n{node}"));
    }
}

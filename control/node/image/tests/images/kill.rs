//! `kill -9` of a process that brings images in and takes them away.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::archives::Layer;
use mesh_image::{InUse, Store};

/// Where the child has its store.
const DIR: &str = "MESH_IMAGE_KILL_DIR";
/// How often it is killed.
const KILLS: u64 = 12;

/// The child: changes the store until it is killed. Without its variable it is no test.
#[test]
fn changes_without_end() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let store = Store::open(Path::new(&dir)).unwrap();
    for number in 0.. {
        let mut layer = Layer::default();
        for file in 0..20 {
            layer = layer.file(&format!("{number}/{file}"), "content");
        }
        store.import(layer.build().as_slice(), Some(&format!("app:{}", number % 3)), &[], "").unwrap();
        store.lock().unwrap().prune(number % 5 == 0, &InUse::new()).unwrap();
        // The first round prunes every image. After the second round the parent has an image to check.
        if number == 1 {
            println!("\nbegun");
        }
    }
}

#[test]
fn kill_9_leaves_whole_images() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let mut checked = 0;
    for kill in 1..=KILLS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "kill::changes_without_end", "--nocapture"])
            .env(DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap() == "begun"));
        // Not a wait for anything: another moment each time.
        std::thread::sleep(Duration::from_millis(kill * 7));
        child.kill().unwrap();
        child.wait().unwrap();

        store.clean().unwrap();
        assert_eq!(std::fs::read_dir(dir.path().join("drafts")).unwrap().count(), 0);
        let mut layers = BTreeSet::new();
        for image in store.list().unwrap() {
            let found = store.resolve(&image.id.to_string()).unwrap();
            let files = std::fs::read_dir(&found.layers[0]).unwrap().map(|entry| entry.unwrap().path());
            assert_eq!(files.map(|files| std::fs::read_dir(files).unwrap().count()).sum::<usize>(), 20);
            layers.extend(found.layers);
            let mut saved = Vec::new();
            store.save(&[image.id.to_string()], &mut saved).unwrap();
            checked += 1;
        }
        assert_eq!(
            std::fs::read_dir(dir.path().join("layers")).unwrap().count(),
            layers.len(),
            "nothing else is kept"
        );
    }
    assert!(checked > 0, "no kill left an image to check");
}

//! Tests that the store survives `kill -9` of a process that imports and prunes images.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::archives::Layer;
use mesh_image::{InUse, Store};

/// Environment variable that passes the store's directory to the child process.
const DIR: &str = "MESH_IMAGE_KILL_DIR";
/// Number of times that the child process is started and killed.
const KILLS: u64 = 12;

/// Modifies the image store in a loop.
#[test]
#[ignore = "runs as the child process of another test"]
fn image_store_is_modified_in_loop_until_this_process_is_killed() {
    let dir = std::env::var_os(DIR).unwrap();
    let store = Store::open(Path::new(&dir)).unwrap();
    for number in 0..u32::MAX {
        let mut layer = Layer::default();
        for file in 0..20 {
            layer = layer.file(&format!("{number}/{file}"), "content");
        }
        store
            .import(
                layer.build().as_slice(),
                Some(&format!("app:{}", number % 3)),
                &[],
                "",
            )
            .unwrap();
        store
            .lock()
            .unwrap()
            .prune(number % 5 == 0, &InUse::new())
            .unwrap();
        // Notify the parent process that it may now kill this child. Wait until the second iteration, because the first
        // iteration prunes every image. The parent needs at least one image to check after the kill.
        if number == 1 {
            println!("\nbegun");
        }
    }
}

#[test]
fn image_store_has_no_partial_images_after_sigkill() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let mut checked = 0;
    for kill in 1..=KILLS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--ignored",
                "--exact",
                "kill::image_store_is_modified_in_loop_until_this_process_is_killed",
                "--nocapture",
            ])
            .env(DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap() == "begun"));
        // Vary the delay, so that each kill interrupts the child at a different point.
        std::thread::sleep(Duration::from_millis(kill * 7));
        child.kill().unwrap();
        child.wait().unwrap();

        store.clean().unwrap();
        assert_eq!(std::fs::read_dir(dir.path().join("drafts")).unwrap().count(), 0);
        let mut layers = BTreeSet::new();
        for image in store.list().unwrap() {
            let found = store.resolve(&image.id.to_string()).unwrap();
            let files = std::fs::read_dir(&found.layers[0])
                .unwrap()
                .map(|entry| entry.unwrap().path());
            assert_eq!(
                files
                    .map(|files| std::fs::read_dir(files).unwrap().count())
                    .sum::<usize>(),
                20
            );
            layers.extend(found.layers);
            let mut saved = Vec::new();
            store.save(&[image.id.to_string()], &mut saved).unwrap();
            checked += 1;
        }
        assert_eq!(
            std::fs::read_dir(dir.path().join("layers")).unwrap().count(),
            layers.len(),
            "no unreferenced layer remains"
        );
    }
    assert!(checked > 0, "no kill left an image to check");
}

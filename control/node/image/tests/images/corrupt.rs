//! Tests that a corrupt file in the image store affects only the image that it describes.

use std::fs;

use mesh_image::{Digest, ImageError, InUse, Store};

use crate::archives::{Layer, config, docker_archive};
use crate::store::store;

/// Loads a single-layer image called `name:1` and returns its ID.
fn load(store: &Store, name: &str) -> Digest {
    let layer = Layer::default().file(name, name).build();
    let archive = docker_archive(&config(&[&layer]), &[&layer], &[&format!("{name}:1")]);
    store.load(archive.as_slice()).unwrap()[0].id
}

#[test]
fn corrupt_reference_does_not_affect_other_references() {
    let (dir, store) = store();
    let ids = ["a", "b", "c"].map(|name| load(&store, name));
    let path = dir.path().join("images/references.json");
    let damaged = fs::read_to_string(&path).unwrap().replace(&ids[1].hex(), "?");
    fs::write(&path, &damaged).unwrap();
    let found = || ["a:1", "b:1", "c:1"].map(|name| store.find(name).ok());
    assert_eq!(found(), [Some(ids[0]), None, Some(ids[2])]);
    store.lock().unwrap().tag(&ids[1].hex(), "b:1").unwrap();
    assert_eq!(found(), ids.map(Some));
    assert_eq!(
        fs::read_to_string(path.with_added_extension("corrupt-1")).unwrap(),
        damaged
    );
}

#[test]
fn layers_of_corrupt_image_are_kept_while_it_is_in_use() {
    let (dir, store) = store();
    let [damaged, intact] = ["a", "b"].map(|name| load(&store, name));
    let file = store.resolve("a:1").unwrap().layers[0].join("a");
    fs::write(dir.path().join("images/images").join(damaged.hex()), "").unwrap();
    assert!(matches!(
        store.resolve("a:1"),
        Err(ImageError::NoSuchImage { .. })
    ));
    assert_eq!(
        store
            .list()
            .unwrap()
            .iter()
            .map(|image| image.id)
            .collect::<Vec<_>>(),
        [intact]
    );
    store.clean().unwrap();
    store
        .lock()
        .unwrap()
        .prune(false, &InUse::from([(damaged, "web.1".to_owned())]))
        .unwrap();
    assert!(file.exists());
    store.lock().unwrap().prune(false, &InUse::new()).unwrap();
    assert!(!file.exists() && store.find("a:1").is_err());
    store.resolve("b:1").unwrap();
}

//! Tests of loading and saving image archives on a real file system. They need root to set file owners and to create
//! device nodes and overlayfs whiteouts.

use std::fs;
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use super::archives::{Layer, config, docker_archive, oci_layout, tar_of};
use flate2::Compression;
use flate2::read::GzEncoder;
use mesh_image::{Digest, ImageError, InUse, Removal, Store};
use tempfile::TempDir;

pub fn store() -> (TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("images")).unwrap();
    (dir, store)
}

/// Returns the number of files and directories in the image store at `dir`, not counting lock files.
fn files(dir: &TempDir) -> usize {
    fn count(path: &Path) -> usize {
        let paths = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let kept = paths.filter(|path| path.extension().is_none_or(|extension| extension != "lock"));
        kept.map(|path| {
            1 + if path.is_dir() && !path.is_symlink() {
                count(&path)
            } else {
                0
            }
        })
        .sum()
    }
    count(dir.path())
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = Vec::new();
    GzEncoder::new(bytes, Compression::fast())
        .read_to_end(&mut packed)
        .unwrap();
    packed
}

#[test]
fn docker_image_archive_is_unpacked_into_overlayfs_layers() {
    let (_dir, store) = store();
    let below = Layer::default()
        .dir("./etc/", 0o755)
        .file("etc/conf", "below")
        .file("etc/old", "x")
        .build();
    let above = Layer::default()
        .dir("etc", 0o750)
        .file("etc/conf", "above")
        .file("etc/.wh.old", "")
        .dir("data", 0o755)
        .file("data/.wh..wh..opq", "")
        .build();
    let archive = docker_archive(
        &config(&[&below, &above]),
        &[&below, &above],
        &["app:1", "app:latest"],
    );
    for packed in [
        archive.clone(),
        gzip(&archive),
        zstd::encode_all(archive.as_slice(), 1).unwrap(),
    ] {
        let loaded = store.load(packed.as_slice()).unwrap();
        assert_eq!(loaded.len(), 1);
        assert_eq!(loaded[0].references, ["app:1", "app:latest"]);
    }
    let image = store.resolve("app").unwrap();
    let [top, bottom] = image.layers.as_slice() else {
        panic!("{:?}", image.layers)
    };
    assert_eq!(fs::read_to_string(top.join("etc/conf")).unwrap(), "above");
    assert_eq!(fs::read_to_string(bottom.join("etc/conf")).unwrap(), "below");
    let hidden = fs::symlink_metadata(top.join("etc/old")).unwrap();
    assert!(hidden.file_type().is_char_device() && hidden.rdev() == 0);
    assert_eq!(xattr(&top.join("data"), "trusted.overlay.opaque"), b"y");
    assert_eq!(fs::read_dir(top.join("data")).unwrap().count(), 0);
    assert_eq!(fs::metadata(top.join("etc")).unwrap().mode() & 0o7777, 0o750);
    assert_eq!(image.config.cmd, ["/bin/app"]);
    for name in [
        "docker.io/library/app:1",
        &image.id.to_string(),
        &image.id.hex()[..12],
    ] {
        assert_eq!(store.find(name).unwrap(), image.id, "{name}");
    }
}

fn xattr(path: &Path, name: &str) -> Vec<u8> {
    let mut value = vec![0; 64];
    let length = rustix::fs::lgetxattr(path, name, &mut value).unwrap();
    value.truncate(length);
    value
}

#[test]
fn extended_attribute_may_contain_newlines() {
    let (_dir, store) = store();
    let import = |value: &str, next: (&str, &str)| {
        let records = [("SCHILY.xattr.user.note", value), next];
        let layer = Layer::default()
            .file("padded", "x")
            .pax(&records)
            .file("file", "x")
            .build();
        store.import(layer.as_slice(), Some("app:1"), &[], "")
    };
    import("a\n\nb", ("uid", "3000000")).unwrap();
    let file = store.resolve("app:1").unwrap().layers[0].join("file");
    assert_eq!(xattr(&file, "user.note"), b"a\n\nb");
    assert_eq!(fs::metadata(&file).unwrap().uid(), 3_000_000);
    // The tar crate reads the wrong path or size from these records, so the layers must be rejected.
    assert!(import("a\n13 path=evil", ("uid", "0")).is_err());
    assert!(import("a\n\nb", ("path", "other")).is_err());
    assert!(import("a\nb", ("size", "2")).is_err());
    assert!(import("a\n16 path=.wh.foo", ("uid", "0")).is_err());
}

#[test]
fn truncated_import_keeps_the_tag() {
    let (_dir, store) = store();
    let root = Layer::default().file("a", "a").file("b", "b").build();
    let whole = store.import(root.as_slice(), Some("app:1"), &[], "").unwrap();
    for length in [0, 100, 512, 513, 600, 1024, 1537, 2048] {
        let cut = store.import(&root[..length], Some("app:1"), &[], "");
        assert!(cut.is_err(), "{length} bytes");
    }
    assert_eq!(store.resolve("app:1").unwrap().id, whole.id);
}

#[test]
fn pax_header_without_magic_is_rejected_before_reading_its_data() {
    let (_dir, store) = store();
    let (mut header, mut layer) = (tar::Header::new_old(), tar::Builder::new(Vec::new()));
    let data = b"13 path=read\n";
    header.set_entry_type(tar::EntryType::XHeader);
    header.set_size(data.len() as u64);
    layer.append_data(&mut header, "header", &data[..]).unwrap();
    let error = store
        .import(layer.into_inner().unwrap().as_slice(), None, &[], "")
        .unwrap_err();
    assert!(error.to_string().contains("not in ustar format"), "{error}");
}

#[test]
fn unpacking_preserves_file_types_and_metadata() {
    let (_dir, store) = store();
    let long = format!("{}/{}", "d".repeat(90), "f".repeat(120));
    let capability = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let layer = Layer::default()
        .owned("bin/su", "program", 0o4755, 7, 8)
        .xattr("bin/ping", "program", "security.capability", &capability)
        .xattr("bin/evil", "program", "trusted.overlay.redirect", b"/etc")
        .hard_link("bin/su2", "/bin/su")
        .link("sbin", "bin")
        .file("sbin/init", "through the link")
        .link("root", "/")
        .file("root/top", "the image's own root")
        .device("dev/null", 1, 3)
        .fifo("run/pipe")
        .file("replaced/with/files", "x")
        .file("replaced", "a file")
        .file(&long, "long")
        .build();
    store.import(layer.as_slice(), Some("app:1"), &[], "").unwrap();
    let tree = &store.resolve("app:1").unwrap().layers[0];
    let su = fs::metadata(tree.join("bin/su")).unwrap();
    assert_eq!(
        (su.mode() & 0o7777, su.uid(), su.gid(), su.mtime()),
        (0o4755, 7, 8, 1_700_000_000)
    );
    assert_eq!(su.ino(), fs::metadata(tree.join("bin/su2")).unwrap().ino());
    assert_eq!(xattr(&tree.join("bin/ping"), "security.capability"), capability);
    assert!(rustix::fs::lgetxattr(tree.join("bin/evil"), "trusted.overlay.redirect", &mut [0u8; 8]).is_err());
    assert_eq!(
        fs::read_to_string(tree.join("bin/init")).unwrap(),
        "through the link"
    );
    assert_eq!(
        fs::read_to_string(tree.join("top")).unwrap(),
        "the image's own root"
    );
    assert_eq!(
        fs::metadata(tree.join("dev/null")).unwrap().rdev(),
        rustix::fs::makedev(1, 3)
    );
    assert!(fs::metadata(tree.join("run/pipe")).unwrap().file_type().is_fifo());
    assert_eq!(fs::read_to_string(tree.join("replaced")).unwrap(), "a file");
    assert_eq!(fs::read_to_string(tree.join(long)).unwrap(), "long");
}

/// Each layer has an entry that would escape the layer directory if its path were resolved on the host.
#[test]
fn malicious_layer_cannot_write_outside_its_directory() {
    let (dir, store) = store();
    let target = dir.path().join("host");
    fs::create_dir(&target).unwrap();
    let host = target.to_str().unwrap();
    let attacks = [
        Layer::default().link("out", host).file("out/file", "x"),
        Layer::default()
            .link("out", "../../../../../../../../../../../..")
            .file(&format!("out{host}/file"), "x"),
        Layer::default().raw_name("../../../../../../host/file", "x"),
        Layer::default().raw_name(&format!("{host}/file"), "x"),
        Layer::default()
            .link("file", &format!("{host}/file"))
            .file("file", "x"),
        Layer::default().link("out", host).file("out/.wh.file", ""),
        Layer::default()
            .link("proc", "/proc/self/root")
            .file(&format!("proc{host}/file"), "x"),
    ];
    for (number, attack) in attacks.into_iter().enumerate() {
        // The import may fail or succeed, but it must not write outside the layer.
        let _ = store.import(attack.build().as_slice(), Some("attack:1"), &[], "");
        assert_eq!(fs::read_dir(&target).unwrap().count(), 0, "attack {number}");
    }
    fs::write(target.join("secret"), "host").unwrap();
    let link = Layer::default()
        .hard_link("mine", &format!("{host}/secret"))
        .build();
    let error = store.import(link.as_slice(), None, &[], "").unwrap_err();
    assert!(matches!(error, ImageError::Layer { .. }), "{error}");
}

#[test]
fn rejected_archive_leaves_no_files() {
    let (dir, store) = store();
    let layer = Layer::default().file("a", "a").build();
    let other = Layer::default().file("a", "b").build();
    let before = files(&dir);
    let endless = Layer::default().endless_name(8 << 20).build();
    let hole = Layer::default().sparse(".wh.a", 1 << 62).build();
    let again = format!("[{}]", [r#"{"Config":"large"}"#; 40].join(","));
    for (archive, expected_text) in [
        (
            docker_archive(&config(&[&layer]), &[&other], &["app:1"]),
            "digest mismatch: expected sha256:",
        ),
        (
            docker_archive(&config(&[&layer, &other]), &[&layer], &["app:1"]),
            "the image has 1 layers and its configuration lists 2",
        ),
        (
            docker_archive(&config(&[&layer]), &[&layer], &["App:1"]),
            "invalid reference format",
        ),
        (
            docker_archive("{}", &[&layer], &["app:1"]),
            "missing field `rootfs`",
        ),
        (
            tar_of(&[("manifest.json", b"[{}]")]),
            "manifest.json: missing field",
        ),
        (
            tar_of(&[("manifest.json", b"[]")]),
            "the archive contains no image",
        ),
        (layer.clone(), "neither a manifest.json nor an index.json"),
        (
            docker_archive(&config(&[&endless]), &[&endless], &["app:1"]),
            "are too long",
        ),
        (
            docker_archive(&config(&[&hole]), &[&hole], &["app:1"]),
            "tar entry must be a regular file",
        ),
        (
            Layer::default().endless_name(1 << 20).build(),
            "a file name is longer than",
        ),
        (
            tar_of(&[
                ("manifest.json", again.as_bytes()),
                ("large", &vec![b' '; 1 << 20]),
            ]),
            "bytes in total",
        ),
        (
            b"\xfd7zXZ...".to_vec(),
            "xz and bzip2 compression are not supported",
        ),
        (gzip(&layer)[..40].to_vec(), "cannot read the archive"),
    ] {
        let error = store.load(archive.as_slice()).unwrap_err().to_string();
        assert!(error.contains(expected_text), "{expected_text}: {error}");
        assert_eq!(files(&dir), before, "{expected_text}");
    }
}

#[test]
fn image_for_local_platform_is_loaded_from_oci_layout() {
    let (_dir, store) = store();
    let layer = Layer::default().file("a", "a").build();
    let other = Layer::default().file("a", "for others").build();
    let here = if cfg!(target_arch = "x86_64") {
        "amd64"
    } else {
        "arm64"
    };
    let images = [
        ("s390x", config(&[&other]), gzip(&other)),
        (here, config(&[&layer]), gzip(&layer)),
    ];
    let loaded = store
        .load(oci_layout("docker.io/library/app:2", &images).as_slice())
        .unwrap();
    assert_eq!(loaded[0].references, ["app:2"]);
    assert_eq!(loaded[0].id, Digest::of(config(&[&layer]).as_bytes()));
    let error = store
        .load(oci_layout("app:3", &images[..1]).as_slice())
        .unwrap_err()
        .to_string();
    assert!(error.contains(&format!("no image for linux/{here}")), "{error}");
}

#[test]
fn images_are_unchanged_after_saving_and_loading() {
    let ((_one, store), (_two, other)) = (self::store(), self::store());
    let (base, top) = (
        Layer::default().file("a", "a").build(),
        Layer::default().file("b", "b").build(),
    );
    store
        .load(docker_archive(&config(&[&base]), &[&base], &["base:1"]).as_slice())
        .unwrap();
    store
        .load(docker_archive(&config(&[&base, &top]), &[&base, &top], &["app:1", "app:2"]).as_slice())
        .unwrap();
    let names = ["app:1", "base:1", "app:2"].map(str::to_owned);
    let mut archive = Vec::new();
    store.save(&names, &mut archive).unwrap();
    other.load(archive.as_slice()).unwrap();
    assert_eq!(other.list().unwrap(), store.list().unwrap());
    let mut again = Vec::new();
    other.save(&names, &mut again).unwrap();
    assert_eq!(archive, again);
    let mut nothing = Vec::new();
    assert!(matches!(
        store.save(&["nope".to_owned()], &mut nothing),
        Err(ImageError::NoSuchImage { .. })
    ));
    assert!(nothing.is_empty());
}

#[test]
fn image_transfer_omits_layers_that_receiver_already_has() {
    let ((_one, store), (_two, other)) = (self::store(), self::store());
    let (base, top) = (
        Layer::default().file("a", &"a".repeat(9000)).build(),
        Layer::default().build(),
    );
    store
        .load(docker_archive(&config(&[&base, &top]), &[&base, &top], &["app:1"]).as_slice())
        .unwrap();
    let mut archive = Vec::new();
    let known = |store: &Store| store.layers().unwrap();
    store
        .save_without(known(&other), &["app:1".to_owned()], &mut archive)
        .unwrap();
    other.receive(archive.as_slice(), "app:1").unwrap();
    other
        .receive_reusing(archive.as_slice(), "app:1", &|_| false)
        .unwrap();
    assert_eq!(known(&other), [Digest::of(&base), Digest::of(&top)].into());

    let change = ["ENV RELEASE=2".to_owned()];
    let next = store
        .import(base.as_slice(), Some("app:2"), &change, "")
        .unwrap()
        .id;
    assert_eq!(
        known(&store),
        known(&other),
        "the same root file system is the same layer"
    );
    archive.clear();
    store
        .save_without(known(&other), &["app:2".to_owned()], &mut archive)
        .unwrap();
    assert!(archive.len() < base.len());
    other
        .receive_reusing(archive.as_slice(), "app:2", &|_| false)
        .unwrap_err();
    assert_eq!(other.receive(archive.as_slice(), "app:2").unwrap().id, next);
}

#[test]
fn received_image_is_verified_and_tags_in_its_archive_are_ignored() {
    let (_dir, store) = store();
    let (base, top) = (
        Layer::default().file("a", "a").build(),
        Layer::default().file("b", "b").build(),
    );
    let archive = docker_archive(&config(&[&base]), &[&base], &["nginx:latest"]);
    let other = docker_archive(&config(&[&top]), &[&top], &["app:1"]);
    let id = Digest::of(config(&[&base]).as_bytes());
    let wanted = format!("app:1@{id}");
    assert!(matches!(
        store.receive(other.as_slice(), &wanted),
        Err(ImageError::Digest { .. })
    ));
    assert!(store.list().unwrap().is_empty());
    assert_eq!(
        store.receive(archive.as_slice(), &wanted).unwrap().references,
        [format!("app@{id}")]
    );
    assert_eq!(store.resolve(&wanted).unwrap().id, id);
    let listed = store.list().unwrap().remove(0);
    assert_eq!(
        (listed.references, listed.digests),
        (Vec::new(), vec![format!("app@{id}")])
    );
    assert!(
        store.find("nginx").is_err() && store.find("app:1").is_err(),
        "tags in a received archive are ignored"
    );
    assert_eq!(
        store.receive(archive.as_slice(), "app").unwrap().references,
        ["app:latest"]
    );
}

#[test]
fn image_removal_matches_docker() {
    let (dir, store) = store();
    let empty = files(&dir);
    let layer = Layer::default().file("a", "a").build();
    let image = store.import(layer.as_slice(), Some("app:1"), &[], "").unwrap().id;
    store.lock().unwrap().tag("app:1", "me/app:2").unwrap();
    let nobody = InUse::new();
    let task: InUse = [(image, "web.1".to_owned())].into();
    let remove = |name: &str, force, in_use: &InUse| {
        let removed = store.lock().unwrap().remove(name, force, in_use);
        removed
            .map(|removed| removed.removals)
            .map_err(|error| error.to_string())
    };
    let id = image.hex();
    let error = remove(&id, false, &nobody).unwrap_err();
    assert!(
        error.ends_with("(must be forced) - image is referenced in multiple repositories"),
        "{error}"
    );
    assert_eq!(
        remove("app:1", false, &task),
        Ok(vec![Removal::Untagged("app:1".to_owned())])
    );
    let error = remove("me/app:2", false, &task).unwrap_err();
    assert!(
        error.contains("(must force) - container web.1 is using its referenced image"),
        "{error}"
    );
    let error = remove(&id, true, &task).unwrap_err();
    assert!(
        error.ends_with("(cannot be forced) - image is being used by running container web.1"),
        "{error}"
    );
    assert_eq!(
        remove("me/app:2", true, &task),
        Ok(vec![Removal::Untagged("me/app:2".to_owned())])
    );
    assert!(
        store.resolve(&id).unwrap().layers[0].join("a").exists(),
        "the layer is kept while a task uses it"
    );
    assert_eq!(store.lock().unwrap().prune(true, &task).unwrap().removals, []);
    let pruned = store.lock().unwrap().prune(false, &nobody).unwrap();
    assert_eq!(
        (pruned.removals, pruned.reclaimed),
        (vec![Removal::Deleted(image)], 1)
    );
    assert_eq!(files(&dir), empty + 1, "only the list of references is new");
    assert!(
        remove("app:1", false, &nobody)
            .unwrap_err()
            .contains("No such image: app:1")
    );
}

#[test]
fn shared_layer_is_deleted_only_when_no_image_uses_it() {
    let (_dir, store) = store();
    let layer = Layer::default().file("a", "content").build();
    let import = |change: &str| {
        store
            .import(layer.as_slice(), None, &[change.to_owned()], "")
            .unwrap()
            .id
    };
    let (used, _other) = (import("USER a"), import("USER b"));
    let prune = |in_use: &InUse| {
        let pruned = store.lock().unwrap().prune(true, in_use).unwrap();
        (pruned.removals.len(), pruned.reclaimed)
    };
    assert_eq!(prune(&[(used, "web.1".to_owned())].into()), (1, 0));
    assert_eq!(prune(&InUse::new()), (1, 7));
}

#[test]
fn tag_moves_to_newly_imported_image() {
    let (_dir, store) = store();
    let import = |content: &str| {
        let layer = Layer::default().file("a", content).build();
        store
            .import(layer.as_slice(), Some("app"), &["CMD [\"/a\"]".to_owned()], "")
            .unwrap()
            .id
    };
    let (old, new) = (import("old"), import("newer"));
    assert_eq!(store.find("app:latest").unwrap(), new);
    let listed = store.list().unwrap();
    let of = |id| listed.iter().find(|image| image.id == id).unwrap();
    assert_eq!(
        (of(old).references.len(), of(new).references.as_slice()),
        (0, &["app:latest".to_owned()][..])
    );
    assert_eq!((of(old).size, of(new).size), (3, 5));
    assert_eq!(
        store.inspect("app").unwrap().document["config"]["Cmd"],
        serde_json::json!(["/a"])
    );
}

#[test]
fn truncated_layer_is_accepted_if_it_lacks_only_tar_padding() {
    let (_dir, store) = store();
    let layer = Layer::default().file("a", "text").build();
    let load = |length: usize| {
        let cut = layer[..length].to_vec();
        store.load(docker_archive(&config(&[&cut]), &[&cut], &[]).as_slice())
    };
    let id = load(512 + 4).unwrap()[0].id.to_string();
    assert_eq!(
        fs::read_to_string(store.resolve(&id).unwrap().layers[0].join("a")).unwrap(),
        "text"
    );
    for truncated in [512 + 3, 1024 + 100] {
        assert!(load(truncated).is_err(), "{truncated}");
    }
}

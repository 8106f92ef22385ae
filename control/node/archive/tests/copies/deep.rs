//! Tests every operation on trees that are deeper than the limits on recursion, open files and `PATH_MAX`.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use mesh_archive::tree::{self, disk_usage, footprint};
use mesh_archive::volume::{Snapshot, read_tar, write_tar};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, mkdirat, openat};
use tar::{Builder, Header};
use tempfile::TempDir;

use super::volumes::{shell, sync};
use super::{packed, unpacked};

/// Depths and directory names. The first tree has short paths, the second has few levels, and the third has neither.
const SHAPES: [(usize, &str); 3] = [
    (402, "d"),
    (150, "a-directory-with-a-name-that-is-rather-long"),
    (1100, "dir"),
];

/// A temporary directory. [`TempDir`] alone needs one file descriptor for each level to remove it.
struct Tree(TempDir);

impl Tree {
    fn empty() -> Self {
        Self(TempDir::new_in("/dev/shm").unwrap())
    }

    /// Creates nested directories. Every hundredth has a file `z`, and the deepest has a file with two hard links.
    fn nested((depth, name): (usize, &str)) -> Self {
        let tree = Self::empty();
        let mut directory = openat(CWD, tree.path(), OFlags::DIRECTORY, Mode::empty()).unwrap();
        for level in 1..=depth {
            mkdirat(&directory, name, Mode::from_raw_mode(0o750)).unwrap();
            directory = openat(&directory, name, OFlags::DIRECTORY, Mode::empty()).unwrap();
            if level % 100 == 0 || level == depth {
                let file = openat(
                    &directory,
                    "z",
                    OFlags::CREATE | OFlags::WRONLY,
                    Mode::RUSR | Mode::WUSR,
                );
                write!(File::from(file.unwrap()), "{level}").unwrap();
            }
        }
        linkat(&directory, "z", &directory, "link", AtFlags::empty()).unwrap();
        tree
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// Lists the depth, name and mode of each entry, and the `fields` of find(1) for each file.
    fn describe(&self, fields: &str) -> String {
        let list =
            format!("find . -mindepth 1 -printf '%d %f %M\\n' -type f -printf '%d %f {fields}\\n' | sort");
        shell(self.path(), &list)
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        tree::remove(self.path()).unwrap();
    }
}

#[test]
fn deep_tree_is_moved_backed_up_and_restored() {
    for shape in SHAPES {
        let (source, [moved, copy, restored]) = (Tree::nested(shape), [(); 3].map(|()| Tree::empty()));
        sync(source.path(), moved.path());
        let snapshot = Snapshot::new(source.path(), copy.path())
            .update(None, &|| Ok(()))
            .unwrap();
        let mut archive = Vec::new();
        write_tar(copy.path(), &mut archive).unwrap();
        read_tar(restored.path(), archive.as_slice()).unwrap();
        let expected = source.describe("%s %n");
        assert!(
            [&moved, &restored]
                .iter()
                .all(|it| it.describe("%s %n") == expected),
            "{shape:?}"
        );

        tree::remove(&source.path().join(shape.1)).unwrap();
        sync(source.path(), moved.path());
        snapshot.update(None, &|| Ok(())).unwrap();
        assert_eq!([moved.describe(""), copy.describe("")], ["", ""]);
    }
}

#[test]
fn deep_tree_is_packed_and_unpacked() {
    for shape in SHAPES {
        let (source, target) = (Tree::nested(shape), Tree::empty());
        unpacked(
            &packed(source.path(), shape.1, None).unwrap(),
            target.path(),
            "/",
            None,
        )
        .unwrap();
        assert!(target.describe("%s") == source.describe("%s"), "{shape:?}");
    }
}

#[test]
fn deep_tree_is_measured_completely() {
    for shape @ (depth, _) in SHAPES {
        let (tree, files) = (Tree::nested(shape), depth.div_ceil(100));
        assert_eq!(footprint(tree.path()).inodes, (depth + files) as u64);
        assert!(disk_usage(tree.path()) >= 4096 * (files as u64 + 1));
    }
}

#[test]
fn missing_parents_of_deep_entry_are_created() {
    let (mut archive, mut header) = (Builder::new(Vec::new()), Header::new_gnu());
    let (restored, copied) = (Tree::empty(), Tree::empty());
    header.set_metadata(&tempfile::tempfile().unwrap().metadata().unwrap());
    archive
        .append_data(&mut header, "d/".repeat(3000) + "file", io::empty())
        .unwrap();
    let archive = archive.into_inner().unwrap();
    read_tar(restored.path(), archive.as_slice()).unwrap();
    unpacked(&archive, copied.path(), "/", None).unwrap();
    assert_eq!(
        [restored, copied].map(|tree| footprint(tree.path()).inodes),
        [3001; 2]
    );
}

#[test]
fn overlong_path_is_refused_with_short_message() {
    let tree = Tree::nested((130, &"n".repeat(255)));
    for error in [
        write_tar(tree.path(), io::sink()),
        packed(tree.path(), "/", None).map(drop),
    ] {
        let message = error.unwrap_err().to_string();
        assert!(
            message.contains("longer than 32768 bytes") && message.len() < 500,
            "{message}"
        );
    }
}

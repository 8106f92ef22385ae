//! The source files that the checks read, from the repository or from a test fixture.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// File contents, keyed by the path relative to the repository root. Files other than Rust, Markdown and protobuf are
/// listed with empty contents.
pub struct Sources(BTreeMap<String, String>);

impl Sources {
    /// Reads the files of the repository that contains the current directory.
    pub fn of_repository() -> Self {
        let current = std::env::current_dir().unwrap();
        let root = current
            .ancestors()
            .find(|folder| folder.join(crate::guarantees::PAGE).exists())
            .unwrap();
        let mut files = BTreeMap::new();
        read_folder(root, "", &mut files);
        Self(files)
    }

    /// Creates a fixture from pairs of path and contents.
    pub fn of(files: &[(&str, &str)]) -> Self {
        Self(
            files
                .iter()
                .map(|(path, text)| ((*path).into(), (*text).into()))
                .collect(),
        )
    }

    pub fn contains(&self, path: &str) -> bool {
        self.0.contains_key(path)
    }

    pub fn contains_file_or_directory(&self, path: &str) -> bool {
        self.0.keys().any(|file| Path::new(file).starts_with(path))
    }

    #[track_caller]
    pub fn text(&self, path: &str) -> &str {
        self.0.get(path).unwrap_or_else(|| panic!("no file {path}"))
    }

    pub fn rust_files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files().filter(|(path, _)| has_extension(path, "rs"))
    }

    pub fn markdown_files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files().filter(|(path, _)| has_extension(path, "md"))
    }

    fn files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(path, text)| (path.as_str(), text.as_str()))
    }

    /// Returns the root files of the libraries, binaries and build scripts.
    pub fn crate_roots(&self) -> Vec<&str> {
        self.rust_files()
            .map(|(file, _)| file)
            .filter(|file| is_crate_root(file))
            .collect()
    }
}

fn has_extension(path: &str, extension: &str) -> bool {
    Path::new(path)
        .extension()
        .is_some_and(|actual| actual == extension)
}

fn is_crate_root(file: &str) -> bool {
    match file.split_once("/src/") {
        Some((_, "lib.rs" | "main.rs")) => true,
        Some((_, name)) => name.strip_prefix("bin/").is_some_and(|name| !name.contains('/')),
        None => file.ends_with("/build.rs"),
    }
}

/// Adds the files below `folder` to `files`. Skips `.git` and `target` directories.
fn read_folder(folder: &Path, prefix: &str, files: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let path = format!("{prefix}{name}");
        if entry.file_type().unwrap().is_dir() {
            if name != ".git" && name != "target" {
                read_folder(&entry.path(), &format!("{path}/"), files);
            }
        } else if ["rs", "md", "proto"]
            .iter()
            .any(|extension| has_extension(&name, extension))
        {
            files.insert(path, fs::read_to_string(entry.path()).unwrap());
        } else {
            files.insert(path, String::new());
        }
    }
}

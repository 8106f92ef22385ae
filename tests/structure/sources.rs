//! The text that the rules are about: the repository's own, or that of a fixture.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// Files by their path from the repository's root.
pub struct Sources(BTreeMap<String, String>);

/// The first file of a library, a program or a build script.
pub struct CrateRoot<'a> {
    /// The folder of its package, such as `control/core`.
    pub package: &'a str,
    pub file: &'a str,
}

impl Sources {
    /// Reads the specification and every hand-written Rust file of the repository around the current directory.
    pub fn of_repository() -> Self {
        let current = std::env::current_dir().unwrap();
        let root = current.ancestors().find(|folder| folder.join(crate::promises::FILE).exists()).unwrap();
        let mut files = BTreeMap::new();
        read_folder(root, "", &mut files);
        Self(files)
    }

    /// A fixture.
    pub fn of(files: &[(&str, &str)]) -> Self {
        Self(files.iter().map(|(path, text)| ((*path).into(), (*text).into())).collect())
    }

    pub fn contains(&self, path: &str) -> bool {
        self.0.contains_key(path)
    }

    #[track_caller]
    pub fn text(&self, path: &str) -> &str {
        self.0.get(path).unwrap_or_else(|| panic!("no file {path}"))
    }

    pub fn rust_files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(path, text)| (path.as_str(), text.as_str())).filter(|(path, _)| is_rust(path))
    }

    pub fn crate_roots(&self) -> Vec<CrateRoot<'_>> {
        self.rust_files()
            .filter_map(|(file, _)| Some(CrateRoot { package: package_of_root(file)?, file }))
            .collect()
    }
}

fn is_rust(path: &str) -> bool {
    Path::new(path).extension().is_some_and(|extension| extension == "rs")
}

/// The package that a file is a crate root of, by cargo's conventions.
fn package_of_root(file: &str) -> Option<&str> {
    if let Some(package) = file.strip_suffix("/build.rs") {
        return (!package.contains("/src")).then_some(package);
    }
    let (package, name) = file.split_once("/src/")?;
    let is_root = matches!(name, "lib.rs" | "main.rs")
        || name.strip_prefix("bin/").is_some_and(|name| !name.contains('/'));
    is_root.then_some(package)
}

/// Reads what is below `folder`; hidden folders and what was built are left out.
fn read_folder(folder: &Path, prefix: &str, files: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let path = format!("{prefix}{name}");
        if entry.file_type().unwrap().is_dir() {
            if !name.starts_with('.') && name != "target" {
                read_folder(&entry.path(), &format!("{path}/"), files);
            }
        } else if is_rust(&name) || [crate::promises::FILE, crate::promises::RIGHTS].contains(&path.as_str())
        {
            files.insert(path, fs::read_to_string(entry.path()).unwrap());
        }
    }
}

//! Resolves the destination of a copy with the rules of `docker cp`, which depend on the file types of the source and
//! the target.

use crate::error::CliError;

/// The file or directory to copy.
#[derive(Debug, Clone, Copy)]
pub struct CopySource<'a> {
    /// The last component of the source path. A local path such as `.` or `..` is first resolved to an absolute path.
    pub name: &'a str,
    pub is_directory: bool,
    /// Whether to copy only the directory's contents, because the source path is `.` or `/`, or ends in `/.`.
    pub contents: bool,
}

/// The kind of file at the target path before the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetKind {
    /// The path does not exist.
    Nothing,
    /// Any file that is not a directory.
    File,
    Directory,
}

/// The resolved destination of a copy.
#[derive(Debug, PartialEq, Eq)]
pub struct Destination {
    /// The directory to copy into.
    pub directory: String,
    /// The name of the copy inside `directory`, or `None` if the source's contents go directly into `directory`.
    pub name: Option<String>,
}

/// Returns whether `path` selects a directory's contents instead of the directory itself, as `dir/.` does.
pub fn selects_contents(path: &str) -> bool {
    path == "." || path.ends_with("/.") || path.trim_end_matches('/').is_empty()
}

/// Resolves the destination for copying `source` to the path `target`. `found` is the kind of file that is currently
/// at `target`.
///
/// Fails if a directory would overwrite a file. Also fails if a file is copied to a `target` that ends in `/` and is
/// not an existing directory.
pub fn resolve_destination(
    source: CopySource<'_>,
    target: &str,
    found: TargetKind,
) -> Result<Destination, CliError> {
    let usage_error = |reason: &str| Err(CliError::Usage(format!("cannot copy to {target}: {reason}")));
    match found {
        TargetKind::Directory => {
            let name = (!source.contents).then(|| source.name.to_owned());
            Ok(Destination {
                directory: target.to_owned(),
                name,
            })
        }
        TargetKind::File if source.is_directory => usage_error("cannot overwrite a file with a directory"),
        TargetKind::File if target.ends_with('/') => usage_error("not a directory"),
        TargetKind::Nothing if target.ends_with('/') && !source.is_directory => {
            usage_error("no such directory")
        }
        TargetKind::File | TargetKind::Nothing => {
            let path = target.trim_end_matches('/');
            let (directory, name) = path
                .rsplit_once('/')
                .map_or((".".to_owned(), path), |(above, name)| {
                    (format!("{above}/"), name)
                });
            Ok(Destination {
                directory,
                name: Some(name.to_owned()),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_follows_docker_cp_rules() {
        let file = CopySource {
            name: "a",
            is_directory: false,
            contents: false,
        };
        let directory = CopySource {
            is_directory: true,
            ..file
        };
        let contents = CopySource {
            contents: true,
            ..directory
        };
        let to = |directory: &str, name| Some((directory.to_owned(), name));
        for (source, target, found, expected) in [
            (file, "/x", TargetKind::Nothing, to("/", Some("x"))),
            (file, "x", TargetKind::File, to(".", Some("x"))),
            (file, "/d/x", TargetKind::File, to("/d/", Some("x"))),
            (file, "/d", TargetKind::Directory, to("/d", Some("a"))),
            (file, "/d/", TargetKind::Nothing, None),
            (file, "/x/", TargetKind::File, None),
            (directory, "/d/", TargetKind::Nothing, to("/", Some("d"))),
            (directory, "/d", TargetKind::Directory, to("/d", Some("a"))),
            (directory, "/x", TargetKind::File, None),
            (contents, "/d", TargetKind::Directory, to("/d", None)),
            (contents, "/d", TargetKind::Nothing, to("/", Some("d"))),
        ] {
            let destination = resolve_destination(source, target, found).ok();
            let actual = destination
                .as_ref()
                .map(|destination| (destination.directory.clone(), destination.name.as_deref()));
            assert_eq!(actual, expected, "{source:?} to {target} ({found:?})");
        }
    }

    #[test]
    fn source_path_ending_in_dot_copies_only_directory_contents() {
        assert!(["/etc/.", ".", "/", "./."].into_iter().all(selects_contents));
        assert!(
            !["/etc", "/etc/", "a.", "..", "/.x"]
                .into_iter()
                .any(selects_contents)
        );
    }
}

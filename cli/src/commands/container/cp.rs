//! The `meshctl cp` command, which copies files to and from containers on any node.

mod destination;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::thread;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use hyper::Method;
use mesh_api::decode::decode;
use mesh_api::engine::archive::{DIRECTORY, LINK, PATH_STAT, PathStat};
use mesh_archive::{Ownership, Root, Unpack};

use self::destination::{CopySource, Destination, TargetKind, resolve_destination, selects_contents};
use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::http::upload::Source;
use crate::output::Output;

/// Arguments of `meshctl cp`.
#[derive(Debug, Args)]
#[command(
    after_help = "Only regular files, directories and links are copied. Files copied out of a container are owned \
         by you and lose their setuid bits. A local TARGET must not be a device or a symbolic link. To follow a \
         link to a directory, add a trailing slash.\n\nExamples:\n  meshctl cp web.1:/etc/nginx .\n  meshctl cp \
         index.html web.1:/usr/share/nginx/html/\n  meshctl cp site/. web.1:/srv\n  meshctl cp \
         web.1:/var/log - | tar -t"
)]
pub struct CpArgs {
    /// CONTAINER:PATH, a local path, or '-' to read a tar archive from STDIN
    #[arg(value_name = "SOURCE")]
    source: String,
    /// CONTAINER:PATH, a local path, or '-' to write a tar archive to STDOUT
    #[arg(value_name = "TARGET")]
    target: String,
    /// Always follow symbolic links in SOURCE
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Set file ownership to the container user (default preserves source uid/gid)
    #[arg(short, long)]
    archive: bool,
    /// Accepted for Docker compatibility and ignored, because no progress is shown
    #[arg(short, long, hide = true)]
    quiet: bool,
}

/// Copies files into or out of a container. Fails unless exactly one of source and target names a container.
pub async fn run(args: &CpArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let usage_error = |reason: &str| Err(CliError::Usage(reason.to_owned()));
    match (split(&args.source), split(&args.target)) {
        (Some((container, path)), None) => {
            Container {
                client,
                name: container,
            }
            .copy_out(path, args, output)
            .await
        }
        (None, Some((container, path))) => {
            Container {
                client,
                name: container,
            }
            .copy_in(path, args)
            .await
        }
        (Some(_), Some(_)) => usage_error("copying between containers is not supported"),
        (None, None) => {
            usage_error("the source or the target must be a container path, such as web.1:/etc/hosts")
        }
    }
}

/// Splits `CONTAINER:PATH` at the first colon. Returns `None` for a local path. Text that starts with `/` or `.` is
/// always a local path, even if it contains a colon.
fn split(text: &str) -> Option<(&str, &str)> {
    text.split_once(':')
        .filter(|(container, _)| !container.starts_with(['.', '/']) && !container.is_empty())
}

/// The container that is the source or the target of a copy.
struct Container<'a> {
    client: &'a Client,
    name: &'a str,
}

impl Container<'_> {
    fn target(&self, path: &str) -> String {
        format!(
            "/containers/{}/archive?path={}",
            percent_encode(self.name),
            percent_encode(path)
        )
    }

    /// Returns the metadata of `path` in the container.
    async fn stat_path(&self, path: &str) -> Result<PathStat, CliError> {
        let http = self.client.http();
        let text = match http.head(&self.target(path), PATH_STAT).await {
            Ok(text) => text,
            // A HEAD response has no body, so repeat the request with GET to obtain the error message.
            Err(CliError::Daemon { status, .. }) => {
                if let Err(error @ CliError::Daemon { .. }) =
                    http.get::<serde_json::Value>(&self.target(path)).await
                {
                    return Err(error);
                }
                let message = format!(
                    "cannot stat {path} in container {}: HTTP status {status}",
                    self.name
                );
                return Err(CliError::Daemon {
                    status,
                    code: None,
                    message,
                });
            }
            Err(error) => return Err(error),
        };
        let stat = STANDARD
            .decode(text)
            .map_err(|error| http.invalid_response(&error))?;
        decode(&stat).map_err(|error| http.invalid_response(&error))
    }

    async fn copy_out(&self, path: &str, args: &CpArgs, output: &mut Output) -> Result<(), CliError> {
        let (mut path, name) = remote_source(path);
        let contents = name.is_none();
        let mut stat = self.stat_path(&path).await?;
        if args.follow_link && stat.mode & LINK != 0 {
            let link_target = stat.link_target;
            stat = self.stat_path(&link_target).await?;
            // With a trailing slash, the node follows the link and names the archive's top directory after the link.
            path = if stat.mode & DIRECTORY == 0 {
                link_target
            } else {
                format!("{path}/")
            };
        }
        if args.target == "-" {
            return self
                .client
                .http()
                .download(&self.target(&path), |piece| output.bytes(piece))
                .await;
        }
        let copy_source = CopySource {
            name: name.unwrap_or_default(),
            is_directory: stat.mode & DIRECTORY != 0,
            contents,
        };
        let Destination { directory, name } =
            resolve_destination(copy_source, &args.target, local_target_kind(&args.target)?)?;
        let mut directory = PathBuf::from(directory);
        let mut name = name.map(OsString::from);
        if let Some(name) = name.take_if(|_| contents) {
            directory.push(name);
            fs::create_dir(&directory).map_err(|error| write_error(&directory, &error))?;
        }
        self.download(&path, directory, name).await
    }

    /// Downloads `path` from the container and extracts it into `directory` as it arrives. If `name` is set, the copy
    /// gets that name.
    async fn download(&self, path: &str, directory: PathBuf, name: Option<OsString>) -> Result<(), CliError> {
        let (mut archive, mut to) = io::pipe()?;
        let shown = directory.clone();
        let unpacking = thread::spawn(move || {
            extract(&mut archive, &directory, name.as_deref())?;
            // Read and discard the padding after the end of the archive. Otherwise the download, which writes to this
            // pipe, would fail with a broken pipe.
            io::copy(&mut archive, &mut io::sink()).map(drop)
        });
        let received = self
            .client
            .http()
            .download(&self.target(path), |piece| to.write_all(piece))
            .await;
        drop(to);
        let unpacked = unpacking
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread that extracts the archive panicked")));
        match (received, unpacked) {
            // A failed extraction closes the pipe, which makes the download fail with a write error. Report the
            // extraction error, because it is the cause.
            (Ok(()) | Err(CliError::Output(_)), Err(error)) => Err(write_error(&shown, &error)),
            (received, _) => received,
        }
    }

    async fn copy_in(&self, target: &str, args: &CpArgs) -> Result<(), CliError> {
        let mut target = target.to_owned();
        let mut stat = self.stat_path(&target).await;
        if let Ok(link) = stat.as_ref()
            && link.mode & LINK != 0
        {
            target.clone_from(&link.link_target);
            stat = self.stat_path(&target).await;
        }
        let found = match stat {
            Ok(stat) if stat.mode & DIRECTORY != 0 => TargetKind::Directory,
            Ok(_) => TargetKind::File,
            Err(error) if error.is_not_found() => TargetKind::Nothing,
            Err(error) => return Err(error),
        };
        if args.source == "-" {
            if found != TargetKind::Directory {
                let reason = format!("destination \"{}:{target}\" must be a directory", self.name);
                return Err(CliError::Usage(reason));
            }
            let hint = "pipe in a tar archive, as in `tar -c site | meshctl cp - web.1:/srv`";
            return self
                .upload(&target, Source::standard_input(hint)?, args.archive)
                .await;
        }
        let (path, name, is_directory) = resolve_local_source(&args.source, args.follow_link)?;
        let contents = selects_contents(&args.source);
        let Destination { directory, name } = resolve_destination(
            CopySource {
                name: &name,
                is_directory,
                contents,
            },
            &target,
            found,
        )?;
        self.upload(
            &directory,
            Source::packed(path, name.map(OsString::from))?,
            args.archive,
        )
        .await
    }

    async fn upload(&self, directory: &str, archive: Source, as_user: bool) -> Result<(), CliError> {
        let path = format!(
            "{}&noOverwriteDirNonDir=true&copyUIDGID={as_user}",
            self.target(directory)
        );
        self.client
            .http()
            .upload::<serde_json::Value>(Method::PUT, &path, archive)
            .await
            .map(drop)
    }
}

/// Returns the path to request from the container and the name of its copy. The name is `None` if `path` selects a
/// directory's contents. Both depend only on the command line, so that neither a task nor its node can choose them.
fn remote_source(path: &str) -> (String, Option<&str>) {
    match Path::new(path).file_name().and_then(OsStr::to_str) {
        _ if selects_contents(path) => (path.to_owned(), None),
        None => (format!("{path}/."), None),
        name => (path.to_owned(), name),
    }
}

/// Extracts an untrusted archive as `name` in `directory`, or directly into `directory` if `name` is `None`. Fails if
/// an entry leads through a symbolic link, so no entry can reach the files next to `name`.
fn extract(archive: impl Read, directory: &Path, name: Option<&OsStr>) -> io::Result<()> {
    let root = Root::open(directory)?.without_symlinks();
    Unpack {
        root: &root,
        directory: Path::new("/"),
        name,
        ownership: Ownership::Caller,
    }
    .run(archive)
}

/// Returns the kind of file at a local path. Fails for a symbolic link unless the path ends in a slash, because an
/// earlier copy from a task may have created the link. Also fails for a special file, which the copy would replace.
fn local_target_kind(path: &str) -> Result<TargetKind, CliError> {
    let reason = match fs::symlink_metadata(path) {
        Err(_) => return Ok(TargetKind::Nothing),
        Ok(found) if found.is_dir() => return Ok(TargetKind::Directory),
        Ok(found) if found.is_file() => return Ok(TargetKind::File),
        Ok(_) if Path::new(path).is_dir() => {
            format!("it is a symbolic link; check where it leads, and use {path}/ to follow it")
        }
        Ok(_) => "it is a symbolic link or a special file; name a regular file, or - for a tar archive on standard \
                  output"
            .to_owned(),
    };
    Err(CliError::Failed(format!("cannot copy to {path}: {reason}")))
}

/// Resolves a local source. Returns its absolute path, its file name and whether it is a directory.
fn resolve_local_source(source: &str, follow_link: bool) -> Result<(PathBuf, String, bool), CliError> {
    let unreadable = |source_error| CliError::File {
        path: source.to_owned(),
        source: source_error,
    };
    let given = Path::new(source);
    let named = if given.file_name().is_some() {
        given.to_owned()
    } else {
        given.canonicalize().map_err(unreadable)?
    };
    let name = named
        .file_name()
        .map_or_default(|name| name.to_string_lossy().into_owned());
    let follow = follow_link || source.ends_with('/') || selects_contents(source);
    let source_metadata = if follow {
        fs::metadata(given)
    } else {
        fs::symlink_metadata(given)
    };
    let is_directory = source_metadata.map_err(unreadable)?.is_dir();
    let mut path = if follow {
        given.canonicalize()
    } else {
        std::path::absolute(given)
    }
    .map_err(unreadable)?;
    if selects_contents(source) {
        path.push(".");
    }
    Ok((path, name, is_directory))
}

fn write_error(path: &Path, error: &io::Error) -> CliError {
    CliError::Failed(format!("cannot write to {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cp_argument_is_parsed_as_container_path_or_local_path() {
        assert_eq!(split("web.1:/etc"), Some(("web.1", "/etc")));
        for path in ["./a:b", "/a:b", "a", "-", ":x"] {
            assert_eq!(split(path), None, "{path}");
        }
    }

    #[test]
    fn cp_takes_name_from_command_line() {
        for (path, requested, name) in [
            ("/w/app.log", "/w/app.log", Some("app.log")),
            ("/w/", "/w/", Some("w")),
            ("/w/.", "/w/.", None),
            ("/w/..", "/w/../.", None),
            ("/", "/", None),
        ] {
            assert_eq!(remote_source(path), (requested.to_owned(), name));
        }
    }

    #[test]
    fn cp_replaces_no_device_or_link() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/etc/passwd", &link).unwrap();
        for path in ["/dev/null", link.to_str().unwrap()] {
            assert!(local_target_kind(path).is_err(), "{path}");
        }
    }

    #[test]
    fn cp_follows_no_link_from_task() {
        for (link, target, local) in [("logs/a", "..", "out/a"), ("logs", ".", "out")] {
            let dir = tempfile::tempdir().unwrap();
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_size(0);
            header.set_mtime(1);
            let mut link_header = header.clone();
            link_header.set_entry_type(tar::EntryType::Symlink);
            archive.append_link(&mut link_header, link, target).unwrap();
            archive
                .append_data(&mut header, format!("{link}/.canary"), io::empty())
                .unwrap();
            let archive = archive.into_inner().unwrap();
            assert!(extract(archive.as_slice(), dir.path(), Some(OsStr::new("out"))).is_err());
            assert!(!dir.path().join(".canary").exists());

            let local = dir.path().join(local).display().to_string();
            assert!(
                local_target_kind(&local).is_err(),
                "a later copy must not follow the link either"
            );
            assert_eq!(
                local_target_kind(&format!("{local}/")).unwrap(),
                TargetKind::Directory
            );
        }
    }
}

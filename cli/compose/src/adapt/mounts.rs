//! Converts `tmpfs` entries into mounts. Also replaces read-only bind mounts of small files on the client machine with
//! configs or secrets, so that the files are available on every node.

use std::path::Path;

use super::ignored;
use crate::model::{Content, FileReference, Mount, Project, TmpfsOptions};
use crate::notation::units;
use crate::{ComposeError, LoadContext};

/// The key that marks a bind mount whose source was a relative path, and is therefore on the client. Its value is
/// `true` if the source is a regular file.
///
/// `stack config` prints the key only if it is `true`, so that deploying the output still copies the file to the nodes.
pub const SHIP_KEY: &str = "x-mesh-client-path";

/// Maximum size in bytes of a file that is copied from the client to the nodes. It equals the size limit of a secret.
const SHIP_MAX: u64 = (500 << 10) - 1;

pub fn adapt(
    project: &mut Project,
    context: &LoadContext,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    for (name, service) in &mut project.services {
        for (at, mount) in std::mem::take(&mut service.volumes).into_iter().enumerate() {
            let key = format!("services.{name}.volumes.{at}");
            let file = (context.stat)(Path::new(&mount.source))
                .filter(|_| mount.is_client_file == Some(true) && mount.read_only);
            let Some(file) = file.filter(|file| (1..=SHIP_MAX).contains(&file.size)) else {
                if mount.is_client_file.is_some() {
                    let reason = match (mount.is_client_file, mount.read_only) {
                        (Some(true), true) => "it is empty or has 500 KiB or more",
                        (Some(true), false) => "the mount is not read-only",
                        _ => "it is missing on this machine or is not a regular file",
                    };
                    let message = format!(
                        "{} must exist on every node that can run the service; it is not copied to the nodes because \
                         {reason}; consider a named volume",
                        mount.source
                    );
                    warnings.push(ComposeError::new(key, message));
                }
                service.volumes.push(mount);
                continue;
            };
            let source = content_name(name, &mount.target);
            let reference =
                FileReference { source: source.clone(), target: mount.target, ..FileReference::default() };
            // A file that is not world-readable may hold a private key. Store it as a secret, because the API reveals
            // the data of configs.
            let contents = if file.mode & 0o004 == 0 {
                let (uid, gid, mode) = (file.uid.to_string(), file.gid.to_string(), Some(file.mode & 0o550));
                service.secrets.push(FileReference { uid, gid, mode, ..reference });
                &mut project.secrets
            } else {
                let mode = Some(if file.mode & 0o111 == 0 { 0o444 } else { 0o555 });
                service.configs.push(FileReference { mode, ..reference });
                &mut project.configs
            };
            contents.insert(source, Content { file: mount.source, ..Content::default() });
        }
        for (at, entry) in service.tmpfs.iter().enumerate() {
            service.volumes.push(tmpfs(&format!("services.{name}.tmpfs.{at}"), entry, warnings)?);
        }
    }
    Ok(())
}

/// Returns a name for the config or secret that replaces the bind mount at `target`. The name consists of the first 16
/// characters of the file name and a hash of `service` and `target`. It must still fit in 64 bytes after the stack
/// prefix and a version suffix are added.
fn content_name(service: &str, target: &str) -> String {
    // This is the 32-bit FNV-1a hash. A different hash would rename the configs and secrets of existing stacks, so
    // their next deployment would restart the services.
    let bytes = service.bytes().chain([0]).chain(target.bytes());
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let letters = target.rsplit('/').next().unwrap_or_default().chars();
    let stem: String = letters.map(|it| if it.is_ascii_alphanumeric() { it } else { '-' }).take(16).collect();
    format!("{stem}-{hash:08x}")
}

/// Parses an entry of the form `TARGET[:OPTIONS]`.
fn tmpfs(key: &str, entry: &str, warnings: &mut Vec<ComposeError>) -> Result<Mount, ComposeError> {
    let (target, list) = entry.split_once(':').unwrap_or((entry, ""));
    let mut mount = Mount { kind: "tmpfs".to_owned(), target: target.to_owned(), ..Mount::default() };
    let mut options = TmpfsOptions::default();
    for option in list.split(',') {
        let invalid =
            |()| ComposeError::new(key, format!("invalid option {option:?}; use size=64m or mode=1777"));
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) => options.size = units::memory(size).map_err(drop).map_err(invalid)?,
            ("mode", mode) => options.mode = u32::from_str_radix(mode, 8).map_err(drop).map_err(invalid)?,
            ("ro", _) => mount.read_only = true,
            ("" | "rw" | "noexec" | "nosuid" | "nodev", _) => {}
            _ => warnings
                .push(ignored(key.to_owned(), &format!("option {option:?}; only size, mode and ro apply"))),
        }
    }
    Ok(Mount { tmpfs: Some(options), ..mount })
}

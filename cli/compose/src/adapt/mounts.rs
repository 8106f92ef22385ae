//! Converts `tmpfs` entries into mounts, and warns about relative paths that remain bind mounts.

use super::ignored;
use crate::ComposeError;
use crate::model::{Mount, Project, TmpfsOptions};
use crate::notation::units;

pub fn adapt(project: &mut Project, warnings: &mut Vec<ComposeError>) -> Result<(), ComposeError> {
    for (name, service) in &mut project.services {
        for (at, mount) in service.volumes.iter().enumerate() {
            if mount.client_path == Some(false.into()) {
                let message = format!(
                    "{} must exist on every node that can run the service, because mount propagation needs a \
                     directory of the node",
                    mount.source
                );
                warnings.push(ComposeError::new(
                    format!("services.{name}.volumes.{at}"),
                    message,
                ));
            }
        }
        for (at, entry) in service.tmpfs.iter().enumerate() {
            service
                .volumes
                .push(tmpfs(&format!("services.{name}.tmpfs.{at}"), entry, warnings)?);
        }
    }
    Ok(())
}

/// Parses an entry of the form `TARGET[:OPTIONS]`.
fn tmpfs(key: &str, entry: &str, warnings: &mut Vec<ComposeError>) -> Result<Mount, ComposeError> {
    let (target, list) = entry.split_once(':').unwrap_or((entry, ""));
    let mut mount = Mount {
        kind: "tmpfs".to_owned(),
        target: target.to_owned(),
        ..Mount::default()
    };
    let mut options = TmpfsOptions::default();
    for option in list.split(',') {
        let invalid = |()| {
            ComposeError::new(
                key,
                format!("invalid option {option:?}; use size=64m or mode=1777"),
            )
        };
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) => options.size = units::memory(size).map_err(drop).map_err(invalid)?,
            ("mode", mode) => options.mode = u32::from_str_radix(mode, 8).map_err(drop).map_err(invalid)?,
            ("ro", _) => mount.read_only = true,
            ("" | "rw" | "noexec" | "nosuid" | "nodev", _) => {}
            _ => warnings.push(ignored(
                key.to_owned(),
                &format!("option {option:?}; only size, mode and ro apply"),
            )),
        }
    }
    Ok(Mount {
        tmpfs: Some(options),
        ..mount
    })
}

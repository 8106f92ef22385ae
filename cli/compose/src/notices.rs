//! Warns about the settings with which a Compose file reaches beyond its project or its containers.

use std::path::Path;

use mesh_api::engine::network::HOST_NETWORK;
use mesh_api::label::{CLOUD_METADATA, DEVICES, NO_NEW_PRIVILEGES, PRIVILEGED, SECURITY_OPT_PREFIX};
use serde_json::{Map, Value};

use crate::adapt::CLIENT_PATH_KEY;
use crate::model::{Mount, Project, Service};
use crate::{ComposeError, LoadContext};

/// The files of a node that are harmless to mount read-only.
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// Returns a warning about the Compose key `key` if `path` is outside the project.
pub fn outside_path(key: &str, path: &Path, context: &LoadContext) -> Option<ComposeError> {
    (!context.is_in_project(path)).then(|| {
        let message = format!(
            "{} is outside the project, and its data can reach the cluster",
            path.display()
        );
        ComposeError::new(key, message)
    })
}

/// Returns a warning for each path outside the project whose data `file` uses. Skips mounts of relative paths, which a
/// deployment always lists.
pub fn outside_files(file: &Map<String, Value>, context: &LoadContext) -> Vec<ComposeError> {
    let mut warnings = Vec::new();
    for section in ["services", "secrets", "configs"] {
        for (name, entry) in file.get(section).and_then(Value::as_object).into_iter().flatten() {
            let list = |key: &'static str| entry[key].as_array().into_iter().flatten();
            let files = list("env_file")
                .chain(list("label_file"))
                .map(|it| it.get("path").unwrap_or(it));
            let mounts = list("volumes")
                .filter(|it| it.get(CLIENT_PATH_KEY).is_some())
                .map(|it| &it["source"]);
            let options = list("security_opt").filter_map(Value::as_str);
            let profiles = options.filter_map(|option| option.strip_prefix("seccomp")?.get(1..));
            let paths = files
                .chain(mounts)
                .chain(entry.get("file"))
                .filter_map(Value::as_str)
                .chain(profiles);
            let key = format!("{section}.{name}");
            warnings.extend(paths.filter_map(|path| outside_path(&key, &context.path(path), context)));
        }
    }
    warnings
}

/// Returns a warning for each service whose settings weaken its isolation from the node.
pub fn node_access(project: &Project) -> Vec<ComposeError> {
    let warnings = project.services.iter().filter_map(|(name, service)| {
        let found = privileges(service, project);
        let message = format!("has access to its node through: {}", found.join(", "));
        (!found.is_empty()).then(|| ComposeError::new(format!("services.{name}"), message))
    });
    warnings.collect()
}

fn privileges(service: &Service, project: &Project) -> Vec<String> {
    let mut networks = service
        .networks
        .keys()
        .filter_map(|name| project.networks.get(name));
    let is_on_host = service.network_mode == HOST_NETWORK || networks.any(|it| it.name == HOST_NETWORK);
    let mut found = Vec::new();
    found.extend(service.privileged.then(|| "privileged".to_owned()));
    found.extend(is_on_host.then(|| "the host network".to_owned()));
    found.extend(service.cap_add.iter().map(|name| format!("capability {name}")));
    found.extend(service.devices.iter().map(|device| format!("device {device}")));
    found.extend(
        service
            .security_opt
            .iter()
            .filter(|it| !it.starts_with("no-new-privileges"))
            .cloned(),
    );
    for (label, value) in &service.labels {
        let is_security_opt = label.starts_with(SECURITY_OPT_PREFIX) && label != NO_NEW_PRIVILEGES;
        if is_security_opt
            || label == DEVICES
            || ([PRIVILEGED, CLOUD_METADATA].contains(&label.as_str()) && value != "off")
        {
            found.push(format!("label {label}"));
        }
    }
    let paths = service
        .volumes
        .iter()
        .filter_map(|mount| node_path(mount, project));
    found.extend(paths.map(|path| format!("a mount of {path}")));
    found
}

/// Returns the node's path or device that `mount` exposes, either directly or through a volume's driver options.
fn node_path<'a>(mount: &'a Mount, project: &'a Project) -> Option<&'a String> {
    if mount.kind == "bind" {
        let is_harmless = mount.read_only && TIME_ZONE_FILES.contains(&mount.source.as_str());
        return (!is_harmless).then_some(&mount.source);
    }
    let options = project.volumes.get(&mount.source)?.driver_opts.as_ref()?;
    // The kernel ignores the file system type of a bind mount.
    let is_bind = options.get("o").is_some_and(|flags| flags.contains("bind"));
    let is_separate = options
        .get("type")
        .is_some_and(|kind| matches!(kind.as_str(), "nfs" | "nfs4" | "cifs" | "tmpfs"));
    options.get("device").filter(|_| is_bind || !is_separate)
}

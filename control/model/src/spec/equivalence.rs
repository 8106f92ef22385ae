//! Compares task specs by their meaning. Clients differ in how they order lists and spell defaults, and such a
//! difference must not replace a task.

use std::path::{Path, PathBuf};

use super::{ContainerOptions, ContainerSpec, FileTarget, HostEntry, MountSource, TaskSpec};

impl TaskSpec {
    /// Returns whether a task that runs this spec also satisfies `other`.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self == other || (self.force_update == other.force_update && self.canonical() == other.canonical())
    }

    /// Returns the form that all equivalent specs share. It is meant only for comparisons.
    #[must_use]
    pub fn canonical(&self) -> Self {
        let mut spec = self.clone();
        canonicalize_container(&mut spec.container);
        spec.networks
            .iter_mut()
            .for_each(|network| as_set(&mut network.aliases));
        as_set(&mut spec.networks);
        spec.placement
            .constraints
            .iter_mut()
            .for_each(|constraint| constraint.written.clear());
        as_set(&mut spec.placement.constraints);
        as_set(&mut spec.placement.platforms);
        spec
    }
}

fn as_set<T: minicbor::Encode<()> + PartialEq>(items: &mut Vec<T>) {
    items.sort_by_cached_key(|item| mesh_encoding::encode(item));
    items.dedup();
}

/// The names of the signals from number 1 (`signal(7)`).
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP \
                       TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

fn canonicalize_container(container: &mut ContainerSpec) {
    let image = container
        .image
        .strip_prefix("docker.io/")
        .unwrap_or(&container.image);
    container.image = image
        .strip_prefix("library/")
        .filter(|it| !it.contains('/'))
        .unwrap_or(image)
        .to_owned();
    container.labels = container.user_labels();
    container.stop_grace_period = Some(container.stop_grace());
    if let Some(signal) = &mut container.stop_signal {
        let name = signal
            .parse()
            .ok()
            .and_then(|number: usize| SIGNALS.split(' ').nth(number.checked_sub(1)?));
        *signal = name.unwrap_or(signal).to_ascii_uppercase().replacen("SIG", "", 1);
    }
    // The order matters only among entries with the same name, so these sorts are stable.
    container
        .env
        .sort_by(|one, other| one.split('=').next().cmp(&other.split('=').next()));
    container.env.dedup();
    let hosts = container.hosts.iter().flat_map(|host| {
        host.names.iter().map(|name| HostEntry {
            address: host.address,
            names: vec![name.clone()],
        })
    });
    container.hosts = hosts.collect();
    container.hosts.sort_by(|one, other| one.names.cmp(&other.names));
    container.hosts.dedup();
    container
        .secrets
        .iter_mut()
        .for_each(|secret| canonicalize_file(&mut secret.file, "/run/secrets"));
    container
        .configs
        .iter_mut()
        .for_each(|config| canonicalize_file(&mut config.file, "/"));
    as_set(&mut container.secrets);
    as_set(&mut container.configs);
    canonicalize_options(&mut container.options);
}

fn canonicalize_options(options: &mut ContainerOptions) {
    for mount in &mut options.mounts {
        mount.target = absolute(&mount.target, "/");
        match &mut mount.source {
            MountSource::Bind { path, .. } => *path = absolute(path, "/"),
            MountSource::Volume { driver, .. } if driver == "local" => driver.clear(),
            MountSource::Volume { .. } | MountSource::Tmpfs { .. } => {}
        }
    }
    // The runtimes mount outer paths first, whatever the order is.
    as_set(&mut options.mounts);
    for capabilities in [&mut options.capability_add, &mut options.capability_drop] {
        for name in capabilities.iter_mut() {
            *name = name.to_ascii_uppercase().replacen("CAP_", "", 1);
        }
        as_set(capabilities);
    }
    as_set(&mut options.groups);
    as_set(&mut options.devices);
    options.ulimits.sort_by(|one, other| one.name.cmp(&other.name));
}

fn canonicalize_file(file: &mut FileTarget, directory: &str) {
    file.path = absolute(&file.path, directory);
    [&mut file.uid, &mut file.gid]
        .into_iter()
        .filter(|id| *id == "0")
        .for_each(String::clear);
}

fn absolute(path: &str, directory: &str) -> String {
    Path::new(directory)
        .join(path)
        .components()
        .collect::<PathBuf>()
        .display()
        .to_string()
}

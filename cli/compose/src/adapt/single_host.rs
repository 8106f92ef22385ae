//! Handles what a file for `docker compose` can take for granted because all its containers run on one Docker Engine.

use std::collections::BTreeMap;

use mesh_api::engine::network::HOST_NETWORK;
use mesh_api::label::is_name;

use super::networks::add_alias;
use crate::ComposeError;
use crate::model::{Mount, Project, Service};

/// Rewrites a project with Compose's meaning, before [`super::adapt`]. Fails if it depends on a fixed address.
pub fn adapt(project: &mut Project, warnings: &mut Vec<ComposeError>) -> Result<(), ComposeError> {
    check_fixed_addresses(project)?;
    warnings.extend(shared_node_paths(project));
    for (name, service) in &mut project.services {
        // Docker's DNS server resolves the hostname of a container.
        let hostname = service.hostname.clone();
        let mut networks = service
            .networks
            .keys()
            .filter_map(|name| project.networks.get(name));
        let is_on_host = service.network_mode == HOST_NETWORK || networks.any(|it| it.name == HOST_NETWORK);
        if hostname != *name && hostname.split('.').all(is_name) && !is_on_host {
            add_alias(service, &hostname);
        }
        service.tmpfs.retain(|entry| {
            tmpfs_volume(entry)
                .map(|mount| service.volumes.push(mount))
                .is_none()
        });
    }
    Ok(())
}

/// Converts a `tmpfs` entry into an anonymous volume, if it has an option that a tmpfs mount cannot express.
fn tmpfs_volume(entry: &str) -> Option<Mount> {
    let (target, list) = entry.split_once(':')?;
    let (mut flags, mut is_needed) = (vec!["noexec", "nosuid", "nodev"], false);
    for option in list.split(',') {
        match option.split('=').next()? {
            "exec" | "suid" | "dev" => flags.retain(|flag| flag.strip_prefix("no") != Some(option)),
            "uid" | "gid" => flags.push(option),
            "size" | "mode" | "ro" | "rw" | "noexec" | "nosuid" | "nodev" | "noatime" => {
                flags.push(option);
                continue;
            }
            _ => return None,
        }
        is_needed = true;
    }
    let options = [("type", "tmpfs"), ("device", "tmpfs"), ("o", &flags.join(","))];
    is_needed.then(|| Mount {
        kind: "volume".to_owned(),
        target: target.to_owned(),
        driver_opts: Some(
            options
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        ),
        ..Mount::default()
    })
}

/// Fails if a service's settings contain the `ipv4_address` of a service. No task would have that address.
fn check_fixed_addresses(project: &Project) -> Result<(), ComposeError> {
    let mut owners = BTreeMap::new();
    for (name, service) in &project.services {
        let addresses = service
            .networks
            .values()
            .flatten()
            .filter_map(|it| it.ipv4_address.as_str());
        owners.extend(addresses.map(|address| (address, name)));
    }
    for (name, service) in &project.services {
        for (key, text) in texts(service) {
            let mut words = text.split(|it: char| !it.is_ascii_digit() && it != '.');
            if let Some((address, owner)) = words.find_map(|word| owners.get_key_value(word)) {
                let hint = if key == "dns" {
                    "publish its port 53 and use a node's address, or remove `dns`"
                } else {
                    "use the service's name instead"
                };
                let message = format!(
                    "not supported: tasks get their addresses dynamically, so {owner} will not have its ipv4_address {address}; {hint}"
                );
                return Err(ComposeError::new(format!("services.{name}.{key}"), message));
            }
        }
    }
    Ok(())
}

/// Returns the values in which a service can refer to an address, with their keys.
fn texts(service: &Service) -> impl Iterator<Item = (&'static str, &String)> {
    let lists = [
        ("dns", &service.dns),
        ("extra_hosts", &service.extra_hosts),
        ("command", &service.command),
    ];
    let variables = service
        .environment
        .values()
        .flatten()
        .map(|text| ("environment", text));
    lists
        .into_iter()
        .flat_map(|(key, list)| list.iter().map(move |text| (key, text)))
        .chain(variables)
}

/// Returns a warning for each absolute path through which services exchange files, unless all have constraints.
fn shared_node_paths(project: &Project) -> Vec<ComposeError> {
    let mut users = BTreeMap::<&str, BTreeMap<&str, bool>>::new();
    for (name, service) in &project.services {
        for mount in service
            .volumes
            .iter()
            .filter(|it| it.kind == "bind" && it.client_path.is_none())
        {
            *users.entry(&mount.source).or_default().entry(name).or_default() |= !mount.read_only;
        }
    }
    let warning = |(path, users): (&str, BTreeMap<&str, bool>)| {
        let (writer, _) = users.iter().find(|(_, writes)| **writes)?;
        let names: Vec<_> = users.keys().copied().collect();
        let is_free = names
            .iter()
            .any(|name| project.services[*name].deploy.placement.constraints.is_empty());
        let message = format!(
            "{} mount {path}, but each node has its own; use a volume or a relative path, or constrain them to one node",
            names.join(", ")
        );
        (names.len() > 1 && is_free).then(|| ComposeError::new(format!("services.{writer}.volumes"), message))
    };
    users
        .into_iter()
        .filter(|(path, _)| !path.ends_with("/docker.sock"))
        .filter_map(warning)
        .collect()
}

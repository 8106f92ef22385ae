//! Adapts single-host networking: bridge networks, network modes, container names and links.

use std::collections::BTreeMap;

use mesh_api::engine::network::{HOST_NETWORK, restriction_advice};

use super::ignored;
use crate::ComposeError;
use crate::model::{DEFAULT_NETWORK, Network, Project, Service};

pub fn adapt(project: &mut Project, warnings: &mut Vec<ComposeError>) -> Result<(), ComposeError> {
    for (name, network) in project
        .networks
        .iter_mut()
        .filter(|(_, network)| !network.external)
    {
        overlay(&format!("networks.{name}"), network, warnings)?;
    }
    let mut aliases = Vec::new();
    for (name, service) in &mut project.services {
        network_mode(&format!("services.{name}"), service, warnings)?;
        if !service.container_name.is_empty() {
            aliases.push((
                format!("services.{name}.container_name"),
                name.clone(),
                service.container_name.clone(),
            ));
        }
        for (at, link) in service.links.iter().enumerate() {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            aliases.push((
                format!("services.{name}.links.{at}"),
                target.to_owned(),
                alias.to_owned(),
            ));
        }
    }
    for (key, name, alias) in aliases {
        let undefined = || ComposeError::new(&key, format!("undefined service {name:?}"));
        let service = project.services.get_mut(&name).ok_or_else(undefined)?;
        if service.network_mode == HOST_NETWORK {
            warnings.push(ignored(key, "a service on the host network has no DNS name"));
        } else if alias != name {
            add_alias(service, &alias);
        }
    }
    Ok(())
}

/// Replaces the dots in network names with dashes, because a network's name is a DNS label. Fails if that would join
/// two networks.
pub fn replace_dots(
    project: &mut Project,
    stack: &str,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let mut originals = BTreeMap::new();
    for (name, network) in &mut project.networks {
        let (key, scoped) = (format!("networks.{name}"), format!("{stack}_{name}"));
        let original = if network.name.is_empty() {
            &scoped
        } else {
            &network.name
        }
        .clone();
        let label = original.replace('.', "-");
        if let Some(other) = originals
            .insert(label.clone(), original.clone())
            .filter(|it| *it != original)
        {
            let message =
                format!("{other} and {original} would both be named {label}; rename one of the networks");
            return Err(ComposeError::new(key, message));
        }
        if label != original {
            if original != scoped {
                let message = format!("the network is named {label}, because its name cannot contain a dot");
                warnings.push(ComposeError::new(key, message));
            }
            network.name = label;
        }
    }
    Ok(())
}

/// Makes `network` an IPv4 overlay network. Fails if it has a driver other than `bridge` or `overlay`, or an
/// option that restricts access.
fn overlay(key: &str, network: &mut Network, warnings: &mut Vec<ComposeError>) -> Result<(), ComposeError> {
    if !matches!(network.driver.as_str(), "" | "bridge" | "overlay") {
        let message = "not supported: use `driver: overlay` with published ports, or `network_mode: host`";
        return Err(ComposeError::new(format!("{key}.driver"), message));
    }
    network.driver.clear();
    for (option, value) in network
        .driver_opts
        .extract_if(.., |option, _| option.starts_with("com.docker.network.bridge."))
    {
        let key = format!("{key}.driver_opts.{option}");
        if let Some(advice) = restriction_advice(&option, &value, network.internal) {
            return Err(ComposeError::new(key, format!("not supported: {advice}")));
        }
        warnings.push(ignored(key, "the network is an overlay, not a bridge"));
    }
    for range in network
        .ipam
        .config
        .extract_if(.., |range| range.cidr.contains(':'))
    {
        warnings.push(ignored(
            format!("{key}.ipam.config"),
            &format!("{} is not an IPv4 subnet", range.cidr),
        ));
    }
    Ok(())
}

fn network_mode(
    key: &str,
    service: &mut Service,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let hint = match service.network_mode.as_str() {
        HOST_NETWORK if !service.ports.is_empty() => {
            service.ports.clear();
            warnings.push(ignored(
                format!("{key}.ports"),
                "the service listens directly on the host network",
            ));
            return Ok(());
        }
        "" | "bridge" | "default" | HOST_NETWORK => return Ok(()),
        "none" => "attach the service only to a network with `internal: true`",
        _ => {
            "tasks cannot share a network namespace; list a common network under `networks`, and connect by name"
        }
    };
    Err(ComposeError::new(
        format!("{key}.network_mode"),
        format!("not supported: {hint}"),
    ))
}

/// Adds a DNS alias on each network of the service.
pub fn add_alias(service: &mut Service, alias: &str) {
    if service.networks.is_empty() {
        service.networks.insert(DEFAULT_NETWORK.to_owned(), None);
    }
    for attachment in service.networks.values_mut().map(Option::get_or_insert_default) {
        if !attachment.aliases.iter().any(|known| known == alias) {
            attachment.aliases.push(alias.to_owned());
        }
    }
}

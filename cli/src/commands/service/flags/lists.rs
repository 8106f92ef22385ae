//! Flags for the lists and maps in a service spec: labels, environment, placement, networks, ports and generic
//! resources. Where `service create` has `--label`, `service update` has `--label-add` and `--label-rm`.

use std::collections::BTreeMap;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use mesh_api::engine::container_spec::ContainerSpec;
use mesh_api::engine::generic::GenericResource;
use mesh_api::engine::service::{
    NetworkAttachment, Placement, PlacementPreference, PortConfig, ServiceSpec, Spread,
};

use super::generic_resource;
use super::publish::Published;
use crate::error::CliError;
use crate::parse::{env, label, network};

/// A map from network name to network ID.
pub type NetworkIds = BTreeMap<String, String>;

/// The `service create` flags for list-valued settings.
#[derive(Debug, Default, Args)]
pub struct ListFlags {
    /// Add a service label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Add a container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    container_label: Vec<(String, String)>,
    /// Set an environment variable
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    /// Add a placement constraint, such as node.role==worker or node.labels.zone!=a
    #[arg(long, value_name = "CONSTRAINT")]
    constraint: Vec<String>,
    /// Add a placement preference, such as spread=node.labels.zone
    #[arg(long, value_name = "PREFERENCE", value_parser = preference)]
    placement_pref: Vec<PlacementPreference>,
    /// Attach the service to a network, as NAME or name=NAME,alias=ALIAS. Use 'host' for the node's own network stack
    #[arg(long, value_name = "NETWORK", value_parser = network::network)]
    network: Vec<NetworkAttachment>,
    /// Publish a port, such as 8080:80, 53:53/udp or target=80,published=8080,mode=host. The port is published on every
    /// node unless mode=host is set. HOST[/PATH]:PORT/https or /http adds a route, such as shop.example.com:8080/https
    #[arg(short, long, value_name = "PORT", value_parser = Published::parse)]
    publish: Vec<Published>,
    /// Reserve a generic resource by count or by name, such as gpu=2 or gpu=UUID1
    #[arg(long, value_name = "KIND=VALUE", value_parser = generic_resource::reservation)]
    generic_resource: Vec<GenericResource>,
}

/// The `service update` flags that add entries to list-valued settings. They are derived from [`ListFlags`] by removing
/// the short forms and appending `-add` to each name except `--env-file`.
#[derive(Debug, Default)]
pub struct ListAddFlags(ListFlags);

/// The `service update` flags that remove items from the lists in a service spec, such as `--env-rm`.
#[derive(Debug, Default, Args)]
#[expect(
    clippy::struct_field_names,
    reason = "clap derives the flag names from the field names"
)]
pub struct ListRmFlags {
    /// Remove a service label by its key
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Remove a container label by its key
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,
    /// Remove a constraint
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = preference)]
    placement_pref_rm: Vec<PlacementPreference>,
    /// Remove a network
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    /// Remove a published port by its target port, such as 80, 53/udp or target=80,mode=host, or a route, such as
    /// shop.example.com/https
    #[arg(long, value_name = "TARGET", value_parser = Published::parse_removed)]
    publish_rm: Vec<Published>,
    /// Remove a generic resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
}

impl ListFlags {
    /// Adds the values of the flags to the lists in the service spec. `networks` maps network names to IDs. It is only
    /// used to detect existing attachments, so it can be empty for a new service.
    ///
    /// Fails if an environment variable or file is invalid, or if the service is already attached to a network that a
    /// flag adds.
    pub fn apply(&self, spec: &mut ServiceSpec, networks: &NetworkIds) -> Result<(), CliError> {
        spec.labels.extend(self.label.iter().cloned());
        self.apply_to_container(container(spec))?;
        if !self.constraint.is_empty() || !self.placement_pref.is_empty() {
            self.apply_to_placement(spec.task_template.placement.get_or_insert_default());
        }
        if !self.network.is_empty() {
            self.add_networks(spec.task_template.networks.get_or_insert_default(), networks)?;
        }
        let ports: Vec<_> = self.publish.iter().flat_map(Published::ports).cloned().collect();
        if !ports.is_empty() {
            extend_unique(&mut spec.endpoint_spec.get_or_insert_default().ports, &ports);
        }
        self.publish.iter().for_each(|it| it.add_route(spec));
        generic_resource::add(spec, &self.generic_resource);
        Ok(())
    }

    fn apply_to_container(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        container.labels.extend(self.container_label.iter().cloned());
        if !self.env.is_empty() || !self.env_file.is_empty() {
            let added = env::environment(&self.env, &self.env_file)?;
            container
                .env
                .retain(|existing| !added.iter().any(|new| env::key(new) == env::key(existing)));
            container.env.extend(added);
        }
        Ok(())
    }

    fn apply_to_placement(&self, placement: &mut Placement) {
        let existing: Vec<String> = placement
            .constraints
            .iter()
            .map(|existing| without_spaces(existing))
            .collect();
        let is_new = |given: &&String| !existing.contains(&without_spaces(given));
        placement
            .constraints
            .extend(self.constraint.iter().filter(is_new).cloned());
        placement.preferences.extend(self.placement_pref.iter().cloned());
    }

    fn add_networks(
        &self,
        attachments: &mut Vec<NetworkAttachment>,
        networks: &NetworkIds,
    ) -> Result<(), CliError> {
        let before: Vec<String> = attachments
            .iter()
            .map(|existing| existing.target.clone())
            .collect();
        for wanted in &self.network {
            if before.contains(network_id(&wanted.target, networks)) {
                return Err(CliError::Failed(format!(
                    "service is already attached to network {}",
                    wanted.target
                )));
            }
            attachments.push(wanted.clone());
        }
        Ok(())
    }
}

impl ListAddFlags {
    /// Adds the items that the `--*-add` flags specify to the service spec.
    pub fn apply(&self, spec: &mut ServiceSpec, networks: &NetworkIds) -> Result<(), CliError> {
        self.0.apply(spec, networks)
    }

    /// Returns whether the flags add a network to the service. If they do, the caller must look up the network IDs and
    /// pass them to `apply`.
    pub fn needs_network_ids(&self) -> bool {
        !self.0.network.is_empty()
    }
}

impl ListRmFlags {
    /// Applies the removal flags, such as `--label-rm` and `--env-rm`, to the service spec. Fails for an unknown route.
    pub fn apply(&self, spec: &mut ServiceSpec, networks: &NetworkIds) -> Result<(), CliError> {
        self.publish_rm.iter().try_for_each(|it| it.remove_route(spec))?;
        for key in &self.label_rm {
            spec.labels.remove(key);
        }
        let container = container(spec);
        for key in &self.container_label_rm {
            container.labels.remove(key);
        }
        container
            .env
            .retain(|existing| !self.env_rm.iter().any(|removed| removed == env::key(existing)));
        if let Some(placement) = &mut spec.task_template.placement {
            let removed: Vec<String> = self
                .constraint_rm
                .iter()
                .map(|removed| without_spaces(removed))
                .collect();
            placement
                .constraints
                .retain(|existing| !removed.contains(&without_spaces(existing)));
            placement
                .preferences
                .retain(|existing| !self.placement_pref_rm.contains(existing));
        }
        if let Some(attachments) = &mut spec.task_template.networks {
            let removed: Vec<&str> = self
                .network_rm
                .iter()
                .map(|removed| network_id(removed, networks).as_str())
                .collect();
            attachments.retain(|existing| !removed.contains(&existing.target.as_str()));
        }
        if let Some(endpoint) = &mut spec.endpoint_spec {
            let removed: Vec<_> = self.publish_rm.iter().flat_map(Published::ports).collect();
            endpoint
                .ports
                .retain(|existing| !removed.iter().any(|removed| is_same_target(existing, removed)));
        }
        generic_resource::remove(spec, &self.generic_resource_rm);
        Ok(())
    }

    /// Returns whether a flag names a network, in which case `apply` needs the network IDs.
    pub fn needs_network_ids(&self) -> bool {
        !self.network_rm.is_empty()
    }
}

impl Args for ListAddFlags {
    fn augment_args(command: Command) -> Command {
        add_suffix(ListFlags::augment_args(command))
    }

    fn augment_args_for_update(command: Command) -> Command {
        add_suffix(ListFlags::augment_args_for_update(command))
    }
}

impl FromArgMatches for ListAddFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        ListFlags::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// Appends `-add` to the names of the [`ListFlags`] flags and removes their short forms, for `service update`.
/// `--env-file` keeps its name.
fn add_suffix(command: Command) -> Command {
    const NAMES: [(&str, &str); 8] = [
        ("label", "label-add"),
        ("container_label", "container-label-add"),
        ("env", "env-add"),
        ("constraint", "constraint-add"),
        ("placement_pref", "placement-pref-add"),
        ("network", "network-add"),
        ("publish", "publish-add"),
        ("generic_resource", "generic-resource-add"),
    ];
    NAMES.into_iter().fold(command, |command, (id, name)| {
        command.mut_arg(id, |flag| flag.short(None).long(name))
    })
}

fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    spec.task_template.container_spec.get_or_insert_default()
}

fn extend_unique<T: PartialEq + Clone>(list: &mut Vec<T>, added: &[T]) {
    for new in added {
        if !list.contains(new) {
            list.push(new.clone());
        }
    }
}

/// Removes all spaces from a constraint, so that constraints can be compared regardless of spacing.
fn without_spaces(constraint: &str) -> String {
    constraint.replace(' ', "")
}

/// Resolves a network name to its ID. Returns `name` unchanged if it is not a known name, since it may be an ID.
fn network_id<'a>(name: &'a String, networks: &'a NetworkIds) -> &'a String {
    networks.get(name).unwrap_or(name)
}

fn is_same_target(existing: &PortConfig, removed: &PortConfig) -> bool {
    let or = |value: &str, default: &str| {
        if value.is_empty() {
            default.to_owned()
        } else {
            value.to_owned()
        }
    };
    let protocol_and_mode =
        |port: &PortConfig| (or(&port.protocol, "tcp"), or(&port.publish_mode, "ingress"));
    existing.target_port == removed.target_port && protocol_and_mode(existing) == protocol_and_mode(removed)
}

/// Parses `spread=LABEL`.
fn preference(text: &str) -> Result<PlacementPreference, String> {
    match text.split_once('=') {
        Some((strategy, label)) if strategy.eq_ignore_ascii_case("spread") && !label.is_empty() => {
            Ok(PlacementPreference {
                spread: Some(Spread {
                    spread_descriptor: label.to_owned(),
                }),
            })
        }
        _ => Err(format!(
            "invalid placement preference {text:?}: expected spread=node.labels.KEY"
        )),
    }
}

//! Makes tasks behave like the containers of `docker compose`, or warns where Swarm's behaviour differs.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::engine::network::HOST_NETWORK;
use mesh_api::label::{KEEP_RUNNING, OWN_NAMES, SCHEDULE, START_GRACE, UNTIL_EXIT, is_name};
use mesh_template::Budget;
use serde_json::Value;

use super::routes::is_public;
use super::templates;
use crate::ComposeError;
use crate::model::{Project, Service};

/// The time that a task has to pass its first health check. Compose has no limit, but a broken release must fail.
const DEFAULT_START_GRACE: &str = "10m";

/// Gives the services of the adapted `project` Compose's behaviour. A label that the file sets keeps its value.
pub fn apply(project: &mut Project, warnings: &mut Vec<ComposeError>) {
    let mut owners = BTreeMap::<String, usize>::new();
    for name in project
        .services
        .iter()
        .flat_map(|(name, service)| dns_names(name, service))
    {
        *owners.entry(name).or_default() += 1;
    }
    let budget = Budget::new(templates::BUDGET);
    for (name, service) in &mut project.services {
        set_own_names(name, service, &owners);
        warnings.extend(warn_about_listener(name, service));
        set_default(service, START_GRACE, DEFAULT_START_GRACE);
        if may_finish(service) {
            set_default(service, UNTIL_EXIT, "on");
            if service.restart.is_empty() {
                "on-failure".clone_into(&mut service.restart);
                // The exit of a server is an outage. Unlike the restart policy, this label can change without a restart.
                if is_public(service) {
                    service
                        .deploy
                        .labels
                        .entry(KEEP_RUNNING.to_owned())
                        .or_insert_with(|| "on".to_owned());
                }
            }
        }
        if let Some(entrypoint) = service.entrypoint.as_mut().filter(|it| it.is_empty()) {
            // Only the node knows the image's command. See `ImageConfig::command` in `mesh_runtime`.
            entrypoint.push(String::new());
        }
        for (variable, value) in &mut service.environment {
            let key = format!("services.{name}.environment.{variable}");
            warnings.extend(
                value
                    .as_mut()
                    .and_then(|value| templates::escape(&key, value, &budget)),
            );
        }
        for mount in service.volumes.iter_mut().filter(|mount| mount.kind == "bind") {
            warnings.extend(templates::escape(
                &format!("services.{name}.volumes"),
                &mut mount.source,
                &budget,
            ));
        }
    }
}

/// Warns about the settings of `project` that suggest that its author expects the effects of [`apply`]. `written` is
/// the `services` section of the merged file.
pub fn warn(project: &Project, written: &Value, warnings: &mut Vec<ComposeError>) {
    for (name, service) in &project.services {
        let mut differs = |key: &str, effect: &str| {
            let message =
                format!("{effect}, or pass `--dialect compose` for the behaviour of `docker compose`");
            warnings.push(ComposeError::new(format!("services.{name}.{key}"), message));
        };
        if written[name].get("deploy").is_none()
            && may_finish(service)
            && !is_public(service)
            && service.restart.is_empty()
            && !service.command.is_empty()
        {
            differs(
                "command",
                "Swarm runs the command again after exit status 0; set `restart`",
            );
        }
        let test = service
            .healthcheck
            .as_ref()
            .map_or_default(|check| check.test.join(" ") + " ");
        let uses = [
            format!("//{name}/"),
            format!("//{name}:"),
            format!("//{name} "),
            format!("-h {name} "),
        ];
        if uses.iter().any(|text| test.contains(text)) && service.hostname != *name {
            differs(
                "healthcheck",
                "in Swarm, the service's name reaches only healthy tasks; check 127.0.0.1",
            );
        }
    }
}

fn is_job(service: &Service) -> bool {
    service.deploy.mode.ends_with("-job") || service.deploy.labels.contains_key(SCHEDULE)
}

/// Returns whether the service may stay finished. Jobs, global services and a `restart_policy` behave as in Swarm.
fn may_finish(service: &Service) -> bool {
    !is_job(service)
        && service.deploy.mode != "global"
        && service.deploy.restart_policy.is_none()
        && !matches!(service.restart.as_str(), "always" | "unless-stopped")
}

fn dns_names(name: &str, service: &Service) -> BTreeSet<String> {
    let aliases = service
        .networks
        .values()
        .flatten()
        .flat_map(|attachment| &attachment.aliases);
    aliases.cloned().chain([name.to_owned()]).collect()
}

/// Lets each task bind to the service's names. `owners` counts the services that have each name.
///
/// Tasks discover their peers through a shared alias or a `dnsrr` name, so those names are left to DNS.
fn set_own_names(name: &str, service: &mut Service, owners: &BTreeMap<String, usize>) {
    if service.network_mode == HOST_NETWORK || service.deploy.endpoint_mode.eq_ignore_ascii_case("dnsrr") {
        return;
    }
    let is_own = |alias: &String| {
        (alias == name || owners.get(alias) == Some(&1))
            && alias.split('.').all(is_name)
            && !service
                .extra_hosts
                .iter()
                .any(|host| host.split(':').next() == Some(alias))
    };
    let names: Vec<_> = dns_names(name, service).into_iter().filter(is_own).collect();
    set_default(service, OWN_NAMES, &names.join(","));
}

/// Returns a warning if a service with published ports seems to listen at one of its names. A task receives those ports
/// at its address in the ingress network, which has no name.
fn warn_about_listener(name: &str, service: &Service) -> Option<ComposeError> {
    is_public(service).then_some(())?;
    let command = [
        service.entrypoint.as_deref().unwrap_or_default(),
        &service.command,
    ]
    .concat()
    .join(" ");
    let variables = service
        .environment
        .iter()
        .filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?)));
    let mut settings = command
        .split(" -")
        .map(str::to_owned)
        .chain(variables)
        .map(|it| it.to_lowercase());
    let names = dns_names(name, service);
    let own = settings.find_map(|setting| {
        let (key, value) = setting.split_once(['=', ' '])?;
        let is_listener = matches!(key.trim_start_matches('-'), "b" | "host" | "network.host")
            || (key.contains("bind") || key.contains("listen")) && !key.contains("advertise");
        let mut words = value.split(' ').next()?.split([',', ':', '/', '\'', '"']);
        words.find_map(|word| names.get(word)).filter(|_| is_listener)
    })?;
    let message =
        format!("a server that listens only at {own} does not receive published ports; listen at 0.0.0.0");
    Some(ComposeError::new(format!("services.{name}.ports"), message))
}

fn set_default(service: &mut Service, label: &str, value: &str) {
    service
        .labels
        .entry(label.to_owned())
        .or_insert_with(|| value.to_owned());
}

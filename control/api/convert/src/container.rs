//! Converts container specs, resource limits and reservations.

use mesh_api::engine::container_spec::ContainerSpec as WireContainer;
use mesh_api::engine::service::{ResourceAmount as WireAmount, Resources as WireResources};
use mesh_api::label::HEALTH_HTTP;
use mesh_model::name;
use mesh_model::spec::{ContainerSpec, ResourceAmount, Resources};
use mesh_model::template::{self, Context};
use mesh_runtime::task::signal_number;

use super::ConvertError;
use super::{
    container_options, content, duration_from_nanos, generic, health, labels, nanos, privileges, reject_nul,
};

pub(super) const FIELD: &str = "TaskTemplate.ContainerSpec";

/// Smallest nonzero CPU limit or reservation, in billionths of a CPU.
const CPU_MIN: i64 = 1_000_000;

/// Smallest nonzero memory limit or reservation, in bytes.
const MEMORY_MIN: i64 = 4 * 1024 * 1024;

/// Validates and converts a container spec. Fails if a field is invalid or unsupported.
pub fn container(wire: &WireContainer) -> Result<ContainerSpec, ConvertError> {
    reject_unsupported(wire)?;
    for (list, name) in [(&wire.command, "Command"), (&wire.args, "Args")] {
        for (at, text) in list.iter().enumerate() {
            reject_nul(&format!("{FIELD}.{name}[{at}]"), text)?;
        }
    }
    let labels = labels(&format!("{FIELD}.Labels"), &wire.labels)?;
    let health = health::read(wire, labels.parsed())?;
    let mut container = ContainerSpec {
        image: image(&wire.image)?,
        command: wire.command.clone(),
        args: wire.args.clone(),
        env: environment(&wire.env)?,
        labels: labels.to_map(),
        hostname: hostname(&wire.hostname)?,
        dir: directory(&wire.dir)?,
        user: user(&wire.user)?,
        stop_signal: stop_signal(&wire.stop_signal)?,
        stop_grace_period: wire
            .stop_grace_period
            .map(|nanos| duration_from_nanos(&format!("{FIELD}.StopGracePeriod"), nanos))
            .transpose()?,
        read_only: wire.read_only,
        secrets: content::secrets(
            &format!("{FIELD}.Secrets"),
            wire.secrets.as_deref().unwrap_or_default(),
        )?,
        configs: content::configs(
            &format!("{FIELD}.Configs"),
            wire.configs.as_deref().unwrap_or_default(),
        )?,
        health,
        options: container_options::options(wire)?,
        dns: container_options::dns(wire.dns_config.as_ref())?,
        hosts: container_options::hosts(&wire.hosts)?,
    };
    container.labels.remove(HEALTH_HTTP);
    privileges::apply(&mut container, labels.parsed(), wire.privileges.as_ref())?;
    Ok(container)
}

/// Converts a container spec to its API representation.
pub fn show(container: &ContainerSpec) -> WireContainer {
    let mut wire = WireContainer {
        image: container.image.clone(),
        labels: privileges::without_stored_settings(health::show_labels(container)),
        command: container.command.clone(),
        args: container.args.clone(),
        hostname: container.hostname.clone().unwrap_or_default(),
        env: container.env.clone(),
        dir: container.dir.clone().unwrap_or_default(),
        user: container.user.clone().unwrap_or_default(),
        stop_signal: container.stop_signal.clone().unwrap_or_default(),
        stop_grace_period: container.stop_grace_period.map(nanos),
        read_only: container.read_only,
        privileges: privileges::show(container),
        secrets: non_empty(content::show_secrets(&container.secrets)),
        configs: non_empty(content::show_configs(&container.configs)),
        healthcheck: health::show(&container.health),
        dns_config: container_options::show_dns(&container.dns),
        hosts: container_options::show_hosts(&container.hosts),
        ..WireContainer::default()
    };
    container_options::show(&container.options, &mut wire);
    wire
}

/// Returns `Some(list)`, or `None` if `list` is empty.
fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

fn image(reference: &str) -> Result<String, ConvertError> {
    mesh_model::image::normalize(reference)
        .map_err(|error| ConvertError::field(format!("{FIELD}.Image"), error.to_string()))
}

fn reject_unsupported(wire: &WireContainer) -> Result<(), ConvertError> {
    if !matches!(wire.isolation.as_str(), "" | "default") {
        return Err(ConvertError::unsupported(
            format!("{FIELD}.Isolation"),
            "isolation modes are only available on Windows; omit the field",
        ));
    }
    Ok(())
}

fn environment(env: &[String]) -> Result<Vec<String>, ConvertError> {
    let context = Context::validation();
    for (at, entry) in env.iter().enumerate() {
        let field = format!("{FIELD}.Env[{at}]");
        context
            .render(entry)
            .map_err(|error| ConvertError::template(&field, &error))?;
        reject_nul(&field, entry)?;
        if entry.is_empty() || entry.starts_with('=') {
            return Err(ConvertError::field(
                field,
                format!("{entry:?}: expected KEY=value"),
            ));
        }
    }
    Ok(env.to_vec())
}

fn hostname(text: &str) -> Result<Option<String>, ConvertError> {
    let field = format!("{FIELD}.Hostname");
    Context::validation()
        .render_hostname(text)
        .map_err(|error| ConvertError::template(&field, &error))?;
    reject_nul(&field, text)?;
    if text.is_empty() {
        return Ok(None);
    }
    if !name::is_container_hostname(&template::sample(text)) {
        return Err(ConvertError::field(
            field,
            format!("{text:?} is not a valid hostname"),
        ));
    }
    Ok(Some(text.to_owned()))
}

fn directory(text: &str) -> Result<Option<String>, ConvertError> {
    let field = format!("{FIELD}.Dir");
    reject_nul(&field, text)?;
    match text {
        "" => Ok(None),
        path if path.starts_with('/') => Ok(Some(path.to_owned())),
        path => Err(ConvertError::field(
            field,
            format!("{path:?}: expected an absolute path"),
        )),
    }
}

/// Returns whether `part` can be the name or ID of a user or group. The image decides whether it exists.
pub(super) fn is_valid_user_or_group(part: &str) -> bool {
    !part.is_empty()
        && !part.contains(|found: char| found == ':' || found.is_whitespace() || found.is_control())
}

/// Validates `USER[:GROUP]`. Either part can be empty, as in `${UID}:${GID}` with unset variables.
fn user(text: &str) -> Result<Option<String>, ConvertError> {
    let mut parts = text.split(':').filter(|part| !part.is_empty());
    match text {
        "" => Ok(None),
        _ if parts.all(is_valid_user_or_group) => Ok(Some(text.to_owned())),
        _ => Err(ConvertError::field(
            format!("{FIELD}.User"),
            format!("{text:?}: expected USER or USER:GROUP, as names or numeric IDs"),
        )),
    }
}

fn stop_signal(text: &str) -> Result<Option<String>, ConvertError> {
    match text {
        "" => Ok(None),
        _ if signal_number(text).is_some() => Ok(Some(text.to_owned())),
        _ => Err(ConvertError::field(
            format!("{FIELD}.StopSignal"),
            format!("unknown signal {text:?}"),
        )),
    }
}

fn reject_swap(wire: &WireResources) -> Result<(), ConvertError> {
    if wire.swap_bytes.is_some() {
        let reason = "a task can swap as much as its memory limit; omit the field";
        return Err(ConvertError::unsupported(
            "TaskTemplate.Resources.SwapBytes",
            reason,
        ));
    }
    if wire.memory_swappiness.is_some_and(|swappiness| swappiness != -1) {
        let reason = "a task has the swappiness of its node; omit the field";
        return Err(ConvertError::unsupported(
            "TaskTemplate.Resources.MemorySwappiness",
            reason,
        ));
    }
    Ok(())
}

/// Validates and converts resource limits and reservations. Fails if an amount is invalid. Also fails on the
/// unsupported settings: a reservation of PIDs, a limit on generic resources, and the settings for swap.
pub fn resources(wire: &WireResources) -> Result<Resources, ConvertError> {
    reject_swap(wire)?;
    let none = WireAmount::default();
    let limits = wire.limits.as_ref().unwrap_or(&none);
    let reservations = wire.reservations.as_ref().unwrap_or(&none);
    if reservations.pids != 0 {
        return Err(ConvertError::field(
            "TaskTemplate.Resources.Reservations.Pids",
            "PIDs cannot be reserved; set a limit instead",
        ));
    }
    if !limits.generic_resources.is_empty() {
        return Err(ConvertError::field(
            "TaskTemplate.Resources.Limits.GenericResources",
            "generic resources cannot be limited; set a reservation instead",
        ));
    }
    // As in Docker, a negative limit means no limit.
    let pids_limit = u64::try_from(limits.pids).unwrap_or(0);
    let resources = Resources {
        limits: amount("TaskTemplate.Resources.Limits", limits)?,
        pids_limit,
        reservations: amount("TaskTemplate.Resources.Reservations", reservations)?,
        ..Resources::default()
    };
    generic::reserve(resources, &reservations.generic_resources)
}

fn amount(field: &str, wire: &WireAmount) -> Result<ResourceAmount, ConvertError> {
    let cpus = wire.nano_cpus;
    if cpus != 0 && cpus < CPU_MIN {
        let reason = format!("invalid cpu value {cpus} (in nano-CPUs): Must be at least 0.001 CPUs");
        return Err(ConvertError::field(format!("{field}.NanoCPUs"), reason));
    }
    let memory = wire.memory_bytes;
    if memory != 0 && memory < MEMORY_MIN {
        let reason = format!("invalid memory value {memory}: Must be at least 4MiB");
        return Err(ConvertError::field(format!("{field}.MemoryBytes"), reason));
    }
    Ok(ResourceAmount {
        nano_cpus: cpus.unsigned_abs(),
        memory_bytes: memory.unsigned_abs(),
    })
}

/// Converts resource limits and reservations to their API representation.
pub fn show_resources(resources: &Resources) -> WireResources {
    WireResources {
        limits: Some(WireAmount {
            pids: i64::try_from(resources.pids_limit).unwrap_or(i64::MAX),
            ..show_amount(resources.limits)
        }),
        reservations: Some(WireAmount {
            generic_resources: generic::show_reserved(resources),
            ..show_amount(resources.reservations)
        }),
        ..WireResources::default()
    }
}

/// Converts CPU and memory amounts to their API representation.
pub fn show_amount(amount: ResourceAmount) -> WireAmount {
    WireAmount {
        nano_cpus: i64::try_from(amount.nano_cpus).unwrap_or(i64::MAX),
        memory_bytes: i64::try_from(amount.memory_bytes).unwrap_or(i64::MAX),
        ..WireAmount::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_message(change: impl FnOnce(&mut WireContainer)) -> String {
        let mut wire = WireContainer {
            image: "mesh/whoami:1".to_owned(),
            ..WireContainer::default()
        };
        change(&mut wire);
        container(&wire)
            .expect_err("the spec should be rejected")
            .to_string()
    }

    #[test]
    fn credential_spec_is_unsupported() {
        let json = |text: &str| Some(serde_json::from_str(text).unwrap());
        let message = error_message(|wire| wire.privileges = json(r#"{"CredentialSpec":{"File":"a.json"}}"#));
        assert!(
            message.starts_with(&format!("{FIELD}.Privileges.CredentialSpec is not supported")),
            "{message}"
        );
    }

    #[test]
    fn container_is_accepted_if_dns_config_is_empty_and_init_is_false() {
        let mut wire = WireContainer {
            image: "a".to_owned(),
            init: Some(false),
            ..WireContainer::default()
        };
        wire.dns_config = Some(mesh_api::engine::container_spec::DnsConfig::default());
        assert!(container(&wire).is_ok());
    }

    #[test]
    fn error_for_invalid_container_setting_includes_field_name() {
        for (message, field) in [
            (error_message(|wire| wire.image = "A B".to_owned()), "Image"),
            (
                error_message(|wire| wire.env = vec!["=value".to_owned()]),
                "Env[0]",
            ),
            (
                error_message(|wire| wire.env = vec!["A={{.Task.Nope}}".to_owned()]),
                "Env[0]",
            ),
            (
                error_message(|wire| wire.hostname = "{{.Task.Slot}} a".to_owned()),
                "Hostname",
            ),
            (
                error_message(|wire| wire.args = vec!["a\0b".to_owned()]),
                "Args[0]",
            ),
            (error_message(|wire| wire.hostname = "-x".to_owned()), "Hostname"),
            (error_message(|wire| wire.hostname = "x_".to_owned()), "Hostname"),
            (error_message(|wire| wire.hostname = "x".repeat(64)), "Hostname"),
            (error_message(|wire| wire.dir = "rel".to_owned()), "Dir"),
            (error_message(|wire| wire.user = "a\nb".to_owned()), "User"),
            (
                error_message(|wire| wire.stop_signal = "SIGWHAT".to_owned()),
                "StopSignal",
            ),
            (
                error_message(|wire| wire.stop_grace_period = Some(-5)),
                "StopGracePeriod",
            ),
        ] {
            assert!(
                message.starts_with(&format!("invalid value for {FIELD}.{field}: ")),
                "{message}"
            );
        }
    }

    #[test]
    fn stop_signal_accepts_names_and_numbers() {
        for text in ["SIGINT", "int", "2", "SIGRTMIN+3"] {
            assert_eq!(stop_signal(text).unwrap().as_deref(), Some(text));
        }
    }

    #[test]
    fn resource_limit_is_rejected_only_if_below_minimum() {
        let both = |limit: WireAmount, reserved: WireAmount| {
            resources(&WireResources {
                limits: Some(limit),
                reservations: Some(reserved),
                ..WireResources::default()
            })
        };
        let memory = |bytes| WireAmount {
            memory_bytes: bytes,
            ..WireAmount::default()
        };
        let cpu = |nanos| WireAmount {
            nano_cpus: nanos,
            ..WireAmount::default()
        };
        assert!(both(memory(MEMORY_MIN), memory(MEMORY_MIN)).is_ok());
        assert!(both(memory(MEMORY_MIN - 1), memory(0)).is_err());
        assert!(both(memory(MEMORY_MIN), memory(MEMORY_MIN + 1)).is_ok());
        assert!(both(cpu(-1), cpu(0)).is_err());
        assert!(both(cpu(CPU_MIN), cpu(0)).is_ok());
    }
}

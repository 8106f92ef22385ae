//! Converts the body of `POST /containers/create` on a node without a Docker Engine.
//!
//! Most fields have a counterpart in a service's container spec and share its validation. A request is rejected if it
//! sets an unsupported field at the top level, in `HostConfig` or in a network endpoint.

use std::time::Duration;

use mesh_api::decode::decode_value;
use mesh_api::engine::container_create::{ContainerCreate, CreateHostConfig, EndpointConfig};
use mesh_api::engine::container_spec::{
    BindOptions, ContainerSpec as WireContainer, LogDriver, Mount, VolumeOptions,
};
use mesh_api::engine::is_empty_value;
use mesh_api::engine::service::{ResourceAmount, Resources as WireResources};
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{ContainerSpec, HealthTest, Propagation, Resources};
use mesh_runtime::exec::TerminalSize;
use mesh_runtime::task::{NetworkMode, NewContainer};
use serde_json::{Value, json};

use crate::{ConvertError, container, container_options, reject_nul};

/// Maximum length of a container's name, in bytes.
const NAME_MAX: usize = 255;

/// The error text for a container option that requires a Docker Engine.
const NEEDS_ENGINE: &str =
    "this option needs a Docker Engine, which this node does not use; remove the option";

/// Validates a container name against Docker's naming rule and returns it without a leading slash.
pub fn name(text: &str) -> Result<&str, ConvertError> {
    let name = text.strip_prefix('/').unwrap_or(text);
    let is_allowed =
        |(at, byte): (usize, u8)| byte.is_ascii_alphanumeric() || at > 0 && b"_.-".contains(&byte);
    if (2..=NAME_MAX).contains(&name.len()) && name.bytes().enumerate().all(is_allowed) {
        return Ok(name);
    }
    let message = format!(
        "Invalid container name ({text}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed, 2 to {NAME_MAX} characters"
    );
    Err(ConvertError::Rule { message })
}

/// Converts a request body. Fails if a field is invalid or not supported.
pub fn new_container(body: &Value) -> Result<NewContainer, ConvertError> {
    reject_unknown("", body, &json!(ContainerCreate::default()))?;
    let wire: ContainerCreate = decode_value(body.clone()).map_err(rule)?;
    let host = &wire.host_config;
    if !matches!(host.restart_policy.name.as_str(), "" | "no") {
        let reason = "a standalone container runs once; use `meshctl service create` to have it restarted";
        return Err(ConvertError::unsupported("HostConfig.RestartPolicy", reason));
    }
    if wire.healthcheck.test != ["NONE"] && !is_empty_value(&json!(wire.healthcheck)) {
        let reason = "only tasks have health checks; use `meshctl service create`";
        return Err(ConvertError::unsupported("Healthcheck", reason));
    }
    let (network, ports) = (network(&wire)?, ports(host)?);
    if !ports.is_empty() && !matches!(network, NetworkMode::Overlays(_)) {
        let reason = format!("ports cannot be published in network mode {}", host.network_mode);
        return Err(ConvertError::field("HostConfig.PortBindings", reason));
    }
    let binds: Vec<Mount> = host
        .binds
        .iter()
        .map(|text| bind(text))
        .collect::<Result<_, _>>()?;
    let bind_sources = binds
        .iter()
        .filter(|it| it.kind == "bind")
        .map(|it| it.source.clone())
        .collect();
    let mut spec = spec(&wire, binds).map_err(without_service_prefix)?;
    spec.options.host_network = network == NetworkMode::Host;
    if let Some(name) = host
        .sysctls
        .keys()
        .find(|name| spec.options.host_network && name.starts_with("net."))
    {
        return Err(rule(format!(
            "sysctl {name} is not allowed in the host network, because it would change the node's own \
             network settings"
        )));
    }
    Ok(NewContainer {
        spec,
        resources: resources(host).map_err(without_service_prefix)?,
        network,
        ports,
        bind_sources,
        auto_remove: host.auto_remove,
        terminal_size: match host.console_size[..] {
            [rows, columns] if wire.tty && rows > 0 => Some(TerminalSize { rows, columns }),
            _ => None,
        },
    })
}

fn rule(error: impl std::fmt::Display) -> ConvertError {
    ConvertError::Rule {
        message: error.to_string(),
    }
}

/// Strips the prefixes `TaskTemplate.` and `ContainerSpec.` from an error's field path, because a container create
/// request has no such fields.
fn without_service_prefix(mut error: ConvertError) -> ConvertError {
    if let ConvertError::Field { field, .. } | ConvertError::Unsupported { field, .. } = &mut error {
        *field = field
            .trim_start_matches("TaskTemplate.")
            .trim_start_matches("ContainerSpec.")
            .to_owned();
    }
    error
}

/// Fails if the JSON object `given` sets an unsupported field. The JSON object `known` contains all supported fields.
/// Keys are compared case-insensitively, as in Go.
fn reject_unknown(prefix: &str, given: &Value, known: &Value) -> Result<(), ConvertError> {
    for (key, value) in given.as_object().into_iter().flatten() {
        let mut fields = known.as_object().into_iter().flatten();
        match fields.find(|(name, _)| name.eq_ignore_ascii_case(key)) {
            Some((name, known)) if name == "HostConfig" => reject_unknown("HostConfig.", value, known)?,
            Some(_) => {}
            // Treat a swappiness of -1 as unset, because Docker's CLI sends -1 by default.
            None if key == "MemorySwappiness" && (value.is_null() || *value == -1) => {}
            None if key != "MemorySwappiness" && is_empty_value(value) => {}
            None => return Err(ConvertError::unsupported(format!("{prefix}{key}"), NEEDS_ENGINE)),
        }
    }
    Ok(())
}

fn spec(wire: &ContainerCreate, binds: Vec<Mount>) -> Result<ContainerSpec, ConvertError> {
    let host = &wire.host_config;
    // `--entrypoint ""` removes the image's entry point.
    let (command, args) = match wire.entrypoint.as_slice() {
        [only] if only.is_empty() && wire.cmd.is_empty() => return Err(rule("no command specified")),
        [only] if only.is_empty() => (wire.cmd.clone(), Vec::new()),
        _ => (wire.entrypoint.clone(), wire.cmd.clone()),
    };
    let host_line = |entry: &String| {
        entry
            .split_once(':')
            .map_or_else(|| entry.clone(), |(name, address)| format!("{address} {name}"))
    };
    let mut spec = container::container(&WireContainer {
        image: wire.image.clone(),
        labels: wire.labels.clone(),
        command,
        args,
        hostname: wire.hostname.clone(),
        dir: wire.working_dir.clone(),
        user: wire.user.clone(),
        stop_signal: wire.stop_signal.clone(),
        read_only: host.readonly_rootfs,
        init: Some(host.init),
        groups: host.group_add.clone(),
        tty: wire.tty,
        open_stdin: wire.open_stdin,
        mounts: mounts(wire, binds)?,
        hosts: host.extra_hosts.iter().map(host_line).collect(),
        sysctls: host.sysctls.clone(),
        capability_add: host.cap_add.clone(),
        capability_drop: host.cap_drop.clone(),
        ulimits: host.ulimits.clone(),
        oom_score_adj: host.oom_score_adj,
        ..WireContainer::default()
    })?;
    // Copy the environment variables into the container spec directly. The conversion used for services is bypassed,
    // because it would treat `{{` in a value as the start of a template.
    wire.env.iter().try_for_each(|entry| reject_nul("Env", entry))?;
    spec.env.clone_from(&wire.env);
    spec.stop_grace_period = wire.stop_timeout.map(Duration::from_secs);
    if matches!(
        std::mem::replace(&mut spec.health.test, HealthTest::Disabled),
        HealthTest::Http { .. }
    ) {
        return Err(rule(
            "only tasks have health checks; remove the label or use `meshctl service create`",
        ));
    }
    // If the request specifies an image ID, use that ID unchanged. When `spec` was built above, the ID was treated as
    // an image name and the default tag was appended.
    if wire.image.len() >= 12 && wire.image.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        spec.image.clone_from(&wire.image);
    }
    let log = LogDriver {
        name: host.log_config.kind.clone(),
        options: host.log_config.config.clone(),
    };
    spec.options.log_driver = container_options::log_driver(Some(&log))?;
    spec.options.privileged |= host.privileged;
    if host.shm_size != 0 {
        spec.options.shm_size_bytes = Some(host.shm_size);
    }
    Ok(spec)
}

fn resources(host: &CreateHostConfig) -> Result<Resources, ConvertError> {
    let limits = ResourceAmount {
        nano_cpus: host.nano_cpus,
        memory_bytes: host.memory,
        // Docker treats a PID limit of either 0 or -1 as unlimited. Convert -1 to 0.
        pids: host.pids_limit.max(0),
        ..ResourceAmount::default()
    };
    container::resources(&WireResources {
        limits: Some(limits),
        ..WireResources::default()
    })
}

fn mounts(wire: &ContainerCreate, mut mounts: Vec<Mount>) -> Result<Vec<Mount>, ConvertError> {
    let host = &wire.host_config;
    let at = |kind: &str, target: &str| Mount {
        kind: kind.into(),
        target: target.into(),
        ..Mount::default()
    };
    mounts.extend(host.mounts.iter().cloned());
    for (target, options) in &host.tmpfs {
        if !options.is_empty() {
            let reason = "use --mount type=tmpfs with tmpfs-size and tmpfs-mode";
            return Err(ConvertError::unsupported(
                format!("the tmpfs option {options:?}"),
                reason,
            ));
        }
        mounts.push(at("tmpfs", target));
    }
    for target in wire.volumes.keys() {
        if !mounts.iter().any(|mount| mount.target == *target) {
            mounts.push(at("volume", target));
        }
    }
    Ok(mounts)
}

/// Parses `SOURCE:TARGET[:OPTIONS]`. An absolute source is a path, and any other source is a volume's name.
fn bind(text: &str) -> Result<Mount, ConvertError> {
    let invalid = |reason: &str| ConvertError::field("HostConfig.Binds", format!("{text:?}: {reason}"));
    let (source, rest) = text
        .split_once(':')
        .ok_or_else(|| invalid("expected SOURCE:TARGET"))?;
    let (target, options) = rest.split_once(':').unwrap_or((rest, "rw"));
    let kind = if source.starts_with('/') { "bind" } else { "volume" };
    let mut mount = Mount {
        kind: kind.into(),
        source: source.into(),
        target: target.into(),
        ..Mount::default()
    };
    for option in options.split(',') {
        match option {
            "ro" | "rw" => mount.read_only = option == "ro",
            "nocopy" => {
                mount.volume_options = Some(VolumeOptions {
                    no_copy: true,
                    ..VolumeOptions::default()
                });
            }
            _ if Propagation::ALL.iter().any(|known| known.as_str() == option) => {
                mount.bind_options = Some(BindOptions {
                    propagation: option.into(),
                    ..BindOptions::default()
                });
            }
            _ => {
                return Err(invalid(&format!(
                    "the option {option:?} is not supported; remove it"
                )));
            }
        }
    }
    Ok(mount)
}

fn network(wire: &ContainerCreate) -> Result<NetworkMode, ConvertError> {
    let mode = wire.host_config.network_mode.as_str();
    if mode.starts_with("container:") {
        return Err(ConvertError::unsupported(
            format!("the network mode {mode}"),
            NEEDS_ENGINE,
        ));
    }
    let endpoints = &wire.networking_config.endpoints_config;
    let others = endpoints
        .keys()
        .map(String::as_str)
        .filter(|network| *network != mode);
    let mut overlays = Vec::new();
    for network in [mode].into_iter().chain(others) {
        let field = format!("NetworkingConfig.EndpointsConfig[{network}].");
        let given = endpoints
            .get(network)
            .filter(|given| !given.is_null())
            .cloned()
            .unwrap_or(json!({}));
        reject_unknown(&field, &given, &json!(EndpointConfig::default()))?;
        let EndpointConfig { aliases } = decode_value(given).map_err(rule)?;
        if matches!(network, "host" | "none") && network != mode {
            return Err(rule(format!(
                "the network mode {network} cannot be combined with other networks"
            )));
        }
        if !matches!(network, "" | "default" | "bridge" | "host" | "none") {
            overlays.push((network.to_owned(), aliases));
        } else if !aliases.is_empty() {
            return Err(rule(
                "network-scoped aliases are only supported for user-defined networks",
            ));
        }
    }
    match mode {
        "host" | "none" if !overlays.is_empty() => Err(rule(format!(
            "the network mode {mode} cannot be combined with other networks"
        ))),
        "host" => Ok(NetworkMode::Host),
        "none" => Ok(NetworkMode::None),
        _ => Ok(NetworkMode::Overlays(overlays)),
    }
}

fn ports(host: &CreateHostConfig) -> Result<Vec<PublishedPort>, ConvertError> {
    let mut ports = Vec::new();
    for (port, bindings) in &host.port_bindings {
        let field = format!("HostConfig.PortBindings[{port}]");
        let number = |text: &str| {
            let invalid = |_| ConvertError::field(&field, format!("{text:?} is not a port from 1 to 65535"));
            text.parse::<Port>().map_err(invalid)
        };
        let (target, protocol) = match port.split_once('/').unwrap_or((port, "tcp")) {
            (target, "tcp") => (number(target)?, Protocol::Tcp),
            (target, "udp") => (number(target)?, Protocol::Udp),
            _ => {
                return Err(ConvertError::unsupported(
                    &field,
                    "only TCP and UDP ports can be published",
                ));
            }
        };
        for binding in bindings.iter().flatten() {
            if !matches!(binding.host_ip.as_str(), "" | "0.0.0.0" | "::") {
                let reason = "a port is published on all of the node's addresses; remove the address";
                return Err(ConvertError::unsupported(format!("{field}.HostIp"), reason));
            }
            let published = Some(binding.host_port.as_str()).filter(|text| !matches!(*text, "" | "0"));
            let published = published.map(number).transpose()?;
            ports.push(PublishedPort {
                published,
                target,
                protocol,
                mode: PublishMode::Host,
            });
        }
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(mut body: Value) -> Result<NewContainer, String> {
        body["Image"] = "app".into();
        new_container(&body).map_err(|error| error.to_string())
    }

    #[test]
    fn docker_run_options_are_converted_to_container_spec() {
        let new = convert(json!({
            "env": ["FORMAT={{.Name}}"],
            "Entrypoint": [""],
            "Cmd": ["sh", "-c", "true"],
            "Volumes": {"/cache": {}},
            "HostConfig": {
                "Binds": ["/srv/db:/data:ro", "logs:/logs"],
                "NetworkMode": "front",
                "PortBindings": {"53/udp": [{"HostPort": ""}], "80/tcp": [{"HostPort": "8080"}]},
                "MemorySwappiness": -1,
                "RestartPolicy": {"Name": "no"},
                "Dns": [],
            },
            "NetworkingConfig": {"EndpointsConfig": {"back": {"Aliases": ["db"], "IPAMConfig": null}}},
        }))
        .unwrap();
        assert_eq!(new.spec.env, ["FORMAT={{.Name}}"]);
        assert_eq!((new.spec.command.len(), new.spec.args.len()), (3, 0));
        let mounts: Vec<_> = new
            .spec
            .options
            .mounts
            .iter()
            .map(|it| (&*it.target, it.read_only))
            .collect();
        assert_eq!(mounts, [("/data", true), ("/logs", false), ("/cache", false)]);
        assert_eq!(new.bind_sources, ["/srv/db"]);
        let networks = vec![
            ("front".to_owned(), vec![]),
            ("back".to_owned(), vec!["db".to_owned()]),
        ];
        assert_eq!(new.network, NetworkMode::Overlays(networks));
        let ports: Vec<_> = new
            .ports
            .iter()
            .map(|it| (it.published.map(Port::get), it.protocol))
            .collect();
        assert_eq!(ports, [(None, Protocol::Udp), (Some(8080), Protocol::Tcp)]);
    }

    #[test]
    fn unsupported_option_is_named_in_error_message() {
        let host = |config: Value| json!({"HostConfig": config});
        let static_address = json!({"app": {"IPAMConfig": {"IPv4Address": "10.0.0.9"}}});
        for (body, expected) in [
            (
                json!({"Domainname": "example.org"}),
                "Domainname is not supported",
            ),
            (
                json!({"Healthcheck": {"Test": ["CMD", "true"]}}),
                "Healthcheck is not supported",
            ),
            (json!({"WorkingDir": "relative"}), "invalid value for Dir"),
            (
                json!({"hostconfig": {"pidmode": "host"}}),
                "HostConfig.pidmode is not supported",
            ),
            (
                json!({"NetworkingConfig": {"EndpointsConfig": static_address}}),
                "[app].IPAMConfig is not supported",
            ),
            (
                host(json!({"RestartPolicy": {"Name": "always"}})),
                "RestartPolicy is not supported",
            ),
            (
                host(json!({"NetworkMode": "container:db"})),
                "container:db is not supported",
            ),
            (host(json!({"Binds": ["/a:/b:Z"]})), "\"Z\" is not supported"),
            (
                host(json!({"PortBindings": {"80": [{"HostIp": "127.0.0.1"}]}})),
                "HostIp is not supported",
            ),
            (
                host(json!({"NetworkMode": "none", "PortBindings": {"80": [{}]}})),
                "cannot be published",
            ),
        ] {
            let message = convert(body).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn container_names_follow_docker_rules() {
        assert_eq!(name("/wordpressdb_host.1").unwrap(), "wordpressdb_host.1");
        for text in ["a", "-a", "a b", "a/b"] {
            assert!(name(text).is_err(), "{text}");
        }
    }

    #[test]
    fn container_is_rejected_if_it_sets_swappiness_or_conflicting_network_options() {
        for (host, endpoints) in [
            (
                json!({"NetworkMode": "host", "Sysctls": {"net.ipv4.ip_forward": "0"}}),
                json!({}),
            ),
            (json!({"MemorySwappiness": 0}), json!({})),
            (json!({"NetworkMode": "app"}), json!({"host": {}})),
        ] {
            let body = json!({"Image": "app", "HostConfig": host, "NetworkingConfig": {"EndpointsConfig": endpoints}});
            assert!(new_container(&body).is_err(), "{body}");
        }
    }

    #[test]
    fn default_tag_is_not_appended_to_image_id() {
        assert_eq!(
            new_container(&json!({"Image": "3f2a1b3f2a1b"}))
                .unwrap()
                .spec
                .image,
            "3f2a1b3f2a1b"
        );
    }
}

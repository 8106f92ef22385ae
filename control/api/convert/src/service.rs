//! Converts services between their Docker API and internal representations.

use std::collections::BTreeMap;

use mesh_api::engine::network::HOST_NETWORK;
use mesh_api::engine::service::{
    Endpoint, EndpointSpec as WireEndpoint, NetworkAttachment as WireAttachment, Obstacle as WireObstacle,
    PortConfig, Service as WireService, ServiceSpec as WireSpec, TaskSpec as WireTask,
    UpdateConfig as WireUpdate, VirtualIp,
};
use mesh_api::engine::{Version, is_empty_value};
use mesh_core::status;
use mesh_core::status::Obstacle;
use mesh_core::store::Store;
use mesh_model::id::NetworkId;
use mesh_model::label::Dependency;
use mesh_model::name::{Name, is_alias};
use mesh_model::object::{AllocatedPort, Service};
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use mesh_model::secret::SecretString;
use mesh_model::spec::{
    DEFAULT_STOP_GRACE_PERIOD, EndpointMode, EndpointSpec, NetworkAttachment, RestartPolicy, ServiceSpec,
    Spelling, TaskSpec, UpdateConfig,
};

use super::{
    ConvertError, container, container_options, labels, mode, nanos, network, placement, policy,
    service_status, spelling, time_text,
};

/// Validates and converts a service spec, resolving network names in `store`. Fails if a field is invalid or
/// unsupported, or if a network is not found.
pub fn spec(wire: &WireSpec, store: &Store) -> Result<ServiceSpec, ConvertError> {
    pinned_spec(wire, None, store)
}

/// Does the work of [`spec`] for a service whose tasks run the image `pinned`, which is its image with a digest.
pub fn pinned_spec(
    wire: &WireSpec,
    pinned: Option<&str>,
    store: &Store,
) -> Result<ServiceSpec, ConvertError> {
    let mode = mode::mode(wire.mode.as_ref())?;
    let replacement = |field: &str, config: Option<&WireUpdate>, may_roll_back| match config {
        None => Ok(UpdateConfig::default()),
        Some(_) if mode.is_job() => Err(ConvertError::field(field, "Jobs may not have an update config")),
        Some(config) => policy::update(field, config, may_roll_back),
    };
    let mut spec = ServiceSpec {
        name: name("Name", &wire.name)?,
        labels: labels("Labels", &wire.labels)?,
        mode,
        task: task(wire, store)?,
        endpoint: endpoint(wire.endpoint_spec.as_ref())?,
        update: replacement("UpdateConfig", wire.update_config.as_ref(), true)?,
        rollback: replacement("RollbackConfig", wire.rollback_config.as_ref(), false)?,
        // Leave the registry credentials empty. Clients send them separately from the spec, and the API never returns
        // them.
        registry_login: SecretString::default(),
        spelling: Spelling::default(),
    };
    if let Some(pinned) = pinned {
        pinned.clone_into(&mut spec.task.container.image);
    }
    // As in Swarm, the API names networks by their IDs.
    let by_id = |wanted: &WireAttachment| match store.find_network(&wanted.target) {
        Ok(found) if wanted.target != HOST_NETWORK => WireAttachment {
            target: found.id.to_string(),
            ..wanted.clone()
        },
        _ => wanted.clone(),
    };
    let networks = Some(attachments(wire).iter().map(by_id).collect::<Vec<_>>()).filter(|it| !it.is_empty());
    let mut written = WireSpec {
        mode: Some(mode::show(mode)),
        ..wire.clone()
    };
    written.networks = networks.clone().filter(|_| wire.task_template.networks.is_none());
    written.task_template.networks = networks;
    spelling::fill_like_swarm(&mut written);
    Ok(ServiceSpec {
        spelling: spelling::record(&show_canonical(&spec), &written),
        ..spec
    })
}

/// Returns the networks in a request, from `TaskTemplate.Networks` or else from the deprecated `Networks`.
fn attachments(wire: &WireSpec) -> &[WireAttachment] {
    wire.task_template
        .networks
        .as_deref()
        .or(wire.networks.as_deref())
        .unwrap_or_default()
}

/// Returns a warning for each network driver option in a request, because these options have no effect.
pub fn warnings(wire: &WireSpec) -> impl Iterator<Item = String> {
    attachments(wire)
        .iter()
        .flat_map(|wanted| wanted.driver_opts.keys())
        .map(|key| network::no_effect(key))
}

/// Parses an object name. Returns an error for `field` if the name is invalid.
pub fn name(field: &str, text: &str) -> Result<Name, ConvertError> {
    text.parse().map_err(|error: mesh_model::name::NameError| {
        ConvertError::field(field, format!("{:?}: {error}", error.text))
    })
}

fn task(service: &WireSpec, store: &Store) -> Result<TaskSpec, ConvertError> {
    let wire = &service.task_template;
    reject_unsupported(wire)?;
    let process = wire
        .container_spec
        .as_ref()
        .ok_or_else(|| ConvertError::field("TaskTemplate.ContainerSpec", "the field is required"))?;
    let mut container = container::container(process)?;
    container.options.log_driver = container_options::log_driver(wire.log_driver.as_ref())?;
    let attachments = attachments(service);
    container.options.host_network = attachments.iter().any(|wanted| wanted.target == HOST_NETWORK);
    Ok(TaskSpec {
        container,
        resources: wire
            .resources
            .as_ref()
            .map(container::resources)
            .transpose()?
            .unwrap_or_default(),
        restart: wire
            .restart_policy
            .as_ref()
            .map_or(Ok(RestartPolicy::default()), policy::restart)?,
        placement: wire
            .placement
            .as_ref()
            .map(placement::placement)
            .transpose()?
            .unwrap_or_default(),
        networks: networks(attachments, store)?,
        force_update: wire.force_update,
    })
}

fn reject_unsupported(wire: &WireTask) -> Result<(), ConvertError> {
    let raw = [
        ("PluginSpec", &wire.plugin_spec),
        ("NetworkAttachmentSpec", &wire.network_attachment_spec),
    ];
    for (field, value) in raw {
        if value.as_ref().is_some_and(|value| !is_empty_value(value)) {
            return Err(ConvertError::unsupported(
                format!("TaskTemplate.{field}"),
                "omit the field",
            ));
        }
    }
    if !matches!(wire.runtime.as_str(), "" | "container") {
        return Err(ConvertError::unsupported(
            "TaskTemplate.Runtime",
            "the only supported runtime is \"container\"",
        ));
    }
    Ok(())
}

/// Resolves network attachments in the given order, skipping the host network. Duplicates are merged into one
/// attachment with all their aliases.
fn networks(wire: &[WireAttachment], store: &Store) -> Result<Vec<NetworkAttachment>, ConvertError> {
    let mut joined: Vec<NetworkAttachment> = Vec::new();
    for (at, wanted) in wire.iter().enumerate() {
        let field = format!("TaskTemplate.Networks[{at}]");
        if wanted.target == HOST_NETWORK {
            if wanted.aliases.is_empty() {
                continue;
            }
            return Err(ConvertError::unsupported(
                format!("{field}.Aliases"),
                "service discovery is not available on the host network",
            ));
        }
        let network = store
            .find_network(&wanted.target)
            .map_err(mesh_core::command::Refusal::Lookup)
            .map_err(ConvertError::from)?;
        if network.spec.ingress {
            let reason = format!(
                "Service cannot be explicitly attached to the ingress network \"{}\"",
                network.spec.name
            );
            return Err(ConvertError::field(format!("{field}.Target"), reason));
        }
        for alias in &wanted.aliases {
            if !is_alias(alias) {
                let shown: String = alias.chars().take(64).collect();
                return Err(ConvertError::field(
                    format!("{field}.Aliases"),
                    format!("{shown:?} is not a valid DNS name"),
                ));
            }
        }
        match joined.iter_mut().find(|known| known.network == network.id) {
            Some(known) => known.aliases.extend(wanted.aliases.iter().cloned()),
            None => {
                joined.push(NetworkAttachment {
                    network: network.id,
                    aliases: wanted.aliases.clone(),
                });
            }
        }
    }
    Ok(joined)
}

fn endpoint(wire: Option<&WireEndpoint>) -> Result<EndpointSpec, ConvertError> {
    let Some(wire) = wire else {
        return Ok(EndpointSpec::default());
    };
    let mode = match wire.mode.as_str() {
        "" | "vip" => EndpointMode::Vip,
        "dnsrr" => EndpointMode::Dnsrr,
        other => {
            return Err(ConvertError::field(
                "EndpointSpec.Mode",
                format!("{other:?}: expected vip or dnsrr"),
            ));
        }
    };
    let ports: Vec<PublishedPort> = wire
        .ports
        .iter()
        .enumerate()
        .map(|(at, wire)| port(at, wire))
        .collect::<Result<_, _>>()?;
    let ingress = ports.iter().any(|port| port.mode == PublishMode::Ingress);
    if mode == EndpointMode::Dnsrr && ingress {
        return Err(ConvertError::field(
            "EndpointSpec.Ports",
            "port published with ingress mode can't be used with dnsrr mode",
        ));
    }
    Ok(EndpointSpec { mode, ports })
}

fn port(at: usize, wire: &PortConfig) -> Result<PublishedPort, ConvertError> {
    let field = |name: &str| format!("EndpointSpec.Ports[{at}].{name}");
    let number = |name: &str, value: u32| {
        u16::try_from(value)
            .ok()
            .and_then(Port::new)
            .ok_or_else(|| ConvertError::field(field(name), format!("{value} is not between 1 and 65535")))
    };
    let protocol = match wire.protocol.as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => {
            return Err(ConvertError::unsupported(
                field("Protocol"),
                "sctp cannot be load balanced; use tcp or udp",
            ));
        }
        other => {
            return Err(ConvertError::field(
                field("Protocol"),
                format!("{other:?}: expected tcp or udp"),
            ));
        }
    };
    let mode = match wire.publish_mode.as_str() {
        "" | "ingress" => PublishMode::Ingress,
        "host" => PublishMode::Host,
        other => {
            return Err(ConvertError::field(
                field("PublishMode"),
                format!("{other:?}: expected ingress or host"),
            ));
        }
    };
    let published = match wire.published_port {
        0 => None,
        value => Some(number("PublishedPort", value)?),
    };
    Ok(PublishedPort {
        published,
        target: number("TargetPort", wire.target_port)?,
        protocol,
        mode,
    })
}

/// Converts a service to its API representation.
pub fn show(service: &Service, store: &Store) -> WireService {
    let spec = show_spec(&service.spec);
    WireService {
        id: service.id.to_string(),
        version: Version {
            index: service.meta.version,
        },
        created_at: time_text(service.meta.created_at),
        updated_at: time_text(service.meta.updated_at),
        endpoint: show_endpoint(service, &spec, store),
        spec,
        previous_spec: service.previous_spec.as_deref().map(show_spec),
        update_status: service.update.as_ref().map(service_status::show_update),
        service_status: None,
        job_status: service.job.map(service_status::show_job),
        schedule_status: service
            .schedule
            .as_ref()
            .filter(|_| !service.runs_on_update())
            .map(|it| service_status::show_schedule(it).into()),
        rebalance: service.rebalance.as_ref().map(service_status::show_rebalance),
        obstacle: None,
        image_digest: service
            .spec
            .task
            .container
            .image
            .split_once('@')
            .unwrap_or_default()
            .1
            .to_owned(),
        last_kill_index: 0,
    }
}

/// Returns the reason why `service` cannot reach its desired state, if any, in its API representation.
pub fn show_obstacle(service: &Service, store: &Store) -> Option<WireObstacle> {
    let dependency = |awaited: Dependency, failed| WireObstacle::Dependency {
        message: status::dependency_cause(store, service, &awaited),
        condition: awaited.condition.to_string(),
        service: awaited.service,
        failed,
    };
    Some(match status::obstacle(store, service)? {
        Obstacle::Waiting(awaited) => dependency(awaited, false),
        Obstacle::DependencyFailed(awaited) => dependency(awaited, true),
        Obstacle::TaskFailed(task) => {
            let (error, cause) = service_status::show_failure(task);
            WireObstacle::TaskFailed {
                task_id: task.id.to_string(),
                error,
                cause,
            }
        }
        Obstacle::NoEligibleNode => WireObstacle::NoEligibleNode,
    })
}

fn show_endpoint(service: &Service, written: &WireSpec, store: &Store) -> Endpoint {
    let prefix = |network: NetworkId| {
        store
            .network(network)
            .map_or(32, |network| network.subnet.prefix_len())
    };
    let vip = |(network, address): (&NetworkId, &std::net::IpAddr)| VirtualIp {
        network_id: network.to_string(),
        addr: format!("{address}/{}", prefix(*network)),
    };
    // The dataplane needs no VIP in the ingress network, but clients such as Prometheus skip a service without VIPs.
    // Report the network's gateway instead.
    let is_published = service
        .endpoint
        .ports
        .iter()
        .any(|port| port.mode == PublishMode::Ingress);
    let ingress = store
        .ingress_network()
        .filter(|_| is_published)
        .map(|it| (&it.id, &it.gateway));
    // Only the client's own spec has the names of the ports.
    let named = |port: PortConfig| {
        let wanted = written.endpoint_spec.iter().flat_map(|it| &it.ports).find(|it| {
            (it.target_port, &it.protocol) == (port.target_port, &port.protocol)
                && [0, port.published_port].contains(&it.published_port)
        });
        PortConfig {
            name: wanted.map_or_default(|it| it.name.clone()),
            ..port
        }
    };
    Endpoint {
        spec: written
            .endpoint_spec
            .clone()
            .unwrap_or_else(|| show_endpoint_spec(&service.spec.endpoint)),
        ports: service
            .endpoint
            .ports
            .iter()
            .copied()
            .map(show_port)
            .map(named)
            .collect(),
        virtual_ips: ingress
            .into_iter()
            .chain(&service.endpoint.vips)
            .map(vip)
            .collect(),
    }
}

/// Converts a service spec to its API representation, as its client has written it.
pub fn show_spec(spec: &ServiceSpec) -> WireSpec {
    spelling::apply(&spec.spelling, show_canonical(spec))
}

/// Converts a service spec to the API representation that equal specs share. Its image has the digest.
pub fn show_canonical(spec: &ServiceSpec) -> WireSpec {
    let replacement =
        |config: &UpdateConfig| (*config != UpdateConfig::default()).then(|| policy::show_update(config));
    WireSpec {
        name: spec.name.to_string(),
        labels: spec.labels.to_map(),
        networks: None,
        task_template: show_task(&spec.task),
        mode: Some(mode::show(spec.mode)),
        update_config: replacement(&spec.update),
        rollback_config: replacement(&spec.rollback),
        endpoint_spec: Some(show_endpoint_spec(&spec.endpoint)),
    }
}

/// Fills in the settings that the client has left at their defaults.
pub fn insert_defaults(spec: &mut WireSpec) {
    if let Some(container) = &mut spec.task_template.container_spec {
        container
            .stop_grace_period
            .get_or_insert(nanos(DEFAULT_STOP_GRACE_PERIOD));
        container.dns_config.get_or_insert_default();
    }
    let restart = RestartPolicy::default();
    let policy = spec
        .task_template
        .restart_policy
        .get_or_insert_with(|| policy::show_restart(&restart));
    policy.delay.get_or_insert(nanos(restart.delay));
    spec.task_template.resources.get_or_insert_default();
    spec.task_template.placement.get_or_insert_default();
    // Skip jobs, because the API rejects a job that has an update or rollback config.
    if mode::mode(spec.mode.as_ref()).is_ok_and(|mode| !mode.is_job()) {
        for config in [&mut spec.update_config, &mut spec.rollback_config] {
            let config = config.get_or_insert_with(|| policy::show_update(&UpdateConfig::default()));
            if config.monitor == 0 {
                config.monitor = nanos(UpdateConfig::default().monitor);
            }
        }
    }
}

/// Converts a task spec to its API representation.
pub fn show_task(task: &TaskSpec) -> WireTask {
    let attachment = |joined: &NetworkAttachment| WireAttachment {
        target: joined.network.to_string(),
        aliases: joined.aliases.clone(),
        driver_opts: BTreeMap::new(),
    };
    let mut networks: Vec<_> = task.networks.iter().map(attachment).collect();
    if task.container.options.host_network {
        networks.push(WireAttachment {
            target: HOST_NETWORK.to_owned(),
            ..WireAttachment::default()
        });
    }
    WireTask {
        container_spec: Some(container::show(&task.container)),
        resources: Some(container::show_resources(&task.resources)),
        restart_policy: (task.restart != RestartPolicy::default())
            .then(|| policy::show_restart(&task.restart)),
        placement: Some(placement::show(&task.placement)),
        networks: (!networks.is_empty()).then_some(networks),
        log_driver: container_options::show_log_driver(task.container.options.log_driver.as_ref()),
        force_update: task.force_update,
        runtime: "container".to_owned(),
        ..WireTask::default()
    }
}

fn show_endpoint_spec(spec: &EndpointSpec) -> WireEndpoint {
    let port = |port: &PublishedPort| PortConfig {
        published_port: port.published.map_or(0, |port| u32::from(port.get())),
        ..port_config(port.target, port.protocol, port.mode)
    };
    let mode = match spec.mode {
        EndpointMode::Vip => "vip",
        EndpointMode::Dnsrr => "dnsrr",
    };
    WireEndpoint {
        mode: mode.to_owned(),
        ports: spec.ports.iter().map(port).collect(),
    }
}

/// Converts an allocated port to its API representation.
pub fn show_port(port: AllocatedPort) -> PortConfig {
    PortConfig {
        published_port: u32::from(port.published.get()),
        ..port_config(port.target, port.protocol, port.mode)
    }
}

fn port_config(target: Port, protocol: Protocol, mode: PublishMode) -> PortConfig {
    PortConfig {
        name: String::new(),
        protocol: protocol.to_string(),
        target_port: u32::from(target.get()),
        published_port: 0,
        publish_mode: match mode {
            PublishMode::Ingress => "ingress",
            PublishMode::Host => "host",
        }
        .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;
    use mesh_model::spec::ServiceMode;

    use super::*;

    fn wire(text: &str) -> WireSpec {
        decode(text.as_bytes()).unwrap()
    }

    fn error_message(text: &str) -> String {
        spec(&wire(text), &Store::default()).expect_err(text).to_string()
    }

    const FULL: &str = r#"{"Name":"full","Labels":{"a":"b"},"TaskTemplate":{"ContainerSpec":{"Image":"mesh/whoami:1",
        "Labels":{"c":"d"},"Command":["/bin/x"],"Args":["a","b"],"Hostname":"h","Env":["X=1","Y=2"],"Dir":"/w",
        "User":"1:1","Init":false,"StopSignal":"SIGINT","ReadOnly":true,"StopGracePeriod":7000000000,
        "DNSConfig":{}},"Resources":{"Limits":{"NanoCPUs":500000000,"MemoryBytes":67108864,"Pids":100},
        "Reservations":{"NanoCPUs":250000000,"MemoryBytes":33554432}},"RestartPolicy":{"Condition":"on-failure",
        "Delay":2000000000,"MaxAttempts":3,"Window":60000000000},"Placement":{"Constraints":["node.role==worker"],
        "Preferences":[{"Spread":{"SpreadDescriptor":"node.labels.zone"}}]},"ForceUpdate":0},
        "Mode":{"Global":{}},"UpdateConfig":{"Parallelism":2,"Order":"start-first"},
        "EndpointSpec":{"Mode":"dnsrr","Ports":[{"Protocol":"udp","TargetPort":80,"PublishedPort":8081,
        "PublishMode":"host"}]}}"#;

    /// `service scale` and `service update` send back the spec that they read, so a round trip must not change it.
    #[test]
    fn service_spec_round_trips() {
        let store = Store::default();
        for text in [
            FULL,
            r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"}}}"#,
            r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"},"Networks":[{"Target":"host"}]}}"#,
            r#"{"Name":"job","TaskTemplate":{"ContainerSpec":{"Image":"a"}},"Mode":{"ReplicatedJob":{"MaxConcurrent":2,
            "TotalCompletions":9}}}"#,
        ] {
            let converted = spec(&wire(text), &store).unwrap();
            let text = serde_json::to_string(&show_spec(&converted)).unwrap();
            assert_eq!(spec(&wire(&text), &store).unwrap(), converted);
        }
    }

    #[test]
    fn service_defaults_match_docker() {
        let converted = spec(
            &wire(r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"nginx"}},"EndpointSpec":{"Ports":[{"TargetPort":80}]}}"#),
            &Store::default(),
        )
        .unwrap();
        assert_eq!(converted.mode, ServiceMode::Replicated { replicas: 1 });
        assert_eq!(converted.task.container.image, "nginx:latest");
        assert_eq!(converted.task.restart, RestartPolicy::default());
        assert_eq!(converted.endpoint.mode, EndpointMode::Vip);
        assert_eq!(converted.endpoint.ports[0].published, None);
        assert_eq!(converted.endpoint.ports[0].protocol, Protocol::Tcp);
    }

    #[test]
    fn invalid_service_specs_fail_with_expected_messages() {
        let with = |rest: &str| {
            format!(r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"a"}}}},{rest}}}"#)
        };
        for (text, message) in [
            (
                r#"{"Name":"b@d"}"#.to_owned(),
                r#"invalid value for Name: "b@d": name must be valid as a DNS name component"#,
            ),
            (
                r#"{"Name":"web"}"#.to_owned(),
                "invalid value for TaskTemplate.ContainerSpec: the field is required",
            ),
            (
                with(r#""Mode":{"GlobalJob":{}},"UpdateConfig":{}"#),
                "invalid value for UpdateConfig: Jobs may not have an update config",
            ),
            (
                with(r#""Mode":{"ReplicatedJob":{}},"RollbackConfig":{}"#),
                "invalid value for RollbackConfig: Jobs may not have an update config",
            ),
            (
                with(r#""EndpointSpec":{"Ports":[{"TargetPort":0}]}"#),
                "invalid value for EndpointSpec.Ports[0].TargetPort: 0 is not between 1 and 65535",
            ),
            (
                with(r#""EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":70000}]}"#),
                "invalid value for EndpointSpec.Ports[0].PublishedPort: 70000 is not between 1 and 65535",
            ),
            (
                with(r#""EndpointSpec":{"Ports":[{"TargetPort":80,"Protocol":"sctp"}]}"#),
                "EndpointSpec.Ports[0].Protocol is not supported: sctp cannot be load balanced; use tcp or udp",
            ),
            (
                with(r#""EndpointSpec":{"Mode":"dnsrr","Ports":[{"TargetPort":80}]}"#),
                "invalid value for EndpointSpec.Ports: port published with ingress mode can't be used with dnsrr mode",
            ),
            (
                r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"},"Networks":[{"Target":"nope"}]}}"#
                    .to_owned(),
                "network nope not found",
            ),
        ] {
            assert_eq!(error_message(&text), message, "{text}");
        }
    }
}

//! Converts a service's mode, placement, resources, update and restart policies, and published ports.

use mesh_api::engine::generic::GenericResource;
use mesh_api::engine::service::{
    EndpointSpec, Global, Placement, PlacementPreference, PortConfig, Replicated, ReplicatedJob,
    ResourceAmount, Resources, RestartPolicy, ServiceMode, Spread, UpdateConfig,
};

use crate::error::ComposeError;
use crate::model::{self, Amount, Deploy, Port, Service, Update};
use crate::notation::units;

pub fn mode(deploy: &Deploy) -> Result<ServiceMode, ComposeError> {
    let none = ServiceMode::default();
    let replicas = deploy.replicas;
    if deploy.mode.starts_with("global") && replicas.is_some() {
        return Err(ComposeError::invalid(
            "replicas can only be used with replicated or replicated-job mode",
        ));
    }
    let is_scheduled = deploy.mode.is_empty() && deploy.labels.contains_key(mesh_api::label::SCHEDULE);
    match if is_scheduled {
        "replicated-job"
    } else {
        deploy.mode.as_str()
    } {
        "" | "replicated" => Ok(ServiceMode {
            replicated: Some(Replicated { replicas }),
            ..none
        }),
        "global" => Ok(ServiceMode {
            global: Some(Global {}),
            ..none
        }),
        "global-job" => Ok(ServiceMode {
            global_job: Some(Global {}),
            ..none
        }),
        "replicated-job" => {
            let job = ReplicatedJob {
                max_concurrent: replicas,
                total_completions: replicas,
            };
            Ok(ServiceMode {
                replicated_job: Some(job),
                ..none
            })
        }
        other => Err(ComposeError::invalid(format!(
            "unknown mode {other:?}; use replicated, global, replicated-job or global-job"
        ))),
    }
}

pub fn update(update: &Update) -> UpdateConfig {
    UpdateConfig {
        parallelism: update.parallelism.unwrap_or(1),
        delay: update.delay,
        failure_action: update.failure_action.clone(),
        monitor: update.monitor,
        max_failure_ratio: update.max_failure_ratio,
        order: update.order.clone(),
    }
}

pub fn placement(placement: &model::Placement) -> Placement {
    let preference = |preference: &model::Preference| PlacementPreference {
        spread: Some(Spread {
            spread_descriptor: preference.spread.clone(),
        }),
    };
    Placement {
        constraints: placement.constraints.clone(),
        preferences: placement.preferences.iter().map(preference).collect(),
        max_replicas: placement.max_replicas_per_node,
        ..Placement::default()
    }
}

pub fn resources(resources: &model::Resources) -> Result<Resources, ComposeError> {
    Ok(Resources {
        limits: resources.limits.as_ref().map(amount).transpose()?,
        reservations: resources.reservations.as_ref().map(amount).transpose()?,
        ..Resources::default()
    })
}

fn amount(amount: &Amount) -> Result<ResourceAmount, ComposeError> {
    let discrete = amount
        .generic_resources
        .iter()
        .filter_map(|resource| resource.discrete_resource_spec.as_ref());
    Ok(ResourceAmount {
        nano_cpus: if amount.cpus.is_empty() {
            0
        } else {
            units::cpus(&amount.cpus)?
        },
        memory_bytes: amount.memory,
        pids: amount.pids,
        generic_resources: discrete
            .map(|discrete| GenericResource::discrete(&discrete.kind, discrete.value))
            .collect(),
    })
}

/// Converts `deploy.restart_policy`, or the service's `restart` key if there is no such policy. Fails if `restart` is
/// invalid.
pub fn restart(service: &Service) -> Result<Option<RestartPolicy>, ComposeError> {
    if let Some(policy) = &service.deploy.restart_policy {
        return Ok(Some(RestartPolicy {
            condition: match policy.condition.as_str() {
                "always" | "unless-stopped" => "any",
                "no" => "none",
                other => other,
            }
            .to_owned(),
            delay: policy.delay,
            max_attempts: policy.max_attempts,
            window: policy.window,
        }));
    }
    let (policy_name, attempts) = service.restart.split_once(':').unwrap_or((&service.restart, "0"));
    let policy = |condition: &str, max_attempts| RestartPolicy {
        condition: condition.to_owned(),
        max_attempts,
        ..RestartPolicy::default()
    };
    match policy_name {
        "" => Ok(None),
        "no" | "false" => Ok(Some(policy("none", None))),
        "always" | "unless-stopped" => Ok(Some(policy("any", None))),
        "on-failure" => {
            let attempts = attempts.parse();
            let invalid = |_| {
                ComposeError::invalid("invalid restart policy format: maximum retry count must be an integer")
            };
            Ok(Some(policy("on-failure", Some(attempts.map_err(invalid)?))))
        }
        _ => Err(ComposeError::invalid(format!(
            "unknown restart policy {:?}; use no, always, on-failure or unless-stopped",
            service.restart
        ))),
    }
}

/// Returns the ports to publish only on 127.0.0.1, each as `PORT/PROTOCOL`.
///
/// Fails if a loopback port has no published port number. Also fails if a port is bound to another specific host
/// address, because ignoring that address would expose the port on all interfaces.
pub fn loopback_ports(service: &Service) -> Result<Vec<String>, ComposeError> {
    let restricted = service
        .ports
        .iter()
        .filter(|port| !matches!(port.host_ip.as_str(), "" | "0.0.0.0" | "::"));
    let entry = |port: &Port| match (port.host_ip.as_str(), port.published) {
        ("127.0.0.1", 0) => Err(ComposeError::invalid(format!(
            "container port {} is published only on 127.0.0.1, so it needs a host port, as in 127.0.0.1:8080:80",
            port.target
        ))),
        ("127.0.0.1", number) => Ok(format!(
            "{number}/{}",
            if port.protocol.is_empty() {
                "tcp"
            } else {
                &port.protocol
            }
        )),
        (address, _) => Err(ComposeError::invalid(format!(
            "host address {address} is not supported, because a port is published on every node; use 127.0.0.1, or \
             remove the address and list the clients in a label, such as `mesh.clients: 10.8.0.0/24` for a VPN"
        ))),
    };
    restricted.map(entry).collect()
}

pub fn endpoint(service: &Service) -> EndpointSpec {
    let port = |port: &Port| PortConfig {
        protocol: port.protocol.clone(),
        target_port: port.target,
        published_port: port.published,
        publish_mode: port.mode.clone(),
        ..PortConfig::default()
    };
    let mut ports: Vec<PortConfig> = service.ports.iter().map(port).collect();
    ports.sort_by_key(|port| port.published_port);
    // Remove duplicates, because a Compose file can list a port once for IPv4 and once for IPv6.
    ports.dedup();
    EndpointSpec {
        mode: service.deploy.endpoint_mode.to_lowercase(),
        ports,
    }
}

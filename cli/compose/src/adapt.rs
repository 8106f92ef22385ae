//! Rewrites the keys that are meant for `docker compose` into the keys that describe a Swarm stack.

pub mod behaviour;
mod client_paths;
mod dependencies;
mod mounts;
mod networks;
pub mod private_ports;
mod routes;
mod ship;
pub mod single_host;
mod templates;

pub use self::client_paths::{CLIENT_PATH_KEY, ClientPaths, Deployed, NewVolume};
pub use self::dependencies::start_order;
use crate::model::{Project, Service};
use crate::{ComposeError, LoadContext};

/// The length of a CPU scheduling period if `cpu_period` is not set, in microseconds.
const DEFAULT_CPU_PERIOD: u32 = 100_000;

/// Converts the single-host settings in `project` to their Swarm equivalents, and adds a warning for each setting that
/// has no effect. Fails if settings conflict or cannot work in a cluster.
pub fn adapt(
    project: &mut Project,
    stack: &str,
    context: &LoadContext,
    warnings: &mut Vec<ComposeError>,
) -> Result<ClientPaths, ComposeError> {
    for (name, service) in &mut project.services {
        routes::adapt(service)
            .and_then(|()| check_user_namespace(service))
            .map_err(|error| error.under(&format!("services.{name}")))?;
    }
    dependencies::adapt(project, warnings)?;
    private_ports::apply_binding_address(project, &context.deployed.loopback_networks, warnings);
    networks::adapt(project, warnings)?;
    networks::replace_dots(project, stack, warnings)?;
    mounts::adapt(project, warnings)?;
    for (name, service) in &mut project.services {
        resources(service).map_err(|error| error.under(&format!("services.{name}")))?;
    }
    client_paths::adapt(project, stack, context)
}

/// Fails if the service expects a user namespace. Its root user would be that of the node.
fn check_user_namespace(service: &Service) -> Result<(), ComposeError> {
    if matches!(service.userns_mode.as_str(), "" | "host") {
        return Ok(());
    }
    let message =
        "not supported: tasks have no user namespace; remove the key, and use `user` to run without root";
    Err(ComposeError::new("userns_mode", message))
}

/// Moves `scale` and the Compose version 2 resource keys, such as `mem_limit`, into `deploy`. Fails if `deploy` already
/// has a different value for the same setting.
fn resources(service: &mut Service) -> Result<(), ComposeError> {
    fn set<T: Default + PartialEq>(key: &str, target: &mut T, value: T) -> Result<(), ComposeError> {
        if value != T::default() {
            if *target != T::default() && *target != value {
                return Err(ComposeError::new(
                    key,
                    "conflicts with the value under `deploy`; set only one of them",
                ));
            }
            *target = value;
        }
        Ok(())
    }
    if service.cpus.is_empty() && service.cpu_quota != 0 {
        let period = service.cpu_period.unwrap_or(DEFAULT_CPU_PERIOD);
        service.cpus = format!("{:.6}", f64::from(service.cpu_quota) / f64::from(period));
    }
    set("scale", &mut service.deploy.replicas, service.scale)?;
    let resources = &mut service.deploy.resources;
    if !service.cpus.is_empty() || service.mem_limit != 0 || service.pids_limit > 0 {
        let limits = resources.limits.get_or_insert_default();
        set("cpus", &mut limits.cpus, service.cpus.clone())?;
        set("mem_limit", &mut limits.memory, service.mem_limit)?;
        set("pids_limit", &mut limits.pids, service.pids_limit.max(0))?;
    }
    if service.mem_reservation != 0 {
        set(
            "mem_reservation",
            &mut resources.reservations.get_or_insert_default().memory,
            service.mem_reservation,
        )?;
    }
    Ok(())
}

fn ignored(key: String, reason: &str) -> ComposeError {
    ComposeError::new(key, format!("ignored: {reason}"))
}

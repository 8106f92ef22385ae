//! Converts an assigned task into the `TaskLaunch` that the runtime runs.
//!
//! A new spec field reaches the container by being copied in [`launch()`]. `mesh_runtime` then reads it in
//! `native/bundle.rs` and `docker/create.rs`.

use std::net::{IpAddr, Ipv4Addr};

use mesh_dataplane::desired::DNS_SERVER;
use mesh_model::assignment::AssignmentSet;
use mesh_model::id::TaskId;
use mesh_model::name::NameError;
use mesh_model::object::{Task, TaskEndpoint, TaskState};
use mesh_model::spec::{
    ContainerOptions, ContainerSpec, HealthConfig, HealthTest, MountSource, Placement, Resources,
    RestartPolicy, TaskSpec,
};
use mesh_model::template::{Context, TaskValues, TemplateError};
use mesh_runtime::task::{TaskLaunch, TaskNetwork, signal_number};

use crate::host::generic_resources;
use crate::network::facts::NodeFacts;
use crate::network::host_network;
use crate::tasks::secret_files::{self, ContentError};
use crate::tasks::unassigned;

/// An error that prevents the agent from launching a task from its spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LaunchError {
    /// The stop signal is not a valid signal name or number.
    #[error("invalid stop signal {text:?}: use a name such as SIGTERM, or a number from 1 to 64")]
    Signal {
        /// The configured value, truncated to 32 characters.
        text: String,
    },
    /// The service name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A secret or config cannot be provided to the task.
    #[error(transparent)]
    Content(#[from] ContentError),
    /// A template in the host name, the environment or a mount source cannot be rendered.
    #[error("cannot render a template in the service's host name, environment or mounts: {0}")]
    Template(#[from] TemplateError),
}

/// Builds the launch parameters of a task. Applies defaults, renders templates, and takes secrets and configs from
/// `set`.
///
/// Fails if a template or the stop signal is invalid, or if a secret or config is missing.
pub fn launch(task: &Task, node: &NodeFacts, set: &AssignmentSet) -> Result<TaskLaunch, LaunchError> {
    let spec = &task.spec.container;
    let arch = std::env::consts::ARCH;
    let context = Context::new(TaskValues {
        task,
        node: node.id,
        hostname: &node.hostname,
        arch,
    });
    let env = spec
        .env
        .iter()
        .map(|entry| context.render(entry))
        .collect::<Result<Vec<_>, _>>()?;
    let files = secret_files::files(set, spec, &env, &context)?;
    let on_host = spec.options.host_network;
    let hostname = spec
        .hostname
        .as_ref()
        .map(|text| context.render_hostname(text))
        .transpose()?;
    let address = if on_host {
        Some(node.host_address(set))
    } else {
        own_address(task, set)
    };
    let gateway = node.host_address(set).to_string();
    Ok(TaskLaunch {
        id: task.id,
        name: task.name(),
        image: spec.image.clone(),
        command: spec.command.clone(),
        args: spec.args.clone(),
        env: environment(task, node, env),
        labels: spec.user_labels(),
        hosts: spec
            .hosts
            .iter()
            .map(|host| host.line(&gateway))
            .chain(own_names(task, address))
            .collect(),
        hostname: hostname.or_else(|| on_host.then(|| node.hostname.clone())),
        address,
        dir: spec.dir.clone(),
        user: spec.user.clone(),
        resources: task.spec.resources.clone(),
        stop_signal: stop_signal(spec.stop_signal.as_deref())?,
        stop_grace_period: spec.stop_grace(),
        read_only: spec.read_only,
        health: health(task),
        resolv_conf: if on_host {
            host_network::resolv_conf(&spec.dns)
        } else {
            resolv_conf(task)
        },
        options: options(&spec.options, &context)?,
        networks: networks(task, set),
        host_ports: task.host_ports.clone(),
        standalone: None,
        stamps: task.stamps.clone(),
        volume_creator: Some(task.anonymous_volume_creator()),
        files,
    })
}

/// Builds the launch parameters of a container that belongs to no service. Its environment is passed unchanged:
/// templates are not rendered and the `MESH_*` variables are not added.
pub fn standalone(
    id: TaskId,
    name: &str,
    mut container: ContainerSpec,
    resources: Resources,
    node: &NodeFacts,
) -> Result<TaskLaunch, LaunchError> {
    let env = std::mem::take(&mut container.env);
    let (restart, placement) = (RestartPolicy::default(), Placement::default());
    let spec = TaskSpec {
        container,
        resources,
        restart,
        placement,
        networks: Vec::new(),
        force_update: 0,
    };
    let task = unassigned::task(id, "run", spec, TaskState::New)?;
    Ok(TaskLaunch {
        name: name.to_owned(),
        env,
        ..launch(&task, node, &AssignmentSet::default())?
    })
}

/// Returns the task's health check settings. A job that has none ignores its image's check, which tests a server that the
/// job does not start.
fn health(task: &Task) -> HealthConfig {
    let mut health = task.spec.container.health.clone();
    if task.job_iteration.is_some() && health == HealthConfig::default() {
        health.test = HealthTest::Disabled;
    }
    health
}

/// Returns the address that the task's host name resolves to.
///
/// Programs listen on this address and advertise it to their peers. The ingress network only carries traffic for
/// published ports, so its address is used only if the task has no other.
fn own_address(task: &Task, set: &AssignmentSet) -> Option<IpAddr> {
    let is_ingress = |endpoint: &&TaskEndpoint| {
        set.networks
            .get(&endpoint.network)
            .is_some_and(|view| view.ingress)
    };
    task.visible_endpoints()
        .min_by_key(is_ingress)
        .map(|endpoint| endpoint.address)
}

/// Returns the lines of `/etc/hosts` for [`OWN_NAMES`](mesh_model::label::OWN_NAMES). A name that is not a network alias
/// gets `default_address`.
fn own_names(task: &Task, default_address: Option<IpAddr>) -> impl Iterator<Item = String> {
    task.spec
        .container
        .label_values()
        .own_names
        .into_iter()
        .map(move |name| {
            let has_alias = |endpoint: &&TaskEndpoint| {
                task.spec
                    .networks
                    .iter()
                    .any(|it| it.network == endpoint.network && it.aliases.contains(&name))
            };
            let address = task
                .endpoints
                .iter()
                .find(has_alias)
                .map(|endpoint| endpoint.address);
            format!(
                "{} {name}",
                address.or(default_address).unwrap_or(Ipv4Addr::LOCALHOST.into())
            )
        })
}

/// Returns `options` with the templates in bind mount paths and volume names rendered.
fn options(options: &ContainerOptions, context: &Context<'_>) -> Result<ContainerOptions, TemplateError> {
    let mut filled = options.clone();
    for mount in &mut filled.mounts {
        match &mut mount.source {
            MountSource::Bind { path, .. } => *path = context.render(path)?,
            MountSource::Volume { name: Some(name), .. } => *name = context.render(name)?,
            MountSource::Volume { name: None, .. } | MountSource::Tmpfs { .. } => {}
        }
    }
    Ok(filled)
}

fn networks(task: &Task, set: &AssignmentSet) -> Vec<TaskNetwork> {
    let joined = task.visible_endpoints().filter_map(|endpoint| {
        let network = set.networks.get(&endpoint.network)?.clone();
        Some(TaskNetwork {
            endpoint: endpoint.clone(),
            network,
        })
    });
    joined.collect()
}

fn resolv_conf(task: &Task) -> Vec<String> {
    let dns = &task.spec.container.dns;
    let search = (!dns.search.is_empty()).then(|| format!("search {}", dns.search.join(" ")));
    let options = std::iter::once("ndots:0").chain(dns.options.iter().map(String::as_str));
    let options = format!("options {}", options.collect::<Vec<_>>().join(" "));
    [format!("nameserver {DNS_SERVER}")]
        .into_iter()
        .chain(search)
        .chain([options])
        .collect()
}

/// Appends to `env` the variables for the task's generic resources (such as GPUs), and the `MESH_*` variables that
/// identify the task. They come last, so that a service spec cannot override them to impersonate another task.
fn environment(task: &Task, node: &NodeFacts, mut env: Vec<String>) -> Vec<String> {
    env.extend(generic_resources::environment(&task.generic));
    env.extend([
        format!("MESH_TASK_ID={}", task.id),
        format!("MESH_TASK_NAME={}", task.name()),
        format!("MESH_TASK_SLOT={}", task.slot),
        format!("MESH_SERVICE_NAME={}", task.service_name),
        format!("MESH_SERVICE_ID={}", task.service),
        format!("MESH_NODE_ID={}", node.id),
        format!("MESH_NODE_HOSTNAME={}", node.hostname),
    ]);
    env
}

/// Parses the spec's stop signal. Returns `None` if it is unset, in which case the image's default applies.
fn stop_signal(text: Option<&str>) -> Result<Option<i32>, LaunchError> {
    let Some(text) = text else { return Ok(None) };
    let number = signal_number(text).ok_or_else(|| LaunchError::Signal {
        text: text.chars().take(32).collect(),
    });
    number.map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    #[test]
    fn hostname_of_task_does_not_resolve_to_its_ingress_address() {
        let launch = launch(&samples::task(2, 1), &samples::node(), &samples::set()).unwrap();
        assert_eq!(launch.address, Some(samples::address(1, 2)));
    }

    #[test]
    fn job_ignores_image_check_unless_it_sets_one() {
        let mut task = samples::task(1, 1);
        assert_eq!(health(&task).test, HealthTest::Inherit);
        task.job_iteration = Some(0);
        assert_eq!(health(&task).test, HealthTest::Disabled);
        std::sync::Arc::make_mut(&mut task.spec).container.health.retries = Some(5);
        assert_eq!(health(&task).test, HealthTest::Inherit);
    }

    #[test]
    fn task_spec_cannot_override_mesh_environment_variables() {
        let mut task = samples::task(1, 1);
        std::sync::Arc::make_mut(&mut task.spec).container.env =
            vec!["A=1".into(), "MESH_TASK_SLOT=99".into()];
        let given = mesh_model::spec::GenericAmount::Named(["UUID1".into(), "UUID2".into()].into());
        task.generic.insert("gpu".into(), given);
        let launch = launch(&task, &samples::node(), &AssignmentSet::default()).unwrap();
        assert_eq!(
            (&*launch.env[0], &*launch.env[2]),
            ("A=1", "DOCKER_RESOURCE_GPU=UUID1,UUID2")
        );
        assert_eq!(
            launch
                .env
                .iter()
                .rfind(|line| line.starts_with("MESH_TASK_SLOT"))
                .unwrap(),
            "MESH_TASK_SLOT=1"
        );
        assert!(
            launch
                .env
                .contains(&format!("MESH_NODE_HOSTNAME={}", samples::node().hostname))
        );
        assert_eq!(
            launch.resolv_conf,
            ["nameserver 169.254.53.53", "options ndots:0"]
        );
        assert_eq!(
            (launch.stop_signal, launch.stop_grace_period),
            (None, mesh_model::spec::DEFAULT_STOP_GRACE_PERIOD)
        );
    }

    #[test]
    fn hostname_template_is_rendered() {
        let mut task = samples::task(1, 1);
        std::sync::Arc::make_mut(&mut task.spec).container.hostname =
            Some("{{.Service.Name}}-{{.Task.Slot}}".into());
        let launch = launch(&task, &samples::node(), &AssignmentSet::default()).unwrap();
        assert_eq!(launch.hostname, Some(format!("{}-1", task.service_name)));
    }

    #[test]
    fn service_labels_are_usable_in_templates_but_not_set_on_container() {
        let mut task = samples::task(1, 1);
        let spec = &mut std::sync::Arc::make_mut(&mut task.spec).container;
        spec.labels = [(
            format!("{}a", mesh_model::label::SERVICE_LABEL_PREFIX),
            "1".to_owned(),
        )]
        .into();
        spec.env = vec![r#"A={{index .Service.Labels "a"}}"#.into()];
        let launched = launch(&task, &samples::node(), &AssignmentSet::default()).unwrap();
        assert_eq!((&*launched.env[0], launched.labels.len()), ("A=1", 0));

        std::sync::Arc::make_mut(&mut task.spec).container.env = vec!["B={{.Service.Labels.b}}".into()];
        let error = launch(&task, &samples::node(), &AssignmentSet::default()).unwrap_err();
        assert!(
            error.to_string().ends_with("no field \"b\"; available fields: a"),
            "{error}"
        );
    }

    #[test]
    fn launch_parameters_include_network_names_and_addresses() {
        let launch = launch(&samples::task(2, 1), &samples::node(), &samples::set()).unwrap();
        let joined = launch
            .networks
            .iter()
            .map(|joined| (&*joined.network.name, joined.endpoint.address));
        assert_eq!(
            joined.collect::<Vec<_>>(),
            [
                ("ingress", samples::address(0, 2)),
                ("Front", samples::address(1, 2))
            ]
        );
    }

    #[test]
    fn invalid_stop_signal_is_rejected() {
        assert_eq!(stop_signal(Some("SIGINT")), Ok(Some(2)));
        let error = stop_signal(Some("SIGNOPE")).unwrap_err();
        assert!(
            error.to_string().starts_with("invalid stop signal \"SIGNOPE\""),
            "{error}"
        );
    }

    #[test]
    fn host_gateway_keyword_is_replaced_with_node_address_in_hosts_file() {
        let mut task = samples::task(1, 1);
        let address = mesh_model::spec::HostAddress::Gateway;
        let entry = mesh_model::spec::HostEntry {
            address,
            names: vec!["node".into()],
        };
        std::sync::Arc::make_mut(&mut task.spec).container.hosts = vec![entry];
        let launch = launch(&task, &samples::node(), &samples::set()).unwrap();
        assert_eq!(launch.hosts, [format!("{} node", samples::node().data_path_addr)]);
    }
}

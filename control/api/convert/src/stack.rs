//! Completes the services and networks of a stack's request with what the cluster already has.

pub mod images;
pub mod networks;

use mesh_api::engine::container_spec::{BindOptions, Mount};
use mesh_api::engine::service::ServiceSpec;
use mesh_api::mesh::{ServiceFacts, StackDialect, StackRequest};
use mesh_core::command::stack::defaults::{Facts, Written};
use mesh_core::store::Store;
use mesh_model::label::{REUSE_ANONYMOUS_VOLUMES, STACK_DIALECT};

use crate::service::show_spec;

/// Gives the services of `request` the labels of their dialect, and the settings that they must keep from their deployed
/// specs. Returns a notice for each setting of the files that gives way.
pub fn adapt_services(request: &mut StackRequest, stack: &str, store: &Store) -> Vec<String> {
    let mut notices = Vec::new();
    for wanted in &mut request.services {
        let current = deployed(store, stack, &wanted.name);
        // A service without the label has Swarm's meaning, because it may come from Docker's CLI.
        if request.dialect == Some(StackDialect::Compose) {
            wanted
                .labels
                .insert(STACK_DIALECT.to_owned(), "compose".to_owned());
        } else if request.dialect == Some(StackDialect::Swarm) {
            wanted.labels.remove(STACK_DIALECT);
        }
        let reuses_volumes = request
            .dialect
            .is_some_and(|it| it == StackDialect::Compose || !request.declares_version_3);
        // A change of the dialect or version must not leave the data in anonymous volumes behind.
        let inherited = current
            .as_ref()
            .and_then(|it| it.labels.get(REUSE_ANONYMOUS_VOLUMES).cloned());
        if let Some(value) = reuses_volumes.then(|| "on".to_owned()).or(inherited) {
            wanted
                .labels
                .entry(REUSE_ANONYMOUS_VOLUMES.to_owned())
                .or_insert(value);
        }
        if let Some(current) = &current {
            notices.extend(limit_host_path_creation(wanted, current));
        }
    }
    notices
}

/// Returns the spec of the service `name` as its client has written it, if the service belongs to `stack`.
fn deployed(store: &Store, stack: &str, name: &str) -> Option<ServiceSpec> {
    let service = store
        .service_by_name(name)
        .filter(|it| it.spec.stack() == Some(stack))?;
    Some(show_spec(&service.spec))
}

/// Clears `CreateMountpoint` where the `current` spec has the bind mount without it. Setting the option would restart the
/// service, and could start it on an empty directory.
fn limit_host_path_creation(wanted: &mut ServiceSpec, current: &ServiceSpec) -> Vec<String> {
    let creates = |mount: &Mount| mount.bind_options.as_ref().is_some_and(|it| it.create_mountpoint);
    let known = || {
        current
            .task_template
            .container_spec
            .iter()
            .flat_map(|it| &it.mounts)
    };
    let mounts = wanted
        .task_template
        .container_spec
        .iter_mut()
        .flat_map(|it| &mut it.mounts);
    let mut notices = Vec::new();
    for mount in mounts.filter(|mount| creates(mount)) {
        if !known().any(|it| it.source == mount.source && !creates(it)) {
            continue;
        }
        notices.push(format!(
            "{}: {} must exist on the nodes, because the service was deployed without creating it",
            wanted.name, mount.source
        ));
        let options = mount.bind_options.take().map(|it| BindOptions {
            create_mountpoint: false,
            ..it
        });
        mount.bind_options = options.filter(|options| *options != BindOptions::default());
    }
    notices
}

/// Returns the facts from which the update settings of `wanted` are chosen.
pub fn facts(wanted: &ServiceSpec, given: Option<&ServiceFacts>) -> Facts {
    let update = wanted.update_config.as_ref();
    Facts {
        written: Written {
            order: update.is_some_and(|it| !it.order.is_empty()),
            failure_action: update.is_some_and(|it| !it.failure_action.is_empty()),
            rollback_order: wanted
                .rollback_config
                .as_ref()
                .is_some_and(|it| !it.order.is_empty()),
        },
        build_context: given.and_then(|it| it.build_context.clone()),
        exposed_ports: given.map_or_default(|it| it.exposed_ports.clone()),
        image_volumes: None,
    }
}

//! Describes the plan of a deployment or rollback.

use std::cell::OnceCell;

use mesh_api::engine::service::ServiceSpec;
use mesh_api::mesh::{PlannedService, ServiceEffect, StackPlan};
use mesh_convert::service;
use mesh_core::command::stack::{Effect, Plan};
use mesh_core::status;
use mesh_core::store::Store;
use mesh_model::spec::{ServiceMode, ServiceSpec as Spec};

use crate::docker::objects::services::change_warnings;

/// The use of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The plan is only shown, with all its warnings. The images that the client has built are not uploaded yet.
    Plan,
    /// The plan is committed, and shown with its new warnings.
    Deploy,
}

pub(super) fn show_plan(before: &Store, plan: &Plan, purpose: Purpose) -> StackPlan {
    let mut shown = StackPlan {
        removed: plan
            .removed
            .iter()
            .map(|(kind, name)| format!("{kind} {name}"))
            .collect(),
        warnings: plan.warnings.clone(),
        revision: plan.revision,
        restores: plan.restores,
        is_unchanged: !plan.has_changes,
        ..StackPlan::default()
    };
    let ambiguous_names = OnceCell::new();
    let earlier_names = OnceCell::new();
    for (name, effect) in &plan.services {
        let Some(new) = plan.store.service_by_name(name.as_str()) else {
            continue;
        };
        if *effect != Effect::Unchanged {
            let mut warnings = change_warnings(before, &plan.store, new.id, &ambiguous_names);
            let known = match purpose {
                Purpose::Plan => Vec::new(),
                Purpose::Deploy => change_warnings(before, before, new.id, &earlier_names),
            };
            warnings.retain(|it| !shown.warnings.contains(it) && !known.contains(it));
            shown.warnings.extend(warnings);
        }
        shown.services.push(PlannedService {
            spec: show_by_names(&plan.store, &new.spec),
            current: before.service(new.id).map(|old| show_by_names(before, &old.spec)),
            effect: match effect {
                Effect::Created => ServiceEffect::Created,
                Effect::Unchanged => ServiceEffect::Unchanged,
                Effect::KeepsTasks => ServiceEffect::KeepsTasks,
                Effect::ReplacesTasks
                    if status::stops_first(new)
                        && new.spec.mode == (ServiceMode::Replicated { replicas: 1 }) =>
                {
                    ServiceEffect::Interrupts
                }
                Effect::ReplacesTasks => ServiceEffect::ReplacesTasks,
                Effect::RunsJob => ServiceEffect::RunsJob,
                Effect::RetriesJob => ServiceEffect::RetriesJob,
                Effect::RestartsTasks => ServiceEffect::RestartsTasks,
                Effect::ContinuesUpdate => ServiceEffect::ContinuesUpdate,
            },
        });
    }
    shown
}

/// Refers to networks, secrets and configs by name, because the IDs in a plan are not those of the deployment.
pub(super) fn show_by_names(store: &Store, spec: &Spec) -> ServiceSpec {
    let mut shown = service::show_canonical(spec);
    for attachment in shown.task_template.networks.iter_mut().flatten() {
        if let Some(network) = attachment.target.parse().ok().and_then(|id| store.network(id)) {
            attachment.target = network.spec.name.to_string();
        }
    }
    if let Some(container) = &mut shown.task_template.container_spec {
        container
            .secrets
            .iter_mut()
            .flatten()
            .for_each(|reference| reference.secret_id.clear());
        container
            .configs
            .iter_mut()
            .flatten()
            .for_each(|reference| reference.config_id.clear());
    }
    shown
}

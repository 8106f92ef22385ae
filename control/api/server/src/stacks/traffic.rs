//! Checks a plan against the traffic on the service map. [`mesh_problems::blocked_traffic`] makes the decisions.

use mesh_api::engine::service::ServiceSpec;
use mesh_api::human::human_duration;
use mesh_api::map::MapEdge;
use mesh_api::mesh::StackPlan;
use mesh_core::command::stack::Plan;
use mesh_core::features::policy;
use mesh_core::store::Store;
use mesh_model::object::ObjectKind;
use mesh_problems::blocked_traffic::{Impact, Specs, disconnection, disconnects, restrictions};
use mesh_shares::Owner;

use super::show::show_by_names;
use crate::cluster::ClusterApi;
use crate::observe::traffic::totals;

/// Adds to `shown` the observed connections that `plan` would block, and notes on the traffic that cannot be checked.
/// Queries the nodes only if the plan narrows a policy or removes a service, network, port or route.
pub(super) async fn check(
    api: &ClusterApi,
    owner: &Owner,
    before: &Store,
    plan: &Plan,
    shown: &mut StackPlan,
) {
    let after = &plan.store;
    let changed = plan.services.iter().filter_map(|(name, _)| {
        Some((
            before.service_by_name(name.as_str())?,
            after.service_by_name(name.as_str())?,
        ))
    });
    let narrowed: Vec<_> = changed
        .flat_map(|(old, new)| restrictions(old, new, policy::default_mode(before)))
        .collect();
    let has_pruned = plan.removed.iter().any(|(kind, _)| *kind == ObjectKind::Service);
    let has_removal = has_pruned
        || shown
            .services
            .iter()
            .any(|it| it.current.as_ref().is_some_and(|old| disconnects(old, &it.spec)));
    if narrowed.is_empty() && !has_removal {
        return;
    }
    let map = totals(api, owner, before).await;
    let period = human_duration(u32::try_from(map.observed_seconds).unwrap_or(u32::MAX).into());
    let mut notes = vec![format!(
        "Checking the change against traffic observed for {}",
        period.to_lowercase()
    )];
    notes.extend(
        map.warnings
            .iter()
            .map(|it| format!("warning: the traffic check is incomplete: {it}")),
    );
    let [old, new] = [before, after].map(|store| if has_removal { specs(store) } else { Specs::new() });
    let has_caller =
        |edge: &&MapEdge| !edge.caller.is_service() || after.service_by_name(&edge.caller.name).is_some();
    for edge in map.edges.iter().filter(has_caller) {
        let caller = &edge.caller.name;
        let target = &edge.target.name;
        // New tasks of a caller may no longer need a pruned service.
        let is_replaced = shown
            .services
            .iter()
            .any(|it| it.spec.name == *caller && it.effect.replaces_tasks());
        if is_replaced && old.contains_key(target) && !new.contains_key(target) {
            notes.push(format!(
                "warning: the old tasks of {caller} have called {target}, which is removed"
            ));
            continue;
        }
        match disconnection(&old, &new, edge).or_else(|| narrowed.iter().find_map(|it| it.impact(edge))) {
            Some(Impact::Blocked(traffic)) => shown.blocked.push(format!("this change blocks {traffic}")),
            Some(Impact::Rerouted(traffic)) => notes.push(format!("a route replaces the published port of {traffic}")),
            Some(Impact::Unknown(traffic)) => notes.push(format!(
                "warning: this change may block {traffic}; the label mesh.policy=audit shows it, but suspends all \
                 rules of the service until you set the label to enforce"
            )),
            None => {}
        }
    }
    if has_pruned {
        notes.extend(ServiceSpec::missing_auth_warnings(
            &new.values().collect::<Vec<_>>(),
        ));
    }
    shown.traffic_notes = notes;
}

fn specs(store: &Store) -> Specs {
    let services = store.services();
    services
        .map(|it| (it.spec.name.to_string(), show_by_names(store, &it.spec)))
        .collect()
}

//! Checks a planned deployment against the traffic on the service map. [`mesh_map::impact`] makes the decisions.

use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::Service;
use mesh_api::human::human_duration;
use mesh_api::label::POLICY_LABELS;
use mesh_api::map::ServiceMap;
use mesh_api::mesh::StackPlan;
use mesh_api::policy::PolicyReport;
use mesh_map::impact::{Impact, Specs, disconnection, disconnects, restrictions};

use crate::client::Client;
use crate::commands::service::rm::warn_about_missing_auth;
use crate::error::CliError;
use crate::output::Output;

/// Returns a message for each observed connection that `plan` would block, and prints warnings about the
/// traffic that cannot be checked. Ignores callers that are `pruned` or gone. Fails if a request fails.
pub async fn find_blocked(
    plan: &StackPlan,
    pruned: &[Service],
    client: &Client,
    output: &mut Output,
) -> Result<Vec<String>, CliError> {
    let mut changed: Vec<_> = plan
        .services
        .iter()
        .filter_map(|it| Some((it.current.as_ref()?, &it.spec)))
        .collect();
    let has_removal = !pruned.is_empty() || changed.iter().any(|(old, new)| disconnects(old, new));
    changed.retain(|(old, new)| {
        POLICY_LABELS
            .into_iter()
            .any(|key| old.labels.get(key) != new.labels.get(key))
    });
    let mut narrowed = Vec::new();
    if !changed.is_empty() {
        let policy: PolicyReport = client.http().get("/mesh/v1/policy").await?;
        for (old, new) in changed {
            narrowed.extend(restrictions(
                &new.name,
                &old.labels,
                &new.labels,
                policy.default == "deny",
            ));
        }
    }
    if narrowed.is_empty() && !has_removal {
        return Ok(Vec::new());
    }
    let services = client.services(&Filters::default()).await?;
    let stays = |name: &String| pruned.iter().all(|gone| gone.spec.name != *name);
    let mut map: ServiceMap = client.http().get("/mesh/v1/map?since=all").await?;
    map.edges.retain(|edge| {
        let name = &edge.caller.name;
        !edge.caller.is_service() || (stays(name) && services.iter().any(|it| it.spec.name == *name))
    });
    // New tasks of a caller may no longer need a pruned service.
    map.edges.retain(|edge| {
        let (caller, target) = (&edge.caller.name, &edge.target.name);
        let is_replaced = plan
            .services
            .iter()
            .any(|it| it.spec.name == *caller && it.effect.replaces_tasks());
        let is_doubtful = is_replaced && edge.target.is_service() && !stays(target);
        if is_doubtful {
            output.note(&format!(
                "warning: the old tasks of {caller} have called {target}, which is removed"
            ));
        }
        !is_doubtful
    });
    let period = human_duration(u32::try_from(map.observed_seconds).unwrap_or(u32::MAX).into());
    output.note(&format!(
        "Checking the change against traffic observed for {}",
        period.to_lowercase()
    ));
    for warning in &map.warnings {
        output.note(&format!("warning: the traffic check is incomplete: {warning}"));
    }
    let mut blocked = Vec::new();
    let before = if has_removal {
        specs(services, client).await?
    } else {
        Specs::new()
    };
    let mut after = before.clone();
    after.retain(|name, _| stays(name));
    after.extend(
        plan.services
            .iter()
            .map(|it| (it.spec.name.clone(), it.spec.clone())),
    );
    if !pruned.is_empty() {
        warn_about_missing_auth(&after.values().collect::<Vec<_>>(), output);
    }
    let impact = |edge| {
        disconnection(&before, &after, edge).or_else(|| narrowed.iter().find_map(|it| it.impact(edge)))
    };
    for impact in map.edges.iter().filter_map(impact) {
        match impact {
            Impact::Blocked(traffic) => blocked.push(format!("this change blocks {traffic}")),
            Impact::Unknown(traffic) => output.note(&format!(
                "warning: this change may block {traffic}; the label mesh.policy=audit shows it, but suspends all \
                 rules of the service until you set the label to enforce"
            )),
        }
    }
    Ok(blocked)
}

/// Prints the result of the traffic check. Unless `is_confirmed`, fails if traffic is blocked or the check failed.
pub fn confirm(
    blocked: Result<Vec<String>, CliError>,
    is_confirmed: bool,
    remedy: &str,
    output: &mut Output,
) -> Result<(), CliError> {
    let messages =
        blocked.unwrap_or_else(|error| vec![format!("cannot check the change against the traffic: {error}")]);
    for message in &messages {
        output.note(message);
    }
    if messages.is_empty() || is_confirmed {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "nothing was deployed; {remedy}, or deploy anyway with --confirm-blocking"
    )))
}

/// Returns the specs of `services`, with network names in place of IDs as in a plan.
async fn specs(services: Vec<Service>, client: &Client) -> Result<Specs, CliError> {
    let networks = client.networks(&Filters::default()).await?;
    let mut specs: Specs = services
        .into_iter()
        .map(|it| (it.spec.name.clone(), it.spec))
        .collect();
    for attachment in specs
        .values_mut()
        .flat_map(|spec| spec.task_template.networks.iter_mut().flatten())
    {
        if let Some(network) = networks.iter().find(|network| network.id == attachment.target) {
            attachment.target.clone_from(&network.name);
        }
    }
    Ok(specs)
}

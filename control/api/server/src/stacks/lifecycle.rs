//! Handlers that remove, stop and start a stack.

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_api::mesh::{StackRemoval, StackSwitch};
use mesh_core::command::Refusal;
use mesh_core::command::stack::{self, Deployment, History, Options, own_volumes};
use mesh_core::features::data::anonymous_volume_warning;
use mesh_core::store::{Object, Store, Transaction, Write};
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;

use crate::cluster::change::commit;
use crate::cluster::{ClusterApi, audit};
use crate::docker::volumes::cluster::inventory;
use crate::error::ApiError;
use crate::http::extract::{Params, Path};

/// Handles `DELETE /mesh/v1/stacks/{name}`.
///
/// Removes the stack's services, secrets, configs and networks in one transaction, and returns a `StackRemoval`. A
/// rollback can bring the stack back for seven days.
///
/// - `dropHistory`: also deletes the revisions and the variables.
/// - `dryRun`: only returns the `StackRemoval`, and changes nothing.
pub async fn remove(
    State(api): State<ClusterApi>,
    Path(stack): Path,
    params: Params,
) -> Result<JsonResponse<StackRemoval>, ApiError> {
    let options = Options {
        user: audit::current_user(),
        stack,
        ..Options::default()
    };
    let history = if params.flag("dropHistory") {
        History::Drop
    } else {
        History::Keep
    };
    let build = |store: &Store| {
        let mut entropy = SystemEntropy;
        let plan = Deployment::new(store, &options, now(), &mut entropy).remove(history)?;
        let shown = StackRemoval {
            removed: plan
                .removed
                .iter()
                .map(|(kind, name)| format!("{kind} {name}"))
                .collect(),
            failures: plan.warnings,
            service_ids: store
                .services()
                .filter(|it| plan.store.service(it.id).is_none())
                .map(|it| it.id.to_string())
                .collect(),
            keeps_history: plan.store.current_revision(&options.stack).is_some(),
            is_unchanged: plan.transaction.writes.is_empty(),
            ..StackRemoval::default()
        };
        Ok::<_, ApiError>((shown, plan.transaction))
    };
    let replicated = api.cluster.manager()?;
    if params.flag("dryRun") {
        let store = replicated.read().await?;
        let (mut shown, _) = build(&store)?;
        let labelled = inventory(&api, &store).await.labelled(&options.stack);
        let own = own_volumes(&store, &options.stack, &labelled);
        shown.spared_volumes = labelled.difference(&own).cloned().collect();
        shown.volumes = own.into_iter().collect();
        return Ok(JsonResponse(shown));
    }
    Ok(JsonResponse(
        commit(replicated.as_ref(), |store, _| build(store)).await?,
    ))
}

/// Handles `POST /mesh/v1/stacks/{name}/stop`.
///
/// Stops the stack's services and suspends its scheduled jobs. Returns a `StackSwitch`.
pub async fn stop(
    State(api): State<ClusterApi>,
    Path(stack): Path,
) -> Result<JsonResponse<StackSwitch>, ApiError> {
    change(&api, &stack, stack::stop).await
}

/// Handles `POST /mesh/v1/stacks/{name}/start`.
///
/// Starts a stopped stack again. Returns a `StackSwitch`.
pub async fn start(
    State(api): State<ClusterApi>,
    Path(stack): Path,
) -> Result<JsonResponse<StackSwitch>, ApiError> {
    change(&api, &stack, stack::start).await
}

async fn change(
    api: &ClusterApi,
    stack: &str,
    command: fn(&Store, &str, Timestamp) -> Result<Transaction, Refusal>,
) -> Result<JsonResponse<StackSwitch>, ApiError> {
    let replicated = api.cluster.manager()?;
    let changed = commit(replicated.as_ref(), |store, _| {
        let transaction = command(store, stack, now())?;
        let mut shown = StackSwitch::default();
        for write in &transaction.writes {
            if let Write::Put {
                object: Object::Service(new),
                ..
            } = write
                && let Some(old) = store.service(new.id)
            {
                shown.services.push(new.spec.name.to_string());
                shown
                    .warnings
                    .extend(anonymous_volume_warning(store, old, &new.spec));
            }
        }
        Ok((shown, transaction))
    });
    Ok(JsonResponse(changed.await?))
}

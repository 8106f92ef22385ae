//! The command that starts a rebalance. The code that moves the tasks runs on the leader and is in
//! `orchestrate/rebalance.rs`.

use std::collections::BTreeSet;

use mesh_model::id::ServiceId;
use mesh_model::object::{Rebalance, Service};
use mesh_model::spec::ServiceMode;
use mesh_model::time::Timestamp;

use super::find;
use crate::command::refusal::Refusal;
use crate::store::{Store, Transaction, Write};

/// Builds the transaction that starts rebalancing a service, or changes the parallelism of a rebalance in progress.
///
/// The leader moves up to `parallelism` tasks at a time from the nodes with the most tasks to those with the fewest,
/// until the spread no longer improves. [`Service::rebalance`] shows the progress and becomes `None` at the end.
///
/// Fails if the service is not replicated, its tasks are pinned by local volumes, or `parallelism` is 0.
pub fn rebalance_service(
    store: &Store,
    id: ServiceId,
    parallelism: u32,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let service = find::service(store, id)?;
    if !matches!(service.spec.mode, ServiceMode::Replicated { .. }) {
        return Err(Refusal::invalid(
            "mode",
            "rebalance can only be used with replicated mode",
        ));
    }
    if service.spec.is_pinned_by_volumes(&service.spec.task) {
        return Err(Refusal::PinnedByVolumes {
            service: service.spec.name.to_string(),
        });
    }
    if service.spec.labels.parsed().at_most_once {
        let reason =
            "a rebalance would start each new task before the old one stops; use `service update --force`";
        return Err(Refusal::invalid(
            format!("label {}", mesh_model::label::AT_MOST_ONCE),
            reason,
        ));
    }
    if parallelism == 0 {
        return Err(Refusal::invalid("parallelism", "must be at least 1"));
    }
    let fresh = Rebalance {
        parallelism,
        started_at: now,
        moving: BTreeSet::new(),
        moved: 0,
    };
    let rebalance = match &service.rebalance {
        Some(mark) => Rebalance {
            parallelism,
            ..mark.clone()
        },
        None => fresh,
    };
    let service = Service {
        rebalance: Some(rebalance),
        ..Service::clone(service)
    };
    Ok(Transaction {
        at: now,
        writes: vec![Write::update(service.into())],
    })
}

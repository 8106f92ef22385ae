//! Helper methods and functions on the cluster state that only tests need.

use mesh_model::assignment::AssignmentSet;
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::ObjectKind;
use mesh_model::spec::ServiceMode;
use mesh_model::time::Timestamp;

use crate::command::refusal::Refusal;
use crate::command::update_service;
use crate::leader::Leader;
use crate::leader::dispatch::{NodeDirectory, full};
use crate::store::{History, LookupError, Store, Transaction};

/// Builds the transaction that sets a service's number of replicas, or a job's total completions. Fails for global
/// services and if `version` is stale. Also fails if the service does not exist or `update_service` rejects the new
/// spec.
pub fn scale_service(
    store: &Store,
    id: ServiceId,
    version: u64,
    replicas: u32,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let missing = || LookupError::NotFound {
        kind: ObjectKind::Service,
        text: id.to_string(),
    };
    let mut spec = store.service(id).ok_or_else(missing)?.spec.clone();
    match &mut spec.mode {
        ServiceMode::Replicated { replicas: current } => *current = replicas,
        ServiceMode::ReplicatedJob {
            total_completions, ..
        } => *total_completions = replicas,
        ServiceMode::Global | ServiceMode::GlobalJob => {
            let reason = "scale can only be used with replicated or replicated-job mode";
            return Err(Refusal::invalid("mode", reason));
        }
    }
    update_service(store, id, version, spec, now)
}

impl Leader {
    /// Computes all assignments for `node`: the tasks and related state that the managers should send to the node's
    /// agent.
    pub fn assignments(&self, node: NodeId) -> AssignmentSet {
        full(self.store(), node, &NodeDirectory::of(self.store()))
    }
}

impl Store {
    /// Returns the number of tasks, including those that have ended.
    pub fn task_count(&self) -> usize {
        self.tasks().count()
    }
}

impl History {
    /// Returns the cluster store as of the newest entry in this history.
    pub fn newest(&self) -> Option<Store> {
        self.at(u64::MAX)
    }
}

//! Orchestrators: how many tasks each service should have, where a task's life is to go, and what takes
//! the place of one that ended. They decide from the store alone, so a new leader carries on, and an
//! orchestrator that runs twice on one state decides nothing the second time.
//!
//! Each layer knows those before it: facts of slots and tasks ([`slot`], [`task_facts`]); the versions of a service
//! ([`outdated`], [`update_status`], [`spec_change`], [`successor_version`]); whether another task may follow
//! ([`restart_policy`]); how tasks are made, replaced and removed ([`slot_operations`]); what
//! follows one that ended ([`restart`]); one slot at a time ([`slot_reconciler`]); and on top whole services ([`replicated`], [`global`], [`job`]), their updates ([`update`]) and
//! their spread ([`rebalance`]).

mod canary;
mod global;
mod job;
mod outdated;
mod rebalance;
mod replicated;
mod restart;
mod restart_policy;
mod slot;
mod slot_operations;
mod slot_reconciler;
pub(crate) mod spec_change;
mod successor_version;
mod task_facts;
#[cfg(test)]
mod tests;
mod update;
mod update_status;
mod work_queue;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::draft::Draft;
use crate::id::ServiceId;
use crate::object::{Node, NodeDescription, Service, Task};
use crate::spec::ServiceMode;
use crate::store::{Change, Delta, Store};
use crate::time::Timestamp;
use slot::Slot;
use update::{Updater, failures};
use work_queue::WorkQueue;

/// What the orchestrators have to look at.
#[derive(Debug, Default)]
pub(crate) struct Orchestrator {
    queue: WorkQueue,
    /// Every global service and job: a change of a node concerns them all.
    globals: BTreeSet<ServiceId>,
    updater: Updater,
}

impl Orchestrator {
    pub(crate) fn new(store: &Store, now: Timestamp) -> Self {
        let orphaned = store.tasks().map(|task| task.service).filter(|id| store.service(*id).is_none());
        let services = store.services().map(|service| service.id).chain(orphaned).collect();
        let globals = store.services().filter(|service| service.spec.mode.is_global());
        Self {
            queue: WorkQueue::of(services),
            globals: globals.map(|service| service.id).collect(),
            updater: Updater::new(now),
        }
    }

    /// Queues what a change concerns, whether it is committed or drafted.
    pub(crate) fn observe(&mut self, store: &Store, change: &Change) {
        match change {
            Change::Service(delta) => self.service_changed(delta),
            Change::Node(delta) => self.node_changed(store, delta),
            Change::Task(Delta { old, new }) => {
                self.queue.slots.extend(new.as_ref().or(old.as_ref()).map(|task| Slot::of(task)));
            }
            Change::Cluster(_) | Change::Network(_) | Change::Secret(_) | Change::Config(_) => {}
        }
    }

    /// Queues a service again, because a decision about it was not carried out.
    pub(crate) fn requeue(&mut self, service: ServiceId) {
        self.queue.services.insert(service);
    }

    fn service_changed(&mut self, delta: &Delta<Service>) {
        let Some(service) = delta.new.as_ref().or(delta.old.as_ref()) else { return };
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && failures::differ_in_failures_alone(old, new)
        {
            return;
        }
        self.queue.services.insert(service.id);
        if delta.new.is_some() && service.spec.mode.is_global() {
            self.globals.insert(service.id);
        } else {
            self.globals.remove(&service.id);
        }
    }

    fn node_changed(&mut self, store: &Store, delta: &Delta<Node>) {
        let Some(node) = delta.new.as_ref().or(delta.old.as_ref()) else { return };
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && hosts_alike(old, new)
        {
            return;
        }
        self.queue.slots.extend(store.node_tasks(node.id).map(|task| Slot::of(task)));
        let node = node.id;
        self.queue.slots.extend(self.globals.iter().map(|service| Slot::on_node(*service, node)));
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty() || self.updater.has_work()
    }

    /// When something is due that no event will tell of.
    pub(crate) fn wake_at(&self) -> Option<Timestamp> {
        [self.queue.wake_at(), self.updater.wake_at()].into_iter().flatten().min()
    }

    /// Looks at whatever changed, until the batch is full.
    pub(crate) fn plan(&mut self, draft: &mut Draft<'_>) {
        self.queue.take_due(draft.now());
        failures::count(&mut self.queue, draft, self.updater.takeover);
        while let Some(service) = self.queue.services.first().copied().filter(|_| !draft.is_full()) {
            let done = self.plan_service(draft, service);
            if !done {
                break;
            }
            self.queue.services.remove(&service);
        }
        while let Some(slot) = self.queue.slots.first().copied().filter(|_| !draft.is_full()) {
            self.queue.slots.remove(&slot);
            self.plan_slot(draft, slot);
        }
        job::use_room(&mut self.queue, draft);
        self.updater.plan(draft);
    }

    /// Brings a whole service in order; false when the batch was full before it was.
    fn plan_service(&mut self, draft: &mut Draft<'_>, id: ServiceId) -> bool {
        let Some(service) = draft.store().service(id).cloned() else {
            self.updater.forget(id);
            return slot_operations::remove_all(draft, id);
        };
        if end_attachment(draft, &service) {
            return true;
        }
        let done = match service.spec.mode {
            ServiceMode::Replicated { replicas } => {
                let done = replicated::plan(&mut self.queue, draft, &service, replicas);
                if done {
                    rebalance::plan(draft, &service);
                }
                done
            }
            ServiceMode::Global | ServiceMode::GlobalJob => global::plan(&mut self.queue, draft, &service),
            ServiceMode::ReplicatedJob { .. } => job::plan(&mut self.queue, draft, &service),
        };
        if !service.spec.mode.is_job() {
            self.updater.look_at_service(draft, &service);
        }
        done
    }

    fn plan_slot(&mut self, draft: &mut Draft<'_>, slot: Slot) {
        let Some(service) = draft.store().service(slot.service).cloned() else {
            return slot_operations::empty(draft, slot);
        };
        if end_attachment(draft, &service) {
            return;
        }
        let queue = &mut self.queue;
        match service.spec.mode {
            ServiceMode::Replicated { .. } => {
                slot_reconciler::reconcile(queue, draft, &service, slot);
                queue.services.extend(service.rebalance.as_ref().map(|_| service.id));
            }
            ServiceMode::ReplicatedJob { .. } => job::plan_slot(queue, draft, &service, slot),
            ServiceMode::Global => global::plan_on_node(queue, draft, &service, slot),
            ServiceMode::GlobalJob => job::plan_on_node(queue, draft, &service, slot),
        }
        if !service.spec.mode.is_job() {
            self.updater.look_at_slot(draft, &service, slot);
        }
    }
}

/// Removes a service that is there for one container, once its task has ended; nothing follows that.
fn end_attachment(draft: &mut Draft<'_>, service: &Arc<Service>) -> bool {
    let has_ended = |task: &Arc<Task>| task.status.state.is_final();
    let ends = service.spec.is_attachment() && draft.store().service_tasks(service.id).any(has_ended);
    if ends {
        draft.delete_service(service);
    }
    ends
}

/// Whether a node changed in nothing that decides which tasks it should have: what its processes listen on, and its
/// routes, are the scheduler's and the allocator's.
fn hosts_alike(old: &Node, new: &Node) -> bool {
    fn told(node: &Node) -> impl PartialEq + '_ {
        let NodeDescription { hostname, os, arch, engine_labels, resources, generic, .. } = &node.description;
        (hostname, os, arch, engine_labels, resources, generic)
    }
    old.spec == new.spec && old.status == new.status && told(old) == told(new)
}

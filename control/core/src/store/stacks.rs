//! The services and the revisions of each stack.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_model::id::ServiceId;
use mesh_model::object::{Revision, Service};
use mesh_model::spec::{ServiceSpec, TaskSpec};

use super::Store;

impl Store {
    /// Returns the kept revisions of `stack`, oldest first.
    pub fn revisions<'a>(
        &'a self,
        stack: &str,
    ) -> impl DoubleEndedIterator<Item = &'a Arc<Revision>> + use<'a> {
        let keys = Revision::key_of(stack, 0)..=Revision::key_of(stack, u32::MAX);
        self.revisions.range(keys).map(|(_, revision)| revision)
    }

    /// Returns the newest revision of `stack`.
    pub fn current_revision(&self, stack: &str) -> Option<&Arc<Revision>> {
        self.revisions(stack).next_back()
    }

    /// Returns the revision `number` of `stack`, if it is kept.
    pub fn revision(&self, stack: &str, number: u32) -> Option<&Arc<Revision>> {
        self.revisions.get(&Revision::key_of(stack, number))
    }

    /// Returns the names of the stacks that have revisions, including removed stacks.
    pub fn recorded_stacks(&self) -> BTreeSet<&str> {
        self.revisions.values().map(|it| it.stack.as_str()).collect()
    }

    /// Returns the services that have the label of `stack`, whether or not a revision has them.
    pub fn stack_services<'a>(&'a self, stack: &str) -> impl Iterator<Item = &'a Arc<Service>> + use<'a> {
        let [first, last] = [0, u128::MAX].map(|bits| (Arc::from(stack), ServiceId::from_bits(bits)));
        self.stack_services
            .range(first..=last)
            .filter_map(|(_, id)| self.service(*id))
    }

    /// Returns the specs of the services, and those that the rollback of a service or stack can restore.
    pub(crate) fn restorable_specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        let own = self
            .services()
            .flat_map(|it| [&it.spec].into_iter().chain(it.previous_spec.as_deref()));
        own.chain(
            self.revisions
                .values()
                .flat_map(|it| &it.members)
                .map(|member| &member.spec),
        )
    }

    /// Returns the task specs whose images, secrets and other resources must be kept: those of the services and the
    /// unfinished tasks, and those that a rollback can restore.
    pub fn needed_task_specs(&self) -> impl Iterator<Item = &TaskSpec> {
        let tasks = self
            .tasks()
            .filter(|task| !task.status.state.is_final())
            .map(|task| &*task.spec);
        self.restorable_specs().map(|spec| &spec.task).chain(tasks)
    }

    pub(super) fn index_stack(&mut self, old: Option<&Service>, new: Option<&Service>) {
        let [old, new] = [old, new].map(|service| Some((Arc::from(service?.spec.stack()?), service?.id)));
        if old != new {
            old.map(|entry| self.stack_services.remove(&entry));
            self.stack_services.extend(new);
        }
    }
}

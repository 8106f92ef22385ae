//! Removes a stack in one transaction, and keeps what a rollback needs to bring it back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::content::Content;
use mesh_model::id::{ConfigKind, SecretKind};
use mesh_model::label::STACK;
use mesh_model::object::{Member, Network, ObjectKind, Removal, Revision, Service};

use super::history::forget_history;
use super::{Deployment, Plan, has_whole_stacks, variables};
use crate::command::content::remove_content;
use crate::command::network::{create_network, remove_network};
use crate::command::refusal::Refusal;
use crate::command::service::remove_service;
use crate::features::routes::maintenance;
use crate::store::{ContentKind, Object, TRANSACTION_MAX, Transaction, Write};

/// Time for which a removed stack keeps its history.
pub const HISTORY_RETENTION: Duration = Duration::from_hours(7 * 24);

/// Maximum size in bytes of the archived secrets, and of the archived configs, that only older revisions use.
const UNUSED_BYTES_MAX: usize = TRANSACTION_MAX / 8;

/// The fate of a removed stack's revisions and variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum History {
    Keep,
    Drop,
}

impl<'a> Deployment<'a> {
    /// Removes the stack's services, secrets, configs and networks. An object that something else still uses stays, and
    /// [`Plan::warnings`] says why. [`Plan::revision`] is the revision that records the removal, or 0 without one.
    pub fn remove(mut self, history: History) -> Result<Plan, Refusal> {
        let before = self.before;
        let stack = self.options.stack.as_str();
        let services = self.services_in_order();
        for run in before
            .services()
            .filter(|it| it.spec.one_off_of().is_some_and(|(of, _)| of == stack))
        {
            self.add(remove_service(self.store(), run.id, self.now)?)?;
        }
        for service in &services {
            self.delete_service(service)?;
        }
        let mut removal = Removal {
            secrets: self.remove_contents::<SecretKind>()?,
            configs: self.remove_contents::<ConfigKind>()?,
            ..Removal::default()
        };
        let networks = before.networks().filter(|it| it.is_visible());
        for network in networks.filter(|it| it.spec.labels.get(STACK).is_some_and(|it| it == stack)) {
            let removed = remove_network(self.store(), network.id, self.now);
            if self.add_removal(ObjectKind::Network, network.spec.name.as_str(), removed)? {
                removal.networks.insert(network.id, network.spec.clone());
            }
        }
        if history == History::Drop || !has_whole_stacks(before) {
            self.add(forget_history(before, stack, self.now))?;
            self.add(variables::forget(before, stack, self.now))?;
            self.add(maintenance::set(self.store(), stack, None, self.now))?;
        } else if !services.is_empty() {
            let kept = |it: &&Arc<Service>| Some((it.spec.name.clone(), it.kept_volumes.clone()?));
            removal.kept_volumes = services.iter().filter_map(kept).collect();
            let last = before.current_revision(stack);
            let member = |it: &&Arc<Service>| Member {
                spec: it.spec.started(),
                keeps_scale: false,
            };
            self.record(Revision {
                members: services.iter().map(member).collect(),
                commit: last.map_or_default(|it| it.commit.clone()),
                removal: Some(Box::new(removal)),
                ..Revision::default()
            })?;
        }
        Ok(self.plan)
    }

    /// Creates the objects of `removal` again, with the IDs by which the revisions know them.
    pub(super) fn restore_objects(&mut self, removal: &Removal) -> Result<(), Refusal> {
        for (id, spec) in &removal.networks {
            // A removed network stays in the store until its last task has ended.
            let write = if let Some(lingering) = self.store().network(*id) {
                Write::update(
                    Network {
                        is_removed: false,
                        ..Network::clone(lingering)
                    }
                    .into(),
                )
            } else {
                let (_, mut created) =
                    create_network(&self.plan.store, spec.clone(), self.now, self.entropy)?;
                let Some(Write::Put {
                    object: Object::Network(network),
                    ..
                }) = created.writes.pop()
                else {
                    continue;
                };
                Write::create(
                    Network {
                        id: *id,
                        ..Network::clone(&network)
                    }
                    .into(),
                )
            };
            self.write(write)?;
        }
        self.restore_contents(&removal.secrets)?;
        self.restore_contents(&removal.configs)
    }

    fn restore_contents<K: ContentKind>(&mut self, contents: &[Content<K>]) -> Result<(), Refusal> {
        for content in contents {
            let name = content.spec.name.to_string();
            if K::table(self.store()).by_name(&name).is_some() {
                return Err(Refusal::ContentExists { kind: K::KIND, name });
            }
            self.write(Write::create(content.clone().into()))?;
        }
        Ok(())
    }

    /// Removes the stack's secrets or configs, and returns those to archive.
    fn remove_contents<K: ContentKind>(&mut self) -> Result<Vec<Content<K>>, Refusal> {
        let table = K::table(self.before);
        let stack = &self.options.stack;
        let mut own: Vec<_> = table
            .iter()
            .filter(|it| it.spec.labels.get(STACK) == Some(stack))
            .collect();
        own.sort_by_key(|it| std::cmp::Reverse(it.meta.created_version));
        let of_routes: BTreeSet<_> = self
            .before
            .stack_services(stack)
            .flat_map(|it| table.of_routes(&it.spec))
            .collect();
        let mut archived = Vec::new();
        let mut unused_bytes = 0;
        for content in own {
            let removed = remove_content(self.store(), content.id, self.now);
            if !self.add_removal(K::KIND, content.spec.name.as_str(), removed)? {
                continue;
            }
            let is_used = table.users(content.id).next().is_some() || of_routes.contains(&content.id);
            if !is_used {
                unused_bytes += content.spec.data.len();
            }
            if is_used || unused_bytes <= UNUSED_BYTES_MAX {
                archived.push(Content::clone(content));
            }
        }
        Ok(archived)
    }

    /// Adds the `removal` of an object, or else a warning with the reason why it stays. Returns whether it is removed.
    fn add_removal(
        &mut self,
        kind: ObjectKind,
        name: &str,
        removal: Result<Transaction, Refusal>,
    ) -> Result<bool, Refusal> {
        match removal {
            Ok(transaction) => {
                self.add(transaction)?;
                self.plan.removed.push((kind, name.to_owned()));
                Ok(true)
            }
            Err(refusal) => {
                self.plan
                    .warnings
                    .push(format!("Failed to remove {kind} {name}: {refusal}"));
                Ok(false)
            }
        }
    }

    /// Returns the stack's services in the order of its current revision, in which dependencies come first.
    fn services_in_order(&self) -> Vec<&'a Arc<Service>> {
        let current = self.before.current_revision(&self.options.stack);
        let position = |service: &Service| {
            current?
                .members
                .iter()
                .position(|it| it.spec.name == service.spec.name)
        };
        let mut services: Vec<_> = self.before.stack_services(&self.options.stack).collect();
        services.sort_by_cached_key(|it| (position(it).unwrap_or(usize::MAX), it.spec.name.clone()));
        services
    }
}

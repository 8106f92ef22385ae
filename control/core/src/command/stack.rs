//! Deploys or rolls back a whole stack in one transaction, which also stores a [`Revision`].
//!
//! A [`Deployment`] runs the commands for single objects on a copy of the store, and collects their writes. The checks
//! that concern several objects then compare that copy with the original.

mod capacity;
mod content;
pub mod defaults;
pub mod deployer;
mod history;
mod one_off;
mod pause;
mod removal;
mod retreat;
mod rollback;
mod services;
pub mod variables;
mod volumes;

use std::collections::BTreeSet;

pub use self::content::ContentVersion;
pub(crate) use self::history::forget_history;
pub use self::history::{REVISIONS_MAX, released_spec};
pub use self::one_off::OneOff;
pub use self::pause::{is_stopped, start, stop};
pub use self::removal::{HISTORY_RETENTION, History};
pub(crate) use self::retreat::retreat;
use self::services::Direction;
pub use self::services::Effect;
pub use self::volumes::own_volumes;
use mesh_model::id::{ConfigKind, Entropy, SecretKind};
use mesh_model::label::STACK;
use mesh_model::name::Name;
use mesh_model::object::{Member, ObjectKind, Revision};
use mesh_model::time::Timestamp;
use mesh_model::version::{ClusterVersion, NeedsUpgrade};

use super::service::{refuse_openings, take_confirmation};
use crate::command::refusal::Refusal;
use crate::features::data::ReplicaVolume;
use crate::store::{Expect, Key, Store, Transaction, Write};

/// The cluster version from which a revision returns as a whole, a removed stack keeps its history, and a stack can be
/// stopped, have variables and run one-off commands.
pub const WHOLE_STACKS_SINCE: ClusterVersion = 5;

fn has_whole_stacks(store: &Store) -> bool {
    store.cluster_version() >= WHOLE_STACKS_SINCE
}

/// Fails unless the cluster has reached [`WHOLE_STACKS_SINCE`].
fn require_whole_stacks(store: &Store) -> Result<(), Refusal> {
    if has_whole_stacks(store) {
        return Ok(());
    }
    let refusal = NeedsUpgrade {
        required: WHOLE_STACKS_SINCE,
        cluster: store.cluster_version(),
    };
    Err(Refusal::invalid("stack", refusal.to_string()))
}

/// The settings of a deployment or rollback.
#[derive(Debug, Clone, Default)]
pub struct Options {
    pub stack: String,
    pub user: String,
    /// Whether the user may make only the changes that [`deployer`] allows.
    pub is_deployer: bool,
    /// Whether to remove the stack's services that the revision does not have.
    pub prune: bool,
    /// Whether the change may remove restrictions of access.
    pub confirms_opening: bool,
    /// Digests of the client's notices about the files. See [`Revision::notices`].
    pub notices: BTreeSet<u32>,
}

/// The reason why a stack is refused.
#[derive(Debug, thiserror::Error)]
#[error("{refusal}")]
pub struct Problem {
    /// The service that is at fault, if it is a single one.
    pub service: Option<Name>,
    pub refusal: Box<Refusal>,
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        Self {
            service: None,
            refusal: Box::new(refusal),
        }
    }
}

fn of_service(name: &Name) -> impl Fn(Refusal) -> Problem + use<'_> {
    |refusal| Problem {
        service: Some(name.clone()),
        ..refusal.into()
    }
}

/// The result of a deployment, which takes effect when `transaction` is committed.
#[derive(Debug, Default)]
pub struct Plan {
    /// Has no writes if nothing changes.
    pub transaction: Transaction,
    /// The store after the transaction.
    pub store: Store,
    /// The number of the stack's current revision after the transaction.
    pub revision: u32,
    /// The revision that a rollback has restored.
    pub restores: Option<u32>,
    pub services: Vec<(Name, Effect)>,
    /// The pruned services, and the secrets and configs that no revision needs any more.
    pub removed: Vec<(ObjectKind, String)>,
    pub warnings: Vec<String>,
    /// Whether the transaction changes more than the stored notices.
    pub has_changes: bool,
    /// The new volumes that replicas share. The caller of a deployment must [check](ReplicaVolume::check) them.
    pub replica_volumes: Vec<ReplicaVolume>,
}

/// A change of a stack that is being built.
pub struct Deployment<'a> {
    before: &'a Store,
    options: &'a Options,
    entropy: &'a mut dyn Entropy,
    now: Timestamp,
    plan: Plan,
    written: BTreeSet<Key>,
    /// The secrets and configs that the files define.
    declared: BTreeSet<Key>,
}

impl<'a> Deployment<'a> {
    pub fn new(store: &'a Store, options: &'a Options, now: Timestamp, entropy: &'a mut dyn Entropy) -> Self {
        let transaction = Transaction {
            at: now,
            writes: Vec::new(),
        };
        let plan = Plan {
            store: store.clone(),
            transaction,
            ..Plan::default()
        };
        Self {
            before: store,
            options,
            entropy,
            now,
            plan,
            written: BTreeSet::new(),
            declared: BTreeSet::new(),
        }
    }

    /// Returns the store with the changes so far.
    pub fn store(&self) -> &Store {
        &self.plan.store
    }

    /// Adds the writes of a command that has run on [`Self::store`].
    pub fn add(&mut self, Transaction { at, mut writes }: Transaction) -> Result<(), Refusal> {
        for write in &mut writes {
            // The first write of an object has already checked its version.
            if write.key().is_some_and(|key| !self.written.insert(key))
                && let Write::Put { expect, .. } | Write::Delete { expect, .. } = write
                && *expect != Expect::New
            {
                *expect = Expect::Any;
            }
        }
        let step = Transaction { at, writes };
        let applied = self.plan.store.apply(self.before.index(), &step);
        applied.map_err(|conflict| Refusal::invalid("stack", conflict.to_string()))?;
        self.plan.transaction.writes.extend(step.writes);
        Ok(())
    }

    fn write(&mut self, write: Write) -> Result<(), Refusal> {
        self.add(Transaction {
            at: self.now,
            writes: vec![write],
        })
    }

    /// Gives the stack the services `members`, each listed after its dependencies. `commit` is their git commit.
    ///
    /// Fails if a service is invalid or belongs to another stack, or would write to the data of a service that the files
    /// no longer have. Also fails if a network is too small for its services, or if the change needs a confirmation or a
    /// role that the [`Options`] lack.
    pub fn deploy(self, mut members: Vec<Member>, commit: String) -> Result<Plan, Problem> {
        for Member { spec, .. } in &mut members {
            spec.labels.insert(STACK.to_owned(), self.options.stack.clone());
            take_confirmation(spec);
        }
        let is_compose = members.iter().all(|it| it.spec.labels.parsed().is_compose_stack);
        let has_whole_stacks = has_whole_stacks(self.before);
        let notices = self
            .options
            .notices
            .iter()
            .copied()
            .filter(|_| has_whole_stacks)
            .collect();
        self.finish(Revision {
            commit,
            members,
            returns_on_failure: is_compose && has_whole_stacks,
            notices,
            ..Revision::default()
        })
    }

    fn finish(mut self, mut revision: Revision) -> Result<Plan, Problem> {
        let Options { stack, .. } = self.options;
        self.check_names(&revision)?;
        for member in revision.members.iter().filter(|_| self.options.is_deployer) {
            deployer::check_member(&self, member).map_err(of_service(&member.spec.name))?;
        }
        self.leave_or_prune(&revision)?;
        self.lift_constraints(&revision.members)?;
        let direction = if revision.restores.is_some() {
            Direction::Back
        } else {
            Direction::Forward
        };
        for (at, member) in revision.members.iter().enumerate() {
            let name = &member.spec.name;
            self.release_claims(&member.spec, &revision.members[at + 1..])
                .map_err(of_service(name))?;
            self.share_with_replicas(member).map_err(of_service(name))?;
            let effect = self.put_service(member, &direction).map_err(of_service(name))?;
            self.plan.services.push((name.clone(), effect));
        }
        if self.options.is_deployer {
            deployer::check(&self)?;
        }
        capacity::check(self.before, self.store())?;
        if !self.options.confirms_opening {
            let [old, new] = [self.before, self.store()]
                .map(|store| store.stack_services(stack).map(|it| &it.spec).collect::<Vec<_>>());
            refuse_openings(self.before, &old, &new, None)?;
        }
        revision
            .members
            .iter_mut()
            .for_each(|member| member.spec.task.force_update = 0);
        self.plan.restores = revision.restores;
        let forgotten = self.record(revision)?;
        self.remove_obsolete::<SecretKind>(&forgotten)?;
        self.remove_obsolete::<ConfigKind>(&forgotten)?;
        Ok(self.plan)
    }
}

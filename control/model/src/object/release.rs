//! The record of how a service got its current spec, and the revisions of stacks.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};

use super::{FormerTargets, KeptVolumes, Meta};
use crate::content::Content;
use crate::id::{ConfigKind, NetworkId, RevisionKey, SecretKind, ServiceId, TaskId};
use crate::name::Name;
use crate::spec::{NetworkSpec, ServiceMode, ServiceSpec, TaskSpec};

/// The origin of a service's spec. All numbers are indexes of the Raft log, and 0 means never.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct Release {
    /// The index at which the current spec was deployed, unless that spec is known to have run. The spec waits for the
    /// versions that its dependencies had then, or for their successors.
    #[n(0)]
    pub awaits_since: Option<u64>,
    /// The rollback that restored the current spec.
    #[n(1)]
    pub rolled_back_at: u64,
    /// Whether the tasks had anonymous volumes or listened on a database's port when the spec changed. See
    /// [`IF_STATELESS`](crate::label::IF_STATELESS).
    #[n(2)]
    pub has_data: bool,
    /// The pruned services whose data this service has taken over. Its tasks start only when theirs have stopped.
    #[n(3)]
    pub predecessors: Vec<ServiceId>,
    #[cbor(n(4), skip_if = "mesh_encoding::is_default")]
    pub former_targets: FormerTargets,
}

/// The services of a stack as one deployment or rollback has defined them. The highest number is the current revision.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct Revision {
    #[n(0)]
    pub stack: String,
    /// Counts from 1.
    #[n(1)]
    pub number: u32,
    #[n(2)]
    pub meta: Meta,
    #[n(3)]
    pub user: String,
    /// The git commit of the Compose files, or empty if it is unknown.
    #[n(4)]
    pub commit: String,
    /// The services, each after its dependencies.
    #[n(5)]
    pub members: Vec<Member>,
    /// The revision that a rollback without a number restores.
    #[n(6)]
    pub parent: Option<u32>,
    /// The revision that this one has restored, if it is a rollback.
    #[n(7)]
    pub restores: Option<u32>,
    /// The log index before the last attempt to roll the revision out.
    #[n(8)]
    pub since: u64,
    /// Whether the revision had failed, or had not proved itself, when the next one replaced it.
    #[n(9)]
    pub was_abandoned: bool,
    /// Whether the rollout has ever been complete. The leader sets this in `leader/revisions.rs`.
    #[cbor(n(10), skip_if = "mesh_encoding::is_default")]
    pub has_succeeded: bool,
    /// Whether the failure of one service returns all services to the `parent`.
    #[cbor(n(11), tag(60005), skip_if = "mesh_encoding::is_default")]
    pub returns_on_failure: bool,
    /// The record of that return, once it has begun.
    #[cbor(n(12), tag(60005))]
    pub retreat: Option<Box<Retreat>>,
    /// Set if this revision records the removal of the stack. The `members` are then the services that were removed.
    #[cbor(n(13), tag(60005))]
    pub removal: Option<Box<Removal>>,
    /// Digests of the client's notices about the files, so that the next deployment prints only new ones.
    #[cbor(n(14), tag(60005), skip_if = "mesh_encoding::is_default")]
    pub notices: BTreeSet<u32>,
}

/// The automatic return of a failed revision's services to their earlier specs.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Retreat {
    /// The service whose failure has caused the return.
    #[n(0)]
    pub culprit: Name,
    /// The task whose output explains the failure.
    #[n(1)]
    pub task: Option<TaskId>,
    /// The services that keep the failed revision.
    #[n(2)]
    pub stays: BTreeMap<Name, Stay>,
    /// The jobs that had started with the failed revision. Their work is not undone.
    #[n(3)]
    pub ran: Vec<Name>,
}

/// The reason why a service keeps a failed revision. It is displayed as a clause that follows "because".
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum Stay {
    #[n(0)]
    #[error("its new version has started on its data, and may have migrated it")]
    Data,
    #[n(1)]
    #[error("it is new, and its logs show the cause")]
    New,
    #[n(2)]
    #[error("it has finished, and would run again")]
    Finished,
    /// The earlier spec was refused with this message.
    #[n(3)]
    #[error("its earlier spec cannot be restored: {0}")]
    Refused(#[n(0)] String),
}

/// The objects that were removed with a stack, and that a rollback creates again.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct Removal {
    #[n(0)]
    pub networks: BTreeMap<NetworkId, NetworkSpec>,
    #[n(1)]
    pub secrets: Vec<Content<SecretKind>>,
    #[n(2)]
    pub configs: Vec<Content<ConfigKind>>,
    /// The anonymous volumes of each service. Their data stays on the nodes.
    #[n(3)]
    pub kept_volumes: BTreeMap<Name, KeptVolumes>,
}

/// A service in a [`Revision`].
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Member {
    /// The spec, without a count of forced updates.
    #[n(0)]
    pub spec: ServiceSpec,
    /// Whether the files give no number of replicas, so that an existing service keeps its own.
    #[n(1)]
    pub keeps_scale: bool,
}

impl Revision {
    pub fn key(&self) -> RevisionKey {
        Self::key_of(&self.stack, self.number)
    }

    /// The keys of one stack are adjacent, and ordered by `number`.
    pub fn key_of(stack: &str, number: u32) -> RevisionKey {
        let digest = Sha256::digest(stack);
        let hash = u128::from_be_bytes(std::array::from_fn(|index| digest[index]));
        RevisionKey::from_bits(hash << u32::BITS | u128::from(number))
    }

    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|it| it.spec.name.as_str() == name)
    }
}

impl Member {
    /// Returns the spec that this member gives a service that has the spec `current`.
    pub fn applied_to(&self, current: &ServiceSpec) -> ServiceSpec {
        let mut spec = self.spec.clone();
        spec.task.force_update = current.task.force_update;
        if self.keeps_scale && matches!(current.mode, ServiceMode::Replicated { .. }) {
            spec.mode = current.started().mode;
        }
        spec
    }

    /// Returns whether the member's tasks have the spec `task`, apart from forced updates.
    pub fn defines(&self, task: &TaskSpec) -> bool {
        let own = TaskSpec {
            force_update: task.force_update,
            ..self.spec.task.clone()
        };
        own.is_equivalent(task)
    }
}

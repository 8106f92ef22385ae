//! A node's summary of a task, from which a restored cluster can adopt the task
//! (`leader/adoption.rs` in `mesh-core`).

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};

use crate::id::{ServiceId, TaskId};
use crate::object::{AllocatedPort, AnonymousVolumes, Stamp, Task, TaskEndpoint, TaskStatus};
use crate::spec::{GenericAmount, Placement, TaskSpec};

/// A task that a node has been assigned. The fields are those of [`Task`].
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct HeldTask {
    #[n(0)]
    pub id: TaskId,
    #[n(1)]
    pub service: ServiceId,
    #[n(2)]
    pub slot: u32,
    /// SHA-256 of the task's spec, without the differences that do not replace a task.
    #[cbor(n(3), with = "minicbor::bytes")]
    pub spec_digest: [u8; 32],
    #[n(4)]
    pub status: TaskStatus,
    #[n(5)]
    pub endpoints: Vec<TaskEndpoint>,
    #[n(6)]
    pub host_ports: Vec<AllocatedPort>,
    #[n(7)]
    pub generic: BTreeMap<String, GenericAmount>,
    #[n(8)]
    pub stamps: BTreeMap<String, Stamp>,
    #[n(9)]
    pub inherited: Option<AnonymousVolumes>,
    /// Whether the node's assignments no longer let the task run.
    #[n(10)]
    pub is_stopping: bool,
}

impl HeldTask {
    /// Summarises `task`, whose latest status on its node is `status`.
    pub fn new(task: &Task, status: &TaskStatus) -> Self {
        Self {
            id: task.id,
            service: task.service,
            slot: task.slot,
            spec_digest: digest(&task.spec),
            status: status.clone(),
            endpoints: task.endpoints.clone(),
            host_ports: task.host_ports.clone(),
            generic: task.generic.clone(),
            stamps: task.stamps.clone(),
            inherited: task.inherited,
            is_stopping: !task.should_run(),
        }
    }

    /// Returns whether the task runs a spec that is equivalent to `spec`, apart from its placement.
    pub fn runs(&self, spec: &TaskSpec) -> bool {
        self.spec_digest == digest(spec)
    }
}

fn digest(spec: &TaskSpec) -> [u8; 32] {
    let spec = TaskSpec {
        placement: Placement::default(),
        ..spec.canonical()
    };
    Sha256::digest(mesh_encoding::encode(&spec)).into()
}

//! Commands, which validate a user's request and turn it into a transaction or a [`Refusal`].
//!
//! The same transaction allocates the subnets, VNIs, VIPs and ports that new objects need. Commands only read the
//! store. The manager (`mesh-manager`) proposes the transaction to Raft. If a conflicting change is committed first,
//! [`crate::store::Store::apply`] returns a conflict and the caller runs the command again.

mod attachment;
mod canary;
mod cluster;
mod content;
mod content_references;
mod description;
mod find;
mod network;
mod node;
mod quorum;
mod raft_members;
mod rebalance;
pub(crate) mod refusal;
mod restore;
mod root_rotation;
mod rotation;
mod service;
pub mod stack;
#[cfg(test)]
mod tests;
pub(crate) mod tunnel;
mod user;
mod validate;

pub use crate::command::refusal::{PortUsage, Refusal, RefusalKind};
pub use crate::features::data::commands::{
    end_move_step, move_volume, record_stamp_error, record_volume, use_volume,
};
pub use crate::features::data::scope::{share_volume, volume_warnings};
pub use crate::leader::orchestrate::revive::revive_tasks;
pub use attachment::{ATTACHMENTS_MAX, AttachContainer, attach_container, attached_node};
pub use canary::{promote_canary, record_canary_analysis};
pub use cluster::{InitCluster, UpdateCluster, finalize_upgrade, init_cluster, update_cluster};
pub use content::{create_content, remove_content, update_content};
pub use content_references::REFERENCES_MAX;
pub(crate) use description::{check_description, truncate_description};
pub use network::{create_network, remove_network, set_attachable, subnet_warning};
pub use node::{
    JoinNode, join_node, leave_cluster, record_certificate, rejoin_node, remove_node, update_node,
};
pub(crate) use node::{check_data_path_as_number, check_host_addresses, other_node_with_hostname};
pub(crate) use quorum::has_quorum;
pub use raft_members::{enter_raft, force_new_cluster, leave_raft};
pub use rebalance::rebalance_service;
pub(crate) use restore::RESTORE_GRACE;
pub use restore::{RESTORE_INDEX_GAP, restore_cluster};
pub use root_rotation::{NewRoot, RootStage, begin_root_rotation, finish_root_rotation, root_stage};
pub use rotation::{Rotation, rotate_content};
pub use service::{create_service, remove_service, rollback_service, run_job, update_service};
pub use user::{add_user, remove_user};
pub use validate::{
    ALIASES_MAX, CONSTRAINTS_MAX, LABELS_BYTES_MAX, LABELS_MAX, LIST_BYTES_MAX, LIST_ENTRIES_MAX,
    NETWORKS_MAX, PORTS_MAX, REPLICAS_MAX,
};

//! Raft among the managers: it replicates the store of [`mesh_core`], with the raft crate and a redb file.
//!
//! [`Raft`] is the handle that a manager uses: propose transactions, read, follow commits, change members. Behind it one
//! thread owns the rest, from the outside in: [`replica`] is a raft node with its copy of the store, [`raft_node`] is raft
//! without I/O, and [`disk`] holds the persistent state. How messages reach other managers is the caller's
//! [`Transport`].
//!
//! Invariants: nothing is acknowledged, nor promised to a peer, before it is durable here; a committed entry is matched
//! with its proposal by id; a linearizable read asks a quorum, and never relies on a lease.

mod commits;
pub mod disk;
mod log;
mod logger;
pub mod members;
mod position;
pub mod proposal;
pub mod raft_node;
mod raft_thread;
pub mod replica;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod transact;
pub mod wire;

/// The messages between managers.
pub use ::raft::eraftpb::{Message, MessageType};
pub use commits::{CommitStream, wait_for_change};
pub use members::{ChangeRejected, Member, MemberChange, MemberKind, Members};
pub use position::LogPosition;
pub use raft_thread::{
    Alarm, LogState, MemberChangeError, MemberChangeOptions, NoPeers, OpenError, ProposeError, Raft,
    RaftConfig, RaftRole, RaftStatus, ReadError, ReencryptError, TransferError, Transport,
};
pub use replica::{Committed, ForcedCluster};
pub use transact::{StoreAccess, TransactError, transact};

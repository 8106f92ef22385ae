//! Replicates the cluster store of [`mesh_core`] between managers with Raft, using the `raft` crate for consensus and a
//! redb file for persistence.
//!
//! Managers use the [`Raft`] handle to propose transactions, read the store, subscribe to commits and change the
//! membership. A dedicated thread behind the handle owns the following layers:
//!
//! - [`replica`] combines a Raft node with its copy of the store.
//! - [`raft_node`] implements the protocol without doing any I/O.
//! - [`disk`] persists the log, the hard state and the latest snapshot.
//!
//! This crate does no networking. The caller supplies a [`Transport`]; the production implementation is in
//! `control/cluster/manager/src/transport.rs`.
//!
//! # Invariants
//!
//! - A node persists state before it acknowledges that state to a client or a peer.
//! - A committed entry is matched to its proposal by ID.
//! - Linearizable reads are confirmed by a quorum (`ReadIndex`) and never rely on a leader lease.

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

/// Raft protocol messages exchanged between managers.
pub use ::raft::eraftpb::{Message, MessageType};
pub use commits::{ChangeFilter, CommitStream};
pub use members::{ChangeRejected, Member, MemberChange, MemberKind, Members};
pub use position::LogPosition;
pub use raft_thread::{
    Alarm, LogState, MemberChangeError, MemberChangeOptions, NoPeers, OpenError, ProposeError, Raft,
    RaftConfig, RaftRole, RaftStatus, ReadError, ReencryptError, TransferError, Transport,
};
pub use replica::{Committed, ForcedCluster};
pub use transact::{StoreAccess, TransactError, transact};

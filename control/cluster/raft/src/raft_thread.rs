//! The thread that owns a replica and its disk ([`event_loop`]), and its handle, [`Raft`].

mod beacon;
mod config;
mod error;
mod event_loop;
mod force_new_cluster;
mod handle;
mod member_changes;
mod membership;
mod publisher;
mod status;

pub use config::{MemberChangeOptions, NoPeers, RaftConfig, Transport};
pub use error::{MemberChangeError, OpenError, ProposeError, ReadError, ReencryptError, TransferError};
pub use event_loop::LogState;
pub use handle::Raft;

pub use status::{Alarm, RaftRole, RaftStatus};

//! Encrypts the packets of encrypted networks between nodes: the protocol of `WireGuard`, by boringtun, in a process that
//! outlives the daemon and has no privileges.
//!
//! The programs hand it frames through a TAP device ([`mesh_abi::encryption`]). `pieces` cuts each to the path's size, `peer`
//! encrypts them, `wire` sends them, and [`Tunnels`] holds these together. [`server`] is the process, [`client`] the daemon's
//! side of it. The key of a node never leaves it; managers tell the public ones ([`Settings`]).

pub mod client;
mod keys;
mod peer;
mod pieces;
mod protocol;
pub mod server;
mod tunnels;
mod wire;

pub use keys::{PrivateKey, PublicKey};
pub use pieces::OVERHEAD;
pub use protocol::{PeerSettings, Settings};
pub use tunnels::Tunnels;
pub use wire::hold_port;

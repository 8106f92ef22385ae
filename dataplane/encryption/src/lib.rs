//! Encrypts the node-to-node traffic of encrypted overlay networks with the `WireGuard` protocol (using boringtun).
//!
//! Encryption runs in a separate, unprivileged process that keeps running when meshd exits. [`server`] is that process.
//! meshd's agent starts and configures it through [`client`].
//!
//! The eBPF programs pass frames to the process through a TAP device ([`mesh_abi::encryption`]). [`Tunnels`] reads each
//! frame, splits it to fit the path MTU (`pieces`), encrypts the pieces (`peer`) and sends them over UDP (`wire`).
//!
//! A node's private keys never leave the node. The managers distribute the public keys, which reach this crate as
//! [`Settings`].

pub mod client;
mod keys;
mod peer;
pub mod pieces;
mod protocol;
pub mod server;
mod tunnels;
mod wire;

pub use keys::{PrivateKey, PublicKey};
pub use pieces::OVERHEAD;
pub use protocol::{PeerSettings, Settings};
pub use tunnels::Tunnels;
pub use wire::hold_port;

//! Encrypts the tasks' traffic between nodes with the `WireGuard` protocol (using boringtun).
//!
//! Encryption runs in a separate, unprivileged process that keeps running when meshd exits. [`server`] is that process.
//! meshd's agent starts and configures it through [`client`].
//!
//! The eBPF programs pass frames to the process through a TAP device ([`mesh_abi::encryption`]). [`Tunnels`] reads each
//! frame, packs or splits it to fit the path MTU ([`framing`]), encrypts the messages (`peer`) and sends them over UDP
//! (`wire`), directly or through a relay (`router`). Probes inside the tunnel select and measure the route (`path`).
//!
//! A node's private keys never leave the node. The managers distribute the public keys, which reach this crate as
//! [`Settings`].

pub mod client;
pub mod framing;
mod keys;
mod outbox;
mod path;
mod peer;
mod protocol;
mod router;
pub mod server;
mod tunnels;
mod wire;

pub use framing::OVERHEAD;
pub use keys::{PrivateKey, PublicKey};
pub use protocol::{Liveness, PeerSettings, PeerStatus, Route, Settings, Status};
pub use tunnels::Tunnels;
pub use wire::hold_port;

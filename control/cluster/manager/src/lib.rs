//! The manager side of `meshd`: the leader's event loop, the Raft transport, and the gRPC services
//! that nodes and other managers call.
//!
//! This crate does the I/O for the pure state machines in `mesh-core`. It uses `mesh-raft` for the replicated store and
//! `mesh-rpc` for gRPC over mutual TLS. It does not depend on a container runtime, the dataplane or DNS.
//!
//! The daemon starts everything with [`manager::Manager::start`]. On the leader, [`leader`] passes events to the core and
//! executes the resulting actions. All other background work is in [`jobs`], for example the backups
//! ([`jobs::backups`]), the checks for problems ([`jobs::monitor`]) and the moves of volumes.
//!
//! An incoming call is checked by [`authorize`], sent to the leader by [`forward`] if necessary, and handled by one of
//! the [`rpc_services`]. A manager with a failing disk uses [`leader_finder`] to learn where to forward calls. Raft
//! messages leave through [`transport`], and the leader calls nodes through [`node_clients`]. [`image_finder`] and
//! [`volume_finder`] look up what the nodes store.

pub mod authorize;
pub mod commit;
pub mod convergence;
pub mod forward;
pub mod image_finder;
pub mod jobs;
pub mod leader;
pub mod leader_finder;
mod limits;
pub mod manager;
pub mod node_clients;
pub mod rpc_services;
pub mod transport;
pub mod volume_finder;

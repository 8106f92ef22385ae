//! The manager side of `meshd`: the leader's event loop, the Raft transport, and the gRPC services
//! that nodes and other managers call.
//!
//! This crate does the I/O for the pure state machines in `mesh-core`. It uses `mesh-raft` for the replicated store and
//! `mesh-rpc` for gRPC over mutual TLS. It does not depend on a container runtime, the dataplane or DNS.
//!
//! The daemon starts everything with [`manager::Manager::start`]. These tasks are active only on the leader:
//!
//! - [`leader`] passes events to the core and executes the resulting actions.
//! - [`role_reconciler`] keeps the Raft membership in line with the node roles.
//! - [`root_rotation`] completes rotations of the root certificate.
//! - [`volume_mover`] copies the volumes that move between nodes.
//! - `canary_analyzer` collects the traffic counters for automatic canary updates.
//! - [`rediscovery`] sends the manager addresses to nodes that have no session.
//!
//! An incoming call is checked by [`authorize`], sent to the leader by [`forward`] if necessary, and handled by one of
//! the [`rpc_services`]. A manager with a failing disk uses [`leader_finder`] to learn where to forward calls. Raft
//! messages leave through [`transport`], and the leader calls nodes through [`node_clients`].

pub mod authorize;
mod canary_analyzer;
pub mod convergence;
pub mod forward;
pub mod https_certificates;
pub mod image_finder;
pub mod leader;
pub mod leader_finder;
pub mod leadership;
mod limits;
pub mod manager;
pub mod node_clients;
pub mod rediscovery;
pub mod role_reconciler;
pub mod root_rotation;
pub mod rpc_services;
pub mod transport;
pub mod volume_mover;

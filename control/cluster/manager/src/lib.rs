//! What a manager runs beside its agent: the leader's loop around the pure core, raft's transport, and the services that
//! nodes and other managers call.
//!
//! [`manager`] puts it together. While this manager leads, [`leader`] steps the core, [`role_reconciler`] has raft's members
//! follow the roles of the nodes, [`root_rotation`] ends a change of the root certificate, and [`rediscovery`] looks for
//! nodes that are missing. One that cannot write asks the others who leads ([`leader_finder`]). A call goes through [`authorize`] (who may) and [`forward`] (to the leader) to one of the
//! [`rpc_services`]. This crate knows no runtime, no dataplane and no DNS.

pub mod authorize;
pub mod convergence;
pub mod forward;
pub mod image_finder;
pub mod leader;
pub mod leader_finder;
pub mod leadership;
pub mod manager;
pub mod node_clients;
pub mod rediscovery;
pub mod role_reconciler;
pub mod root_rotation;
pub mod rpc_services;
pub mod transport;

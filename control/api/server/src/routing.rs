//! Takes a request from a listener to its handler.
//!
//! [`routes`] lists the endpoints. [`router`] checks the client's [`access`], applies the limits, and sends the request
//! to this node, its Docker Engine, the leader ([`forward`]) or the node of a task ([`task_node`]).

pub mod access;
mod data_access;
mod exec_relay;
mod forward;
mod media_types;
mod older_versions;
pub mod remote_api;
pub mod route;
pub mod router;
pub mod routes;
mod stale_view;
pub mod state;
pub mod streams;
mod task_node;
pub mod tls;

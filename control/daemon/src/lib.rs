//! The node daemon: configuration, startup, and init, join and leave. It runs `mesh-agent` and `mesh-api-server` on every
//! node, and `mesh-manager` on managers.
//!
//! In the order in which a node comes up: [`args`] → [`config`] → [`start`] → [`daemon`] (init, join, leave) →
//! [`active_node`] (all that runs while the node is in a cluster) → [`manager_lifecycle`] (its part as a manager).

pub mod active_node;
pub mod addresses;
pub mod args;
pub mod certificate_renewer;
pub mod config;
pub mod daemon;
pub mod dataplane_command;
pub mod error;
pub mod join_client;
pub mod keys;
pub mod log;
pub mod manager_lifecycle;
pub mod membership_file;
mod node_facts;
mod question_watch;
pub mod rediscovery;
pub mod runtime_choice;
pub mod start;
pub mod state;

//! The node daemon, `meshd`: configuration, startup, and cluster membership (init, join and leave).
//!
//! This crate wires the other crates together. Every node serves the Docker API (`mesh-api-server`). A node in a
//! cluster also runs the agent (`mesh-agent`), a task runtime (`mesh-runtime`) and the eBPF dataplane
//! (`mesh-dataplane`). A manager additionally runs `mesh-manager` on top of `mesh-raft`.
//!
//! Startup passes through the modules in this order:
//!
//! 1. [`args`] parses the command line and the environment.
//! 2. [`config`] merges them with the configuration file and validates the result.
//! 3. [`start`] checks the host, locks the data directory and serves the API.
//! 4. [`daemon`] restores the saved membership and handles init, join and leave. [`preflight`] checks the machine
//!    before it becomes a node.
//! 5. [`active_node`] runs the components of a cluster member.
//! 6. [`manager_lifecycle`] starts and stops the manager when the node is promoted or demoted.
//!
//! # Example
//!
//! ```no_run
//! use meshd::{args::Settings, config::Config, start};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let settings = Settings { data_dir: Some("/srv/mesh".into()), ..Settings::default() };
//! // Blocks until the process receives SIGTERM, SIGINT or SIGPWR.
//! start::run(&Config::new(settings)?)?;
//! # Ok(())
//! # }
//! ```

pub mod active_node;
mod address_follower;
pub mod addresses;
pub mod args;
pub mod certificate_renewer;
pub mod config;
pub mod daemon;
pub mod dataplane_command;
mod dns_query_stream;
pub mod error;
mod host_shutdown;
mod job_host;
pub mod join_client;
pub mod keys;
pub mod log;
mod manager_fallbacks;
pub mod manager_lifecycle;
pub mod membership_file;
mod node_facts;
pub mod preflight;
pub mod rediscovery;
pub mod reset;
pub mod runtime_choice;
pub mod start;
pub mod state;
mod state_backups;
mod stored_identity;
pub mod systemd;
mod watchdog;

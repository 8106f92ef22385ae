//! Service discovery: the DNS server that the tasks on a node query, and the DNS table that it answers from.
//!
//! The [`server`] runs as a separate process, `meshd dns-server`, so names keep resolving while the daemon restarts.
//! The agent (`mesh_agent`) computes a [`table::Table`] from its assignments and sends it over a Unix socket with
//! [`mesh_helper`]. The server answers queries for cluster names from that table and forwards other queries to
//! the upstream resolvers.
//!
//! The eBPF programs answer many queries for cluster names before they reach the server. [`kernel_names`] converts the
//! same table into entries for their maps.

mod answer;
mod bpf;
pub mod client;
#[cfg(test)]
mod conformance;
pub mod destinations;
mod egress_policy;
mod forward;
pub mod index;
pub mod kernel_names;
pub mod limited;
mod limiter;
mod message;
pub mod name_key;
pub mod protocol;
pub mod question;
pub mod server;
pub mod stats;
pub mod table;
mod table_file;
pub mod top_level;

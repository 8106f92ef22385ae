//! Runs a complete cluster, called a lab, on one Linux host. This crate implements `meshctl lab`, which the demo, the
//! end-to-end tests and the benchmarks use.
//!
//! Each node is a real `meshd` with its own network, UTS and mount namespaces, cgroup and data directory (its "disk").
//! A bridge, called the fabric, connects the nodes to each other and to a client outside the mesh. Faults can be
//! injected into nodes and into the fabric. A node can be placed at a [`site`], such as behind a home router. All
//! commands need root.
//!
//! [`cli`] is the entry point. [`layout`] derives addresses and paths from the lab's name, the [`state`] file records
//! what was created, and [`namespaces`] runs code inside a node or the client.
//!
//! # Example
//!
//! List the nodes of a lab that was started with `meshctl lab up`:
//!
//! ```no_run
//! use mesh_lab::layout::Layout;
//! use mesh_lab::state::LabState;
//!
//! let layout = Layout { name: "lab".parse()? };
//! for node in LabState::load(&layout)?.nodes {
//!     println!("{} is {} at {}", node.name, node.state(), layout.socket(node.name).display());
//! }
//! # Ok::<(), mesh_lab::LabError>(())
//! ```

mod cgroup;
pub mod cli;
mod cluster;
mod daemon;
mod down;
mod engine;
mod error;
mod exec;
mod fabric;
mod fault;
pub mod layout;
mod link;
mod link_model;
pub mod namespaces;
mod node;
pub mod node_state;
mod packet_loss;
mod process;
pub mod site;
mod site_network;
pub mod state;
mod up;

pub use error::LabError;

/// The destination for the output of lab commands. `meshctl` provides the implementation.
pub trait Output {
    /// Writes a progress message to standard error.
    fn progress(&mut self, line: &str);
    /// Writes a result to standard output.
    fn print(&mut self, text: &str);
    /// Writes a table to standard output.
    fn table(&mut self, header: &[&str], rows: Vec<Vec<String>>);
}

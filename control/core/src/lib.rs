//! The deterministic core of the control plane: the cluster's data model, its replicated state machine and the leader's
//! decisions.
//!
//! This crate does no I/O. It never reads a clock or generates random numbers, and it does not depend on tokio. Callers
//! pass in the current time and an [`id::Entropy`] source, and timers are returned as `wake_at` deadlines. The same
//! inputs therefore always produce the same outputs, and a unit test can run a cluster of a thousand nodes.
//!
//! `mesh-manager` runs this logic on the managers, `mesh-raft` replicates its transactions, and `mesh-agent` carries
//! out the resulting assignments on every node.
//!
//! Data flows through the modules in this order:
//!
//! 1. [`spec`] describes what a user requests.
//! 2. [`command`] validates a request and turns it into a transaction.
//! 3. [`store`] applies committed transactions to the [`object`]s of the cluster.
//! 4. [`leader`] runs the orchestrators, the allocator, the scheduler and the dispatcher.
//! 5. [`assignment`] is the part of the cluster state that the dispatcher sends to one node.
//!
//! Separately, [`roles`] keeps the Raft membership in line with the nodes' roles. The documentation of [`spec`] follows
//! a spec field from the API to the task's process.

pub mod access;
mod allocate;
pub mod assignment;
pub mod backups;
pub mod balancing;
pub mod base36;
pub mod canary_analysis;
pub mod certificates;
pub mod command;
pub mod content;
mod dispatch;
mod draft;
pub mod encryption;
pub mod engine_info;
pub mod fair_log;
pub mod id;
pub mod image;
pub mod label_findings;
pub mod leader;
pub mod name;
pub mod object;
mod orchestrate;
pub mod placement;
pub mod policy;
pub mod port;
mod refusal;
mod requests;
pub mod roles;
pub mod routes;
pub mod runtime_support;
mod scheduler;
pub mod secret;
pub mod spec;
pub mod store;
pub mod template;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod text;
pub mod time;
pub mod user;
pub mod version;

pub use mesh_labels as label;
pub use mesh_route as route;
pub use orchestrate::{Obstacle, rollout};

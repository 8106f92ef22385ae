//! The deterministic core of the control plane: the cluster's replicated state machine, and every decision about it.
//! [`mesh_model`] defines the specs, objects and assignments that these decisions read and write.
//!
//! This crate does no I/O. It never reads a clock or generates random numbers, and it does not depend on tokio. Callers
//! pass in the current time and an [`Entropy`](mesh_model::id::Entropy) source, and timers are returned as `wake_at`
//! deadlines. The same inputs therefore always produce the same outputs, and a unit test can run a cluster of a thousand
//! nodes.
//!
//! `mesh-manager` runs this logic on the managers, `mesh-raft` replicates its transactions, and `mesh-agent` carries
//! out the resulting assignments on every node.
//!
//! Data flows through the modules in this order:
//!
//! 1. [`command`] validates a user's [spec](mesh_model::spec) and turns it into a transaction.
//! 2. [`store`] applies committed transactions to its tables and indexes. It makes no decisions.
//! 3. [`leader`] reacts to each change in four stages. `orchestrate` creates and replaces tasks, `allocate` gives them
//!    addresses, `scheduler` chooses their nodes, and `dispatch` computes each node's
//!    [assignments](mesh_model::assignment).
//! 4. [`status`] reads the store, and reports how far the cluster is from the specs, and why.
//!
//! [`features`] has the rules that span several of these steps, such as those for volumes, routes and backups. The
//! documentation of [`mesh_model::spec`] follows a spec field from the API to the task's process.

pub mod command;
pub mod features;
pub mod leader;
pub mod status;
pub mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

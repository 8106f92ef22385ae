//! The node agent, which runs inside `meshd` on every node.
//!
//! The agent receives assignments from a manager. It runs the assigned tasks through a [`mesh_runtime::Runtime`],
//! configures the node's network through `mesh_dataplane` and `mesh_dns`, and reports the status of each task back.
//!
//! - [`agent`] is the event loop. [`handle`] has its channels, and [`saved_state`] persists its state.
//! - [`session`] receives the assignments from a manager, and sends the reports.
//! - [`tasks`] decides the next step of each task.
//! - [`network`] computes the node's network and applies it.
//! - [`helpers`] supervises the encryption server and the proxies.
//! - [`host`] observes the machine and keeps its disk from filling up.
//!
//! # From a spec field to the runtime
//!
//! 1. [`session`] receives an assignment update and sends it to the event loop as [`handle::Event::Update`].
//! 2. [`tasks::state_machine::next`] selects the `Prepare` operation for the new task, and `agent/operations.rs` starts
//!    it.
//! 3. [`tasks::launch::launch`] converts the task's spec into a `TaskLaunch`.
//! 4. `Runtime::prepare` creates the container from the `TaskLaunch`. See `native/bundle.rs` and `docker/create.rs` in
//!    `mesh_runtime`.
//!
//! # From a failed health check to the load balancers
//!
//! 1. The task's `Prober` (`health/prober.rs` in `mesh_runtime`) triggers [`handle::Event::Health`].
//! 2. [`tasks::state_machine::TaskRun::serves`] becomes false, so this node removes the backend without waiting for a
//!    manager.
//! 3. The new status goes through the [`session::outbox`] and the [`session`] to the dispatcher
//!    (`rpc_services/dispatcher.rs` in `mesh_manager`), and the leader commits it.
//! 4. `dispatch/node_view.rs` in `mesh_core` clears `EndpointView::active` in the assignments of the other nodes.
//! 5. On each of those nodes, [`network::desired_network::desired_state`] omits the backend, and `Dataplane::apply`
//!    updates the eBPF maps.
//!
//! # From a crash of `meshd` to the clean-up
//!
//! 1. Tasks, interfaces, and pinned eBPF maps and links survive the crash and keep working.
//! 2. The next daemon (`active_node.rs` in `meshd`) calls `Dataplane::open`, which adopts the pins, and then
//!    [`agent::start`].
//! 3. `agent/takeover.rs` matches the saved state with the tasks that the runtime lists. Unknown tasks are removed once
//!    a manager confirms that they are not assigned to this node.
//! 4. The first `Dataplane::apply` reads the interfaces from the kernel. It deletes those that the desired network does
//!    not contain, and unpins their links. See `reconciler.rs` and `plan/devices.rs` in `mesh_dataplane`.
//!
//! # Example
//!
//! ```no_run
//! use mesh_agent::saved_state::SavedStateFile;
//! use mesh_agent::network::{desired_network, facts::LocalFacts};
//!
//! // Prints the VIPs that this node would configure from its saved assignments.
//! fn print_vips(file: &SavedStateFile, facts: &LocalFacts) {
//!     let saved = file.load().expect("cannot load the saved state");
//!     for vip in desired_network::desired_state(&saved.set, facts).vips {
//!         println!("{} has {} backends", vip.address, vip.backends.len());
//!     }
//! }
//! ```

pub mod agent;
pub mod handle;
pub mod helpers;
pub mod host;
pub mod network;
#[cfg(any(test, feature = "testing"))]
pub mod samples;
pub mod saved_state;
pub mod session;
pub mod tasks;

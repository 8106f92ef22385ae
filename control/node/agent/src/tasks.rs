//! The lifecycle of this node's tasks, from fetching an image to draining the last connection.

pub(crate) mod drain;
pub mod image_fetcher;
pub mod launch;
pub mod listeners;
pub(crate) mod managed_task;
mod secret_files;
pub mod state_machine;
pub(crate) mod unassigned;

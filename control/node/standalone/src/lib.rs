//! Supervises a node's standalone containers (`docker run`), which belong to no service.
//!
//! The agent ignores such a container, and the managers have no record of it. It gets its network by sharing the
//! namespace of an idle *sandbox* task, which the agent runs. For overlay networks and published ports, the managers
//! create the sandbox. Otherwise the agent creates it, so the container needs no manager.
//!
//! [`StandaloneContainers`] runs the containers of a node without a Docker Engine. On a node with an engine,
//! [`Attachments`] only provides the sandboxes. All state is in the runtime's task records, so it survives a restart of
//! meshd. The API server's handlers in `docker/standalone` and `docker/engine` call both.

mod attachments;
mod containers;
mod error;
mod sandbox;

pub use self::attachments::{Attachments, EngineContainers, SharedNetwork};
pub use self::containers::StandaloneContainers;
pub use self::error::StandaloneError;

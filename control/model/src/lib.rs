//! The data model of the control plane, which managers and nodes share.
//!
//! | Module | Contents |
//! |---|---|
//! | [`spec`] | The desired state that users request |
//! | [`object`] | The stored objects, each of which combines a spec with its state |
//! | [`assignment`] | The part of the cluster state that the leader sends to one node |
//! | [`id`], [`name`], [`port`], [`time`], [`version`] | The values from which those types are built |
//!
//! The other modules define the types of one subject each. A method belongs here if it needs only its object. Whatever
//! needs the store belongs in `mesh-core`, on which the agent and the runtime do not depend.
//!
//! This crate does no I/O, and never reads a clock or generates random numbers. Its types are persisted and sent between
//! nodes. [`mesh_encoding`] describes how to add a field without breaking them.

pub mod assignment;
pub mod balancing;
pub mod base36;
pub mod canary_analysis;
pub mod content;
pub mod data;
pub mod encryption;
pub mod engine_info;
pub mod format;
pub mod id;
pub mod image;
pub mod name;
pub mod object;
pub mod placement;
pub mod port;
pub mod runtime_support;
pub mod secret;
pub mod spec;
pub mod template;
pub mod text;
pub mod time;
pub mod user;
pub mod version;

pub use mesh_labels as label;
pub use mesh_route as route;

//! Handlers for standalone containers (`docker run`) on a node without a Docker Engine. [`mesh_standalone`] supervises
//! the containers.

pub mod attach;
pub mod handlers;

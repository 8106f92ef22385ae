//! How nodes talk: gRPC over mutual TLS, and what both sides of it need.
//!
//! A manager serves one endpoint ([`listener`]); nodes and other managers call it ([`client`]). The messages are
//! `proto/mesh.proto`; values of the core travel in versioned envelopes ([`envelope`]). Who may call what is decided by
//! the managers. This crate knows neither raft nor a runtime.

pub mod backoff;
pub mod byte_stream;
pub mod client;
pub mod clock;
pub mod descriptors;
pub mod entropy;
pub mod envelope;
pub mod error;
pub mod known_managers;
pub mod listener;
pub mod rediscovery;
#[cfg(test)]
mod testing;

use std::time::Duration;

/// The generated messages, clients and servers.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod proto {
    tonic::include_proto!("mesh.v1");

    /// The protocol, as a serialized `google.protobuf.FileDescriptorSet`.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/mesh.v1.descriptors"));
}

/// The largest message that is read, in bytes; an assignment of 10,000 endpoints is about 2 MB.
pub const MESSAGE_MAX: usize = 32 << 20;

/// The largest request of a machine that has not shown a certificate.
pub const JOIN_MESSAGE_MAX: usize = 64 << 10;

/// Names the node that an image comes from, in the head of the answer to `Images.Fetch`.
pub const IMAGE_SOURCE: &str = "mesh-image-source";

/// Images that a node gets from others at once.
pub const IMAGES_AT_ONCE: usize = 4;

/// The longest wait for the first bytes of an image: a Docker Engine writes all of it to a temporary directory before.
pub const IMAGE_BEGIN_TIMEOUT: Duration = Duration::from_mins(15);

/// Port that managers listen on for nodes.
pub const MANAGEMENT_PORT: u16 = 2377;

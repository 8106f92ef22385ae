//! A client that pulls manifests, configurations and layers from registries, following the OCI distribution specification
//! (<https://github.com/opencontainers/distribution-spec/blob/main/spec.md>), with Docker's logins and its settings for
//! certificates.
//!
//! A registry is not trusted. Documents are bounded, every answer has a time limit, and what has a digest is checked
//! against it: documents here, layers by the store that takes them.

mod challenge;
mod client;
mod connect;
mod error;
mod image_name;

pub use self::client::Registry;
pub use self::connect::DOCKER_DIR;
pub use self::error::RegistryError;
pub use self::image_name::ImageName;

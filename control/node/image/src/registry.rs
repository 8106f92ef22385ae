//! A client that pulls manifests, configurations and layers according to the OCI distribution specification
//! (<https://github.com/opencontainers/distribution-spec/blob/main/spec.md>). It uses Docker's credentials and
//! settings.
//!
//! A [`Registry`] tries each of its endpoints, which are the mirrors and then the registry itself. An endpoint follows
//! redirects, authenticates and honours rate limits.
//!
//! Registries are not trusted. Documents have a size limit and responses have a timeout. This module verifies the
//! digests of manifests and configurations, and the store verifies the digests of layers.

mod auth;
mod challenge;
mod client;
mod download;
mod endpoint;
mod error;
mod holds;
mod image_name;
mod settings;
mod tls;
mod transport;

pub use self::client::Registry;
pub use self::download::Download;
pub use self::error::RegistryError;
pub use self::image_name::ImageName;
pub use self::settings::DOCKER_DIR;

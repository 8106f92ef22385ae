//! The `mesh.*` labels, which carry the options for which Docker's API has no field.
//!
//! Each label is one entry in a [`labels!`] block. The key's constant, the typed field, the API's allow list, the
//! validation, the cluster version check and the row in `docs/reference/labels.md` all come from that entry. A spec
//! holds its labels as [`Parsed`], which parses them when they are set or decoded.
//!
//! meshd uses this crate as `mesh_model::label`, and clients use it as `mesh_api::label`.
//!
//! # Examples
//!
//! ```
//! use mesh_labels::{NodeValues, Parsed, WEIGHT};
//!
//! let labels = Parsed::<NodeValues>::from([(WEIGHT.to_owned(), "250".to_owned())]);
//! assert_eq!(labels.parsed().weight, 250);
//! ```

mod acme;
mod cluster;
mod container;
mod cron;
mod declaration;
mod duration;
mod gateway;
mod internal;
mod parsed;
mod requests;
mod route;
mod service;
mod standby;
mod value;

pub use self::acme::{LETS_ENCRYPT, LETS_ENCRYPT_STAGING};
pub use self::cluster::*;
pub use self::container::*;
pub use self::cron::{Overlap, Schedule};
pub use self::declaration::{
    Declaration, Declared, FromLabels, LabelError, PREFIX, Problem, Scope, route_option,
};
pub use self::duration::duration;
pub use self::gateway::*;
pub use self::internal::*;
pub use self::parsed::{Parsed, SCOPES, hint};
pub use self::route::*;
pub use self::service::*;
pub use self::standby::StandbyInterval;
pub use self::value::{Labels, Value, ValueError, excerpt};

/// The option of a bridge network that gives the default address of published ports.
pub const HOST_BINDING_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";

/// Returns whether the variable `name` selects a project's Compose files or its stack. A client reads such a variable
/// before it can know the stack's own variables.
pub fn selects_compose_project(name: &str) -> bool {
    matches!(
        name,
        "COMPOSE_FILE" | "COMPOSE_PATH_SEPARATOR" | "COMPOSE_PROJECT_NAME"
    )
}

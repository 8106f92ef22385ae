//! Merges override files and extended services, with the rules of either [`Dialect`].

mod compose;
mod swarm;

use serde_json::{Map, Value};

pub use self::compose::normalize;
use crate::Dialect;
use crate::keys::{FILE_KEYS, SERVICE, Shape};

type Fields = Map<String, Value>;

/// Merges the override file `over` into `base`.
pub fn merge(dialect: Dialect, base: &mut Fields, over: Fields) {
    match dialect {
        Dialect::Compose => compose::merge_fields(&Shape::Mapping(&FILE_KEYS), base, over),
        Dialect::Swarm => swarm::merge(base, over),
    }
}

/// Merges the overriding service definition `over` into `base`.
pub fn merge_service(dialect: Dialect, base: &mut Fields, over: Fields) {
    match dialect {
        Dialect::Compose => compose::merge_fields(&Shape::Mapping(&SERVICE), base, over),
        Dialect::Swarm => swarm::merge_service(base, over),
    }
}

//! The schema of a service's `build` section. Its unsupported keys cause an error only if the image is built.

use super::{Keys, Shape, key, keys, unsupported};

const BUILD_SEPARATELY: &str = "remove the key, or build the image yourself and deploy without --build";

pub const BUILD: Keys = keys(&[
    key("context", Shape::Text),
    key("dockerfile", Shape::Text),
    key("dockerfile_inline", Shape::Text),
    key("args", Shape::Variables),
    key("labels", Shape::Labels),
    key("additional_contexts", Shape::Labels),
    key("cache_from", Shape::StringList),
    key("cache_to", Shape::StringList),
    key("extra_hosts", Shape::Hosts),
    key("network", Shape::Text),
    key("no_cache", Shape::Boolean),
    key("platforms", Shape::StringList),
    key("pull", Shape::Boolean),
    key("secrets", Shape::Files),
    key("shm_size", Shape::Size),
    key("ssh", Shape::Labels),
    key("tags", Shape::StringList),
    key("target", Shape::Text),
    key("ulimits", Shape::Ulimits),
    unsupported("entitlements", BUILD_SEPARATELY),
    unsupported("isolation", BUILD_SEPARATELY),
    unsupported("no_cache_filter", BUILD_SEPARATELY),
    unsupported("privileged", BUILD_SEPARATELY),
    unsupported("provenance", BUILD_SEPARATELY),
    unsupported("sbom", BUILD_SEPARATELY),
]);

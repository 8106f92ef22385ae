//! Locates the programs and libraries that `.ci/setup` installs.

use std::env;
use std::path::{Path, PathBuf};

/// Returns the directory in which `.ci/setup` has installed the client library `name`.
pub fn library_dir(name: &str) -> PathBuf {
    let home = || Path::new(&std::env::var_os("HOME").unwrap()).join(".cache");
    std::env::var_os("XDG_CACHE_HOME")
        .map_or_else(home, PathBuf::from)
        .join("mesh/tools")
        .join(name)
}

/// Returns the path at which `.ci/setup clients` installs Traefik.
pub fn traefik() -> String {
    let cache = env::var("XDG_CACHE_HOME").unwrap_or_else(|_| env::var("HOME").unwrap() + "/.cache");
    format!("{cache}/mesh/tools/traefik/bin/traefik")
}

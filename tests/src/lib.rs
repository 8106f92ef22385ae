//! Helpers shared by the test programs under `tests/`.

use std::ops::{Deref, DerefMut};
use std::process::Child;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
// Cargo.toml lists these crates only for the features that they enable.
use {mesh_agent as _, stateright as _};

/// Returns `long` under `make test-full`, which sets `MESH_LONG`, and `short` otherwise.
///
/// Tests use it to choose how often they repeat a scenario.
pub fn count(short: usize, long: usize) -> usize {
    if std::env::var_os("MESH_LONG").is_some_and(|value| !value.is_empty()) {
        long
    } else {
        short
    }
}

/// Returns the path of the program `name` in `PATH`, to which the Makefile adds the servers that `.ci/setup` unpacks.
pub fn find_program(name: &str) -> Option<String> {
    let path = std::env::var_os("PATH")?;
    let file = std::env::split_paths(&path)
        .map(|folder| folder.join(name))
        .find(|file| file.is_file())?;
    Some(file.display().to_string())
}

/// Raises this process's soft limit on descriptors to the hard limit. A login shell allows only 1,024 by default.
pub fn raise_descriptor_limit() -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
}

/// A child process that is killed when the value is dropped.
pub struct KillOnDrop(pub Child);

impl Deref for KillOnDrop {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for KillOnDrop {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _may_have_exited = (self.0.kill(), self.0.wait());
    }
}

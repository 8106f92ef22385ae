//! A virtual cluster for tests.
//!
//! It runs the real store, commands and leader with fake agents on virtual time. The same seed always produces the same
//! run.

mod agent;
mod cluster;
mod disk;
mod helpers;
mod scheduler_harness;
mod spec;

pub use agent::{Behaviour, FakeAgent};
pub use cluster::{Sent, VirtualCluster};
pub use disk::{Disk, DiskCopy};
pub use helpers::scale_service;
pub use scheduler_harness::SchedulerHarness;
pub use spec::{init_request, join_request, network_spec, service_spec, volume};

use mesh_model::id::Entropy;

/// A deterministic random number generator (`SplitMix64`). The field is its seed and state.
#[derive(Debug, Clone)]
pub struct Seeded(pub u64);

/// Returns a proptest config that runs `PROPTEST_CASES` cases, or `default_cases` if that variable is unset. Failures
/// are not persisted to files.
#[cfg(test)]
pub(crate) fn cases(default_cases: u32) -> proptest::test_runner::Config {
    let from_env = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|cases| cases.parse().ok());
    let cases = from_env.unwrap_or(default_cases);
    proptest::test_runner::Config {
        cases,
        failure_persistence: None,
        ..Default::default()
    }
}

#[cfg(test)]
thread_local! {
    /// A counter of the work done since the last reset. Each task lookup in a store adds one, and so does each run of
    /// the scheduler's filters on a node.
    pub(crate) static WORK: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Adds one to [`WORK`]. Performance tests assert on this count instead of on elapsed time, so their result does not
/// depend on the machine.
#[cfg(test)]
pub(crate) fn count_work() {
    WORK.set(WORK.get() + 1);
}

impl Seeded {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

impl Entropy for Seeded {
    fn next_u128(&mut self) -> u128 {
        (u128::from(self.next_u64()) << 64) | u128::from(self.next_u64())
    }
}

//! End-to-end orchestration tests on virtual time. They run updates, rollbacks, drains and failures in a
//! [`mesh_core::testing::VirtualCluster`] and check invariants after every event.
//!
//! [`scenario`] runs random scenarios, one per seed. Set `SEEDS=n` to run `n` seeds, or `SEED=k` to replay and print
//! one. [`sweep`] runs combinations of update settings and faults. The invariants are in [`rules`].
//! [`disks`] runs random scenarios with volumes, and [`calendar`] with scheduled jobs. [`outages`] has only
//! faults of the control plane, and [`mounts`] has every way to write a mount. All four take the same variables.

// Allow panics throughout this crate, because all of it is test code. Clippy's own exemption covers only `#[test]`
// functions.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

mod calendar;
mod cron;
mod disks;
mod images;
mod mounts;
mod outages;
mod rules;
mod scenario;
mod sweep;

/// Number of random scenarios to run by default. With `MESH_LONG` set (`make test-full`), `SEEDS_LONG` applies instead.
const SEEDS: u64 = 100;
const SEEDS_LONG: u64 = 1_000;

fn from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

#[test]
fn random_scenarios_preserve_invariants() {
    if let Some(seed) = from_environment("SEED") {
        scenario::run(seed, true);
        return;
    }
    let default = if std::env::var_os("MESH_LONG").is_some() {
        SEEDS_LONG
    } else {
        SEEDS
    };
    let seeds = from_environment("SEEDS").unwrap_or(default);
    let broken = broken(seeds, |seed| scenario::run(seed, false));
    assert!(
        broken.is_empty(),
        "{}replay one with SEED=k: {broken:#?}",
        count(&broken, seeds)
    );
}

#[test]
fn tasks_never_start_without_acknowledged_writes() {
    if let Some(seed) = from_environment("SEED") {
        return disks::run(seed, &[], true);
    }
    let default = if std::env::var_os("MESH_LONG").is_some() {
        SEEDS_LONG
    } else {
        SEEDS
    };
    let seeds = from_environment("SEEDS").unwrap_or(default);
    let broken = broken(seeds, |seed| disks::run(seed, &[], false));
    assert!(
        broken.is_empty(),
        "{}replay one with SEED=k: {broken:#?}",
        count(&broken, seeds)
    );
}

#[test]
fn marker_survives_in_every_kind_of_mount() {
    if let Some(seed) = from_environment("SEED") {
        return mounts::run(seed, &[], true);
    }
    let rounds = if std::env::var_os("MESH_LONG").is_some() {
        100
    } else {
        10
    };
    let seeds = from_environment("SEEDS").unwrap_or(rounds * mounts::COMBINATIONS);
    let broken = broken(seeds, |seed| mounts::run(seed, &[], false));
    assert!(
        broken.is_empty(),
        "{}replay one with SEED=k: {broken:#?}",
        count(&broken, seeds)
    );
}

/// Checks the scenarios themselves, with services whose data is disposable.
#[test]
fn mount_scenarios_detect_lost_markers() {
    let label = [mesh_model::label::MOVE_WITHOUT_DATA];
    let broken = broken(mounts::COMBINATIONS, |seed| mounts::run(seed, &label, false));
    assert!(
        broken
            .values()
            .any(|message| message.contains("instead of marker")),
        "{broken:#?}"
    );
}

#[test]
fn control_plane_faults_stop_no_needed_task() {
    if let Some(seed) = from_environment("SEED") {
        return outages::run(seed, true);
    }
    let default = if std::env::var_os("MESH_LONG").is_some() {
        10_000
    } else {
        300
    };
    let seeds = from_environment("SEEDS").unwrap_or(default);
    let broken = broken(seeds, |seed| outages::run(seed, false));
    assert!(
        broken.is_empty(),
        "{}replay one with SEED=k: {broken:#?}",
        count(&broken, seeds)
    );
}

#[test]
fn year_of_schedules_repeats_and_hides_no_run() {
    if let Some(seed) = from_environment("SEED") {
        return calendar::run(seed);
    }
    let seeds = from_environment("SEEDS").unwrap_or(if std::env::var_os("MESH_LONG").is_some() {
        10
    } else {
        2
    });
    let broken = broken(seeds, calendar::run);
    assert!(
        broken.is_empty(),
        "{}replay one with SEED=k: {broken:#?}",
        count(&broken, seeds)
    );
}

/// Checks the scenarios themselves, with services that are allowed to leave their data behind.
#[test]
fn disk_scenarios_detect_lost_writes() {
    let broken = broken(10, |seed| {
        disks::run(seed, &[mesh_model::label::MOVE_WITHOUT_DATA], false);
    });
    assert!(
        broken
            .values()
            .any(|message| message.contains("instead of write")),
        "{broken:#?}"
    );
}

/// Calls `work` once for each number in `0..count`, in parallel on all cores. Returns the panic messages of the calls
/// that panicked, keyed by number.
fn broken(count: u64, work: impl Fn(u64) + Sync) -> BTreeMap<u64, String> {
    let (next, broken) = (AtomicU64::new(0), Mutex::new(BTreeMap::new()));
    let try_one = |number| {
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(number))).err()?;
        let text = panic.downcast_ref::<String>().cloned();
        Some(
            text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
                .unwrap_or_default(),
        )
    };
    let worker = || {
        while let Some(number) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|number| *number < count) {
            if let Some(text) = try_one(number) {
                broken
                    .lock()
                    .expect("mutex should not be poisoned")
                    .insert(number, text);
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(worker))));
    broken.into_inner().expect("mutex should not be poisoned")
}

fn count(broken: &BTreeMap<u64, String>, of: u64) -> String {
    format!("{} of {of} seeds violated an invariant; ", broken.len())
}

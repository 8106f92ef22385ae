//! Deterministic simulation of whole clusters in virtual time. A seed determines the entire run.
//!
//! Managers run the daemon's Raft code ([`mesh_raft::replica`]) and the real leader from [`mesh_core`], on disks that
//! lose unsynced writes in a crash. Agents are simplified models that run tasks in memory. The network drops, delays,
//! reorders and duplicates Raft messages, and can be partitioned. The checks in [`invariants`] run throughout.
//!
//! `make test` runs 32 seeds and `make test-full` runs 200. `SEEDS=n` runs `n` seeds, and `SEED=k` runs only seed `k`
//! and prints its report.

mod agent;
mod client;
mod disk;
mod fault;
mod injected_bugs;
mod invariants;
mod manager;
mod managers;
mod membership;
mod network;
mod plan;
mod quiescence;
mod report;
mod rng;
mod sessions;
mod stack;
mod surfaces;
mod world;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use invariants::Violation;
use plan::Plan;
use report::{Failure, Report};
use world::World;

fn from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

/// Runs one simulation with the parameters in `plan`. A panic in the code under test is returned as a `Failure`.
fn run_plan(plan: Plan) -> Result<Report, Failure> {
    let world = || World::new(plan).run();
    let panicked = |_| {
        Err(Failure {
            violation: Violation::Panic,
            trace: 0,
            events: 0,
        })
    };
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(world)).unwrap_or_else(panicked)
}

fn run(seed: u64) -> Result<Report, Failure> {
    run_plan(Plan::from_seed(seed))
}

/// Runs `seeds` on all cores, and starts no further seed after a failure. Returns the combined report of the successful
/// runs, and the failure with the lowest seed, if any.
fn first_failure(seeds: std::ops::Range<u64>) -> (Report, Option<(u64, Failure)>) {
    let next = AtomicU64::new(seeds.start);
    let failed: Mutex<Option<(u64, Failure)>> = Mutex::new(None);
    let total = Mutex::new(Report::default());
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || failed.lock().expect("the mutex should not be poisoned").is_some() {
                return;
            }
            match run(seed) {
                Ok(report) => total
                    .lock()
                    .expect("the mutex should not be poisoned")
                    .add(&report),
                Err(failure) => {
                    let mut failed = failed.lock().expect("the mutex should not be poisoned");
                    if failed.as_ref().is_none_or(|(other, _)| seed < *other) {
                        *failed = Some((seed, failure));
                    }
                }
            }
        }
    };
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        (0..cores).for_each(|_| drop(scope.spawn(work)));
    });
    (
        total.into_inner().expect("the mutex should not be poisoned"),
        failed.into_inner().expect("the mutex should not be poisoned"),
    )
}

/// Checks these invariants:
///
/// - No acknowledged write is lost.
/// - Each Raft term has at most one leader.
/// - The managers' stores are equal at the same log index.
/// - A task never returns to an earlier state.
/// - No address, VNI, endpoint ID or port is allocated twice.
/// - The rollout, the problems, `service ls` and the metrics agree on every service.
#[test]
fn invariants_hold_under_random_faults() {
    if let Some(seed) = from_environment("SEED") {
        match run(seed) {
            Ok(report) => println!("seed {seed}: {report}"),
            Err(failure) => panic!("seed {seed}: {failure}"),
        }
        return;
    }
    let count = from_environment("SEEDS").unwrap_or(mesh_tests::count(32, 200) as u64);
    let (total, failed) = first_failure(0..count);
    println!("{count} seeds: {total}");
    if let Some((seed, failure)) = failed {
        panic!("seed {seed}: {failure}\nreproduce with: make sim SEED={seed}");
    }
    total.assert_enough_activity(count);
}

#[test]
fn same_seed_produces_same_sequence_of_events() {
    if from_environment("SEED").is_some() {
        return;
    }
    for seed in [3, 4] {
        let first = run(seed).expect("the run should violate no invariant");
        let second = run(seed).expect("the run should violate no invariant");
        assert_eq!(first.trace, second.trace, "seed {seed}");
        assert_ne!(
            first.trace,
            run(seed + 2).expect("the run should violate no invariant").trace
        );
    }
}

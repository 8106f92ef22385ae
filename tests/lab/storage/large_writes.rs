//! Tests that a manager limits its in-memory history of store writes by size in bytes, and not only by number of
//! entries.

use serde_json::json;

use crate::support::call::{Outcome, call};
use crate::support::harness::{Lab, TIMEOUT};
use crate::support::processes::memory;

/// Number of times the config is created and removed.
const WRITES: u64 = 700;
/// Size of the config, in KiB.
const KILOBYTES: u64 = 400;

#[test]
#[ignore = "slow"]
fn leader_frees_memory_of_removed_configs() {
    let lab = Lab::up("large", 1);
    let (socket, manager) = (lab.socket(1), lab.daemon(1));
    let config =
        json!({"Name": "large", "Data": "eHh4".repeat(usize::try_from(KILOBYTES << 10).unwrap() / 3)});
    let before = memory(manager, "RssAnon:");
    for _ in 0..WRITES {
        for (method, path, body) in [
            ("POST", "/configs/create", Some(&config)),
            ("DELETE", "/configs/large", None),
        ] {
            let outcome = call(&socket, method, path, body, TIMEOUT);
            assert!(
                matches!(
                    outcome,
                    Outcome::Response {
                        status: 200..=299,
                        ..
                    }
                ),
                "{method} {path}: {outcome:?}"
            );
        }
    }
    let (grown, written) = (
        memory(manager, "RssAnon:").saturating_sub(before),
        WRITES * KILOBYTES,
    );
    println!("{written} kB were written and removed; the leader has grown by {grown} kB");
    assert!(
        grown < written / 2,
        "memory grew by {grown} kB after writing and removing {written} kB"
    );
}

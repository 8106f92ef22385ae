//! What a manager keeps of past writes is bounded in bytes, not only in their number.

use serde_json::json;

use crate::call::{Said, call};
use crate::harness::{Lab, PATIENCE};
use crate::strangers::memory;

/// Configs that are written and removed, and the size of each in kilobytes.
const WRITES: u64 = 700;
const KILOBYTES: u64 = 400;

#[test]
fn a_leader_forgets_what_was_removed() {
    let lab = Lab::up("large", 1);
    let (socket, manager) = (lab.socket(1), lab.daemon(1));
    let config =
        json!({"Name": "large", "Data": "eHh4".repeat(usize::try_from(KILOBYTES << 10).unwrap() / 3)});
    let before = memory(manager, "RssAnon:");
    for _ in 0..WRITES {
        for (method, path, body) in
            [("POST", "/configs/create", Some(&config)), ("DELETE", "/configs/large", None)]
        {
            let said = call(&socket, method, path, body, PATIENCE);
            assert!(matches!(said, Said::Answer { status: 200..=299, .. }), "{method} {path}: {said:?}");
        }
    }
    let (grown, written) = (memory(manager, "RssAnon:").saturating_sub(before), WRITES * KILOBYTES);
    println!("{written} kB were written and removed; the leader has grown by {grown} kB");
    assert!(grown < written / 2, "{grown} kB are kept of {written}");
}

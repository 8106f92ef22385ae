//! Tests how much kernel memory meshd's BPF maps use.

use std::collections::BTreeMap;
use std::fs;

use crate::support::harness::Lab;

/// Maximum total size of a lab node's BPF maps before any traffic, in bytes.
const NODE_MAX: u64 = 46 << 20;

/// Returns the memory use in bytes of each BPF map that the process `pid` has open, keyed by map ID. The values come
/// from the `memlock` field in `proc_pid_fdinfo(5)`.
fn maps(pid: i32) -> BTreeMap<u64, u64> {
    let field = |text: &str, name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
    };
    let open = fs::read_dir(format!("/proc/{pid}/fdinfo")).unwrap().flatten();
    let infos = open.filter_map(|entry| fs::read_to_string(entry.path()).ok());
    infos
        .filter_map(|info| Some((field(&info, "map_id:")?, field(&info, "memlock:")?)))
        .collect()
}

#[test]
fn bpf_maps_are_small_and_freed_when_node_leaves() {
    let lab = Lab::up("bpfmem", 2);
    let member = maps(lab.daemon(2));
    let bytes: u64 = member.values().sum();
    println!("{} maps of {} kB", member.len(), bytes >> 10);
    assert!(!member.is_empty() && bytes < NODE_MAX, "{member:?}");
    lab.ctl_on(2, &["swarm", "leave"]).ok();
    assert_eq!(
        maps(lab.daemon(2)),
        BTreeMap::new(),
        "maps remain after leaving the cluster"
    );
    lab.fault(&["term", "n2"]);
    lab.fault(&["start", "n2"]);
    assert_eq!(
        maps(lab.daemon(2)),
        BTreeMap::new(),
        "a node outside a cluster created maps at startup"
    );
}

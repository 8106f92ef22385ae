//! Runs the script behind `make demo` and checks its output. Also tests `meshctl lab up`.

use std::process::Command;
use std::time::Instant;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;

use crate::support::harness::{Lab, bin, lock_labs};

#[test]
fn demo_prints_expected_output_and_cleans_up() {
    let _turn = lock_labs();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/demo");
    let start = Instant::now();
    let output = Command::new(script).arg(bin()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}\n{errors}");
    for expected in [
        "client 192.0.2.200",
        "https://web.example.com/ at n3 -> web.",
        "failed=0 tasks=3",
        "non-zero exit (137)",
        "Down",
        "denied: 1",
        "mounts were removed",
    ] {
        assert!(
            text.contains(expected),
            "{expected:?} is missing from\n{text}\n{errors}"
        );
    }
    println!("the demo took {:?}", start.elapsed());
}

#[test]
#[ignore = "concerns only the lab"]
fn failed_lab_up_prints_daemon_log() {
    // `cat` acts as a daemon that fails. The first of its two lines of output names the option that it rejects.
    let up = Lab::reserve("upfails").shell("/", "MESH_MESHD=/bin/cat meshctl lab up --nodes 1");
    assert!(up.code == 1 && up.stderr.contains("--config"), "{up:?}");
    assert!(
        !up.stderr.contains("(see "),
        "the error refers to a deleted log: {up:?}"
    );
}

#[test]
#[ignore = "slow"]
fn lab_starts_in_mount_namespace_created_on_another_cpu() {
    let lab = Lab::reserve("nested");
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap();
    let cpus: Vec<_> = (0..CpuSet::count())
        .filter(|cpu| allowed.is_set(*cpu).unwrap())
        .collect();
    let (first, last) = (cpus[0], cpus[cpus.len() - 1]);
    // On Linux 6.18, one of the two orders gives the node's namespace a lower ID than the outer namespace.
    for (outer, inner) in [(first, last), (last, first)] {
        let script = "meshctl lab up --nodes 1 && meshctl lab down";
        lab.shell(
            "/",
            &format!("taskset -c {outer} unshare --mount taskset -c {inner} sh -c '{script}'"),
        )
        .ok();
    }
}

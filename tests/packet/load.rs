//! Tests that the kernel's verifier accepts the eBPF programs. Also tests that the compiled maps and programs match
//! their definitions in `mesh_abi`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use aya::Ebpf;
use aya::programs::ProgramError;
use mesh_abi::drop::DropReason;
use mesh_abi::{map, program};
use mesh_dataplane::LoadError;

use crate::loaded::{load_unmodified, object};

/// Maximum number of instructions that the verifier may process for each tc program in this test. The kernel's own
/// limit is one million. This value leaves room for older kernels: Linux 6.12 processes three times as many
/// instructions as Linux 7.3.
const VERIFIED_LIMIT: u32 = 100_000;

#[test]
fn verifier_accepts_programs_within_instruction_limit() {
    let mut ebpf = Ebpf::load(&object()).unwrap();
    for name in program::ALL {
        load_unmodified(&mut ebpf, name);
        let verified = ebpf
            .program(name)
            .unwrap()
            .info()
            .unwrap()
            .verified_instruction_count()
            .unwrap();
        println!("{name}: {verified} instructions verified");
        assert!(
            verified < VERIFIED_LIMIT,
            "{name} needs {verified} verified instructions, which exceeds the limit"
        );
    }
    load_unmodified(&mut ebpf, program::UPLINK_XDP);
    load_unmodified(&mut ebpf, program::UPLINK_XDP_GENERIC);
}

#[test]
fn load_error_shows_end_of_verifier_log() {
    let log = format!(
        "first line\n{}combined stack size of 4 calls is 544. Too large\n",
        "r0 = 0\n".repeat(100)
    );
    let source = ProgramError::LoadError {
        io_error: std::io::ErrorKind::PermissionDenied.into(),
        verifier_log: aya_obj::VerifierLog::new(log),
    };
    let message = LoadError::Refused {
        program: program::TASK_EGRESS,
        source,
    }
    .to_string();
    assert!(
        message.ends_with("is 544. Too large") && !message.contains("first line"),
        "{message}"
    );
}

#[test]
fn every_drop_reason_has_a_test() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("packet");
    let fixtures: String = fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file())
        // `BPF_PROG_TEST_RUN` cannot imitate a packet socket.
        .chain([folder.join("../dataplane/offload.rs")])
        .map(|path| fs::read_to_string(path).unwrap())
        .collect();
    let expected = |reason: &&DropReason| {
        let name = format!("DropReason::{reason:?}");
        fixtures
            .match_indices(&name)
            .any(|(at, _)| fixtures[at + name.len()..].starts_with([')', ',']))
    };
    let missed: Vec<_> = DropReason::ALL
        .iter()
        .filter(|reason| !expected(reason))
        .collect();
    assert_eq!(
        missed,
        Vec::<&DropReason>::new(),
        "these drop reasons have no test"
    );
}

#[test]
fn compiled_maps_and_programs_match_abi_definitions() {
    let ebpf = Ebpf::load(&object()).unwrap();
    let maps: BTreeSet<&str> = ebpf
        .maps()
        .map(|(name, _)| name)
        .filter(|name| !name.starts_with('.'))
        .collect();
    assert_eq!(maps, BTreeSet::from(map::ALL));
    let programs: BTreeSet<&str> = ebpf.programs().map(|(name, _)| name).collect();
    assert_eq!(
        programs,
        program::ALL
            .into_iter()
            .chain([program::UPLINK_XDP, program::UPLINK_XDP_GENERIC])
            .collect()
    );
}

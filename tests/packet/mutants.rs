//! Mutation tests for the eBPF programs. Each mutant is a bug that is injected by replacing text in the source code. At
//! least one packet test must detect the bug by failing.
//!
//! Building a mutant is slow, so only `make test-full` does it. Tests that use random packets are skipped.
//!
//! A mutant counts as caught only if most packet tests still pass. This shows that the object loads and that the
//! failures come from the injected bug.

#[path = "../../dataplane/build/ebpf.rs"]
mod build;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// A bug that mutation testing injects into the eBPF programs by replacing text in one source file.
struct Mutant {
    name: &'static str,
    file: &'static str,
    /// The original text, which must occur exactly once in the file.
    original: &'static str,
    replacement: &'static str,
}

const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "wrong IP checksum",
        file: "packet/nat.rs",
        original: "checksum::finish(u32::from(!check) + difference)",
        replacement: "checksum::finish(u32::from(!check) + difference + 1)",
    },
    Mutant {
        name: "transport checksum without the ports",
        file: "packet/nat.rs",
        original: "packet.skb.fix_checksum(check, ports, Cover::Body, udp)?;",
        replacement: "let _ = ports;",
    },
    Mutant {
        name: "absent UDP checksum filled in",
        file: "packet/skb.rs",
        original: "if optional {",
        replacement: "if false && optional {",
    },
    Mutant {
        name: "MSS written in host byte order",
        file: "packet/nat.rs",
        original: "&limit.to_be_bytes()",
        replacement: "&limit.to_le_bytes()",
    },
    Mutant {
        name: "outer source in the wrong byte order",
        file: "hooks/overlay.rs",
        original: "Be32::new((key >> 32) as u32)",
        replacement: "Be32::from_raw((key >> 32) as u32)",
    },
    Mutant {
        name: "no bound on the TCP header",
        file: "packet.rs",
        original: "self.tcp_len < 20 || u32::from(self.tcp_len) > self.rest()",
        replacement: "self.tcp_len < 20",
    },
    Mutant {
        name: "no bound on the total length",
        file: "packet.rs",
        original: "|| ETH_LEN + u32::from(self.total) > self.skb.len()",
        replacement: "",
    },
    Mutant {
        name: "source and destination swapped",
        file: "packet/nat.rs",
        original: "poke_addresses(packet.skb, new.src, new.dst, addresses)",
        replacement: "poke_addresses(packet.skb, new.dst, new.src, addresses)",
    },
    Mutant {
        name: "reverse entry lost",
        file: "conntrack.rs",
        original: "match opening(flow.get().kind).insert(&partner, mirrored, u64::from(BPF_NOEXIST)) {",
        replacement: "match Ok::<(), i32>(()) {",
    },
    Mutant {
        name: "reverse entry of a live flow overwritten",
        file: "conntrack.rs",
        original: "let over = own ||",
        replacement: "let over = now != 0 || own ||",
    },
    Mutant {
        name: "flow in TIME-WAIT taken over by another frontend",
        file: "conntrack.rs",
        original: "&& !flow.get().is_finished()",
        replacement: "",
    },
    Mutant {
        name: "SYN moves an established connection",
        file: "conntrack.rs",
        original: "if packet.is_syn() && (over || (opening &&",
        replacement: "if packet.is_syn() && (over || (true || opening &&",
    },
    Mutant {
        name: "connection closed by a spoofed reset",
        file: "conntrack.rs",
        original: "&& !flow.get().is_outside(true));",
        replacement: ");",
    },
    Mutant {
        name: "cached flow survives a map change",
        file: "conntrack/flow_cache.rs",
        original: "&& flow.get().generation == *GENERATION.get(0)?",
        replacement: "",
    },
    Mutant {
        name: "cached flow never expires",
        file: "conntrack/flow_cache.rs",
        original: "&& flow.get().since == cache_period()",
        replacement: "",
    },
    Mutant {
        name: "cached flow accepted from any node",
        file: "conntrack/flow_cache.rs",
        original: "flow.get().from == from",
        replacement: "(flow.get().from == from || key.origin & TUNNEL == TUNNEL)",
    },
    Mutant {
        name: "cached flow survives a new SYN",
        file: "conntrack/flow_cache.rs",
        original: "&& flow.get().epoch == FLOW_EPOCHS.get(index)?.get()",
        replacement: "",
    },
    Mutant {
        name: "cached flow ignores the TTL",
        file: "conntrack/flow_cache.rs",
        original: "as u8 >= MIN_TTL",
        replacement: "as u8 >= MIN_TTL - 1",
    },
    Mutant {
        name: "FIN handled by the flow cache",
        file: "conntrack/flow_cache.rs",
        original: "flags & (SYN | FIN | RST) != 0",
        replacement: "flags & (SYN | RST) != 0",
    },
    Mutant {
        name: "any node may send with a task's address",
        file: "hooks/overlay.rs",
        original: ".filter(|sender| sender.node == node)",
        replacement: ".filter(|_| node != Be32::ZERO)",
    },
    Mutant {
        name: "endpoint lookup confuses networks",
        file: "tunnel/overlay.rs",
        original: "ENDPOINTS.lookup(EndpointKey { vni, address })",
        replacement: "ENDPOINTS.lookup(EndpointKey { vni: vni.min(100), address })",
    },
    Mutant {
        name: "internal network allows egress",
        file: "hooks/egress.rs",
        original: "interface.flags & EGRESS != 0",
        replacement: "interface.flags & EGRESS < 2",
    },
    Mutant {
        name: "source address not checked",
        file: "hooks/task.rs",
        original: "if packet.src != interface.address {",
        replacement: "if packet.src == Be32::ZERO {",
    },
    Mutant {
        name: "reply to a forwarded request sent as if received locally",
        file: "lb/ingress_reply.rs",
        original: "if node == config.data_path_addr {",
        replacement: "if node != Be32::ZERO {",
    },
    Mutant {
        name: "any task reached through a published port",
        file: "hooks/ingress.rs",
        original: "if !backend.serves_port(frontend) {",
        replacement: "if backend.id == 0 {",
    },
    Mutant {
        name: "forged reply reaches a host process",
        file: "hooks/ingress.rs",
        original: "None if own_client =>",
        replacement: "None if false =>",
    },
    Mutant {
        name: "packet quoted in an ICMP error not rewritten",
        file: "packet/nat.rs",
        original: "skb.store(l4, &quote)?;",
        replacement: "",
    },
    Mutant {
        name: "ports of a first fragment not stored",
        file: "packet.rs",
        original: "let _ = FRAGMENTS.insert(self.fragment_key(), ports, 0);",
        replacement: "let _ = ports;",
    },
    Mutant {
        name: "any acknowledgement number establishes a flow",
        file: "conntrack.rs",
        original: "segment.has(ACK) && flow.get().is_proven_by(segment.ack)",
        replacement: "true",
    },
    Mutant {
        name: "SYN-ACK not tracked on the receiving node",
        file: "conntrack.rs",
        original: "if packet.flags & (SYN | FIN | RST) == 0 {",
        replacement: "if packet.flags & (FIN | RST) == 0 {",
    },
    Mutant {
        name: "no port is foreign",
        file: "ports.rs",
        original: "contains(&FOREIGN_PORTS, port)",
        replacement: "false",
    },
    Mutant {
        name: "egress port treated as foreign",
        file: "ports.rs",
        original: "!contains(&EGRESS_PORTS, port)",
        replacement: "true",
    },
    Mutant {
        name: "fragment treated as foreign",
        file: "ports.rs",
        original: "&& half(20) & FRAGMENTED.to_be() == 0",
        replacement: "",
    },
    Mutant {
        name: "IP options read as a foreign port",
        file: "ports.rs",
        original: "&& half(14) as u8 == 0x45",
        replacement: "",
    },
    Mutant {
        name: "ICMP error treated as foreign",
        file: "ports.rs",
        original: "protocol == TCP",
        replacement: "protocol != UDP",
    },
    Mutant {
        name: "probe reply treated as foreign",
        file: "ports.rs",
        original: "|| sport.get() == PROBE_PORT",
        replacement: "",
    },
];

/// Bugs that one particular test must detect, as the names of the bug and the test.
const DETECTORS: [(&str, &str); 7] = [
    (
        "egress port treated as foreign",
        "foreign::egress_flow_keeps_removed_port",
    ),
    (
        "absent UDP checksum filled in",
        "vip::vip_nat_preserves_absent_udp_checksum",
    ),
    (
        "no bound on the TCP header",
        "malformed::tcp_header_longer_than_packet_is_dropped",
    ),
    (
        "reverse entry of a live flow overwritten",
        "collisions::direct_connection_gets_new_source_port_if_it_collides_with_vip_flow",
    ),
    (
        "internal network allows egress",
        "egress::internal_network_rejects_egress",
    ),
    (
        "source address not checked",
        "malformed::spoofed_source_address_is_dropped",
    ),
    (
        "ports of a first fragment not stored",
        "fragments::all_fragments_to_vip_reach_backend",
    ),
];

#[test]
fn each_mutation_matches_source_code_exactly_once() {
    let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ebpf/programs/src");
    for mutant in MUTANTS {
        let source = fs::read_to_string(programs.join(mutant.file)).unwrap();
        assert_eq!(source.matches(mutant.original).count(), 1, "{}", mutant.name);
    }
}

#[test]
#[ignore = "builds the eBPF programs once for each mutant"]
fn packet_tests_fail_on_every_injected_bug() {
    let folder = Scratch::new();
    assert!(
        run_fixtures(&folder.build(None)).failed.is_empty(),
        "all fixtures should pass without mutants"
    );
    let missed: Vec<&str> = MUTANTS
        .iter()
        .filter(|mutant| !is_caught(&folder, mutant))
        .map(|mutant| mutant.name)
        .collect();
    assert_eq!(missed, Vec::<&str>::new(), "no fixture catches these mutants");
}

/// Builds an eBPF object with the bug in `mutant`, and returns whether the packet tests detect the bug.
///
/// The bug counts as detected if at least one test fails and most tests pass. If [`DETECTORS`] lists a test for the bug,
/// that test must fail.
fn is_caught(folder: &Scratch, mutant: &Mutant) -> bool {
    let Tally { passed, failed } = run_fixtures(&folder.build(Some(mutant)));
    println!(
        "{}: {passed} fixtures pass, and these fail: {failed:?}",
        mutant.name
    );
    let mut expected = DETECTORS.iter().filter(|(name, _)| *name == mutant.name);
    (1..passed).contains(&failed.len())
        && expected.all(|(_, fixture)| failed.iter().any(|name| name == fixture))
}

/// The outcome of running the packet tests once: the number of tests that passed, and the tests that failed.
struct Tally {
    passed: usize,
    failed: Vec<String>,
}

/// Runs the packet tests against the eBPF object at `object`, except for the mutation tests and the random tests.
fn run_fixtures(object: &Path) -> Tally {
    // `/proc/self/exe` refers to the running binary even if a concurrent build has replaced the file.
    let output = Command::new("/proc/self/exe")
        .args([
            "--skip",
            "mutants::",
            "--skip",
            "fuzz::",
            "--skip",
            "random_packets",
            "--color",
            "never",
        ])
        .env("MESH_EBPF_OBJECT", object)
        .env_remove("MESH_LONG")
        .env("RUST_BACKTRACE", "0")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let ending_in = |end| {
        text.lines()
            .filter_map(move |line| line.strip_prefix("test ")?.strip_suffix(end))
    };
    Tally {
        passed: ending_in(" ... ok").count(),
        failed: ending_in(" ... FAILED").map(String::from).collect(),
    }
}

/// A temporary copy of the eBPF programs' Cargo project and of its compiled dependencies.
struct Scratch(TempDir);

impl Scratch {
    fn new() -> Self {
        let temporary = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let folder = Self(TempDir::new_in(temporary).unwrap());
        let ebpf = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../ebpf")
            .canonicalize()
            .unwrap();
        fs::create_dir(folder.programs()).unwrap();
        copy(&ebpf.join("programs/Cargo.lock"), &folder.programs());
        let manifest = fs::read_to_string(ebpf.join("programs/Cargo.toml")).unwrap();
        // Make the copied manifest depend on the original `mesh-abi` crate. A copy of `mesh-abi` would not build,
        // because the crate inherits settings from the workspace.
        let abi = format!("path = \"{}\"", ebpf.join("abi").display());
        fs::write(
            folder.programs().join("Cargo.toml"),
            manifest.replace("path = \"../abi\"", &abi),
        )
        .unwrap();
        // Copy the build directory of the eBPF programs, so that their dependencies need not be compiled again. This
        // test runs as root, so it must not write to the original directory.
        copy(&temporary.with_file_name("ebpf"), folder.0.path());
        folder
    }

    fn programs(&self) -> PathBuf {
        self.0.path().join("programs")
    }

    /// Builds the eBPF programs with the bug in `mutant` injected. Returns the path of the object file.
    fn build(&self, mutant: Option<&Mutant>) -> PathBuf {
        copy(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join("../ebpf/programs/src"),
            &self.programs(),
        );
        if let Some(mutant) = mutant {
            let file = self.programs().join("src").join(mutant.file);
            fs::write(
                &file,
                fs::read_to_string(&file)
                    .unwrap()
                    .replace(mutant.original, mutant.replacement),
            )
            .unwrap();
        }
        build::compile(&self.programs(), &self.0.path().join("ebpf")).unwrap()
    }
}

/// Copies a file or a directory into `folder`. Preserves modification times, because cargo uses them to decide what to
/// rebuild.
fn copy(source: &Path, folder: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([source, folder])
            .status()
            .unwrap()
            .success()
    );
}

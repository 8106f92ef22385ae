//! Mutation tests: each mutant is one substitution in the programs' source, built as the daemon's object is,
//! and must fail a fixture.
//!
//! Building a mutant takes about 8 seconds of CPU time, so `make test` builds one object with a sample of
//! independent mutants. `make test-full` (`MESH_LONG`) builds each mutant separately and runs all fixtures on it.
//!
//! A mutant counts as caught when the altered object still loads and most fixtures hold: then it was the
//! behaviour that gave it away.

#[path = "../../dataplane/build/ebpf.rs"]
mod build;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// One fault, injected into one file.
struct Mutant {
    name: &'static str,
    file: &'static str,
    /// Occurs exactly once in the file.
    right: &'static str,
    wrong: &'static str,
}

const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "wrong IP checksum",
        file: "packet/nat.rs",
        right: "checksum::finish(u32::from(!check) + difference)",
        wrong: "checksum::finish(u32::from(!check) + difference + 1)",
    },
    Mutant {
        name: "transport checksum without the ports",
        file: "packet/nat.rs",
        right: "packet.skb.fix_checksum(check, ports, Cover::Body, udp)?;",
        wrong: "let _ = ports;",
    },
    Mutant {
        name: "absent UDP checksum made up",
        file: "packet/skb.rs",
        right: "if optional {",
        wrong: "if false && optional {",
    },
    Mutant {
        name: "segment size in the machine's byte order",
        file: "packet/nat.rs",
        right: "&limit.to_be_bytes()",
        wrong: "&limit.to_le_bytes()",
    },
    Mutant {
        name: "outer source in the wrong byte order",
        file: "hooks/overlay.rs",
        right: "Be32::new((key >> 32) as u32)",
        wrong: "Be32::from_raw((key >> 32) as u32)",
    },
    Mutant {
        name: "no bound on the TCP header",
        file: "packet.rs",
        right: "self.tcp_len < 20 || u32::from(self.tcp_len) > self.rest()",
        wrong: "self.tcp_len < 20",
    },
    Mutant {
        name: "no bound on the total length",
        file: "packet.rs",
        right: "|| ETH_LEN + u32::from(self.total) > self.skb.len()",
        wrong: "",
    },
    Mutant {
        name: "source and destination swapped",
        file: "packet/nat.rs",
        right: "poke_addresses(packet.skb, outer.src, outer.dst, addresses)",
        wrong: "poke_addresses(packet.skb, outer.dst, outer.src, addresses)",
    },
    Mutant {
        name: "reverse entry lost",
        file: "conntrack.rs",
        right: "match opening(flow.get().kind).insert(&partner, mirror(key, flow), u64::from(BPF_NOEXIST)) {",
        wrong: "match Ok::<(), i32>(()) {",
    },
    Mutant {
        name: "living reverse entry of another taken over",
        file: "conntrack.rs",
        right: "let over = own ||",
        wrong: "let over = now != 0 || own ||",
    },
    Mutant {
        name: "flow in TIME-WAIT taken over by another frontend",
        file: "conntrack.rs",
        right: "&& !flow.get().is_finished()",
        wrong: "",
    },
    Mutant {
        name: "SYN moves an established connection",
        file: "conntrack.rs",
        right: "if packet.is_syn() && (over || (opening &&",
        wrong: "if packet.is_syn() && (over || (true || opening &&",
    },
    Mutant {
        name: "connection ended by a stranger's reset",
        file: "conntrack.rs",
        right: "&& !flow.get().is_outside(true));",
        wrong: ");",
    },
    Mutant {
        name: "known flow that outlives a change",
        file: "conntrack/known_flows.rs",
        right: "&& flow.get().generation == *GENERATION.get(0)?",
        wrong: "",
    },
    Mutant {
        name: "known flow that outlives its connection",
        file: "conntrack/known_flows.rs",
        right: "&& flow.get().epoch == FLOW_EPOCHS.get(index)?.get()",
        wrong: "",
    },
    Mutant {
        name: "known flow whose end is not noted",
        file: "conntrack/known_flows.rs",
        right: "flags & (SYN | FIN | RST) != 0",
        wrong: "flags & (SYN | RST) != 0",
    },
    Mutant {
        name: "any node speaks for a task",
        file: "hooks/overlay.rs",
        right: ".filter(|sender| sender.node == node)",
        wrong: ".filter(|_| node != Be32::ZERO)",
    },
    Mutant {
        name: "networks not told apart",
        file: "tunnel/overlay.rs",
        right: "ENDPOINTS.lookup(EndpointKey { vni, address })",
        wrong: "ENDPOINTS.lookup(EndpointKey { vni: vni.min(100), address })",
    },
    Mutant {
        name: "internal network with a way out",
        file: "hooks/egress.rs",
        right: "interface.flags & EGRESS != 0",
        wrong: "interface.flags & EGRESS < 2",
    },
    Mutant {
        name: "source address not checked",
        file: "hooks/task.rs",
        right: "if packet.src != interface.address {",
        wrong: "if packet.src == Be32::ZERO {",
    },
    Mutant {
        name: "every node's reply taken for our own",
        file: "lb/ingress_reply.rs",
        right: "if node == config.data_path_addr {",
        wrong: "if node != Be32::ZERO {",
    },
    Mutant {
        name: "any task reached through a published port",
        file: "hooks/ingress.rs",
        right: "if !backend.is_behind(frontend) {",
        wrong: "if backend.id == 0 {",
    },
    Mutant {
        name: "invented reply to a process of the node",
        file: "hooks/ingress.rs",
        right: "None if own_client ||",
        wrong: "None if",
    },
    Mutant {
        name: "packet inside an ICMP error left as it was",
        file: "packet/nat.rs",
        right: "packet.skb.store(at, &after)?;",
        wrong: "packet.skb.store(at, &before)?;",
    },
    Mutant {
        name: "ports of a fragment forgotten",
        file: "packet.rs",
        right: "let _ = FRAGMENTS.insert(self.fragment_key(), ports, 0);",
        wrong: "let _ = ports;",
    },
    Mutant {
        name: "any number taken for a proof",
        file: "conntrack.rs",
        right: "said.has(ACK) && flow.get().is_proven_by(said.ack)",
        wrong: "true",
    },
    Mutant {
        name: "answer not noted where the request came in",
        file: "conntrack.rs",
        right: "if packet.flags & (SYN | FIN | RST) == 0 {",
        wrong: "if packet.flags & (FIN | RST) == 0 {",
    },
];

/// The mutants that `make test` tries, each with a fixture that catches it.
const SAMPLE: [(&str, &str); 6] = [
    ("absent UDP checksum made up", "vip::datagram_without_checksum_is_rewritten_without"),
    ("no bound on the TCP header", "aliens::tcp_header_longer_than_the_packet"),
    (
        "living reverse entry of another taken over",
        "collisions::direct_connection_beside_one_through_the_vip",
    ),
    ("internal network with a way out", "egress::an_internal_network_has_no_way_out"),
    ("source address not checked", "aliens::forged_address"),
    ("ports of a fragment forgotten", "fragments::both_go_to_the_backend_of_the_vip"),
];

/// Fixtures that run together with those of the sample, to show that the altered object still works otherwise.
const CONTROL: &str = "network::";

#[test]
fn every_mutant_has_its_place() {
    let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ebpf/programs/src");
    for mutant in MUTANTS {
        let source = fs::read_to_string(programs.join(mutant.file)).unwrap();
        assert_eq!(source.matches(mutant.right).count(), 1, "{}", mutant.name);
    }
}

#[test]
fn every_mutant_is_caught() {
    let folder = Scratch::new();
    let is_full_run = mesh_tests::count(SAMPLE.len(), MUTANTS.len()) == MUTANTS.len();
    if is_full_run {
        assert!(run_fixtures(&folder.build(&[]), &[]).failed.is_empty(), "the unaltered programs pass");
        let missed: Vec<&str> = MUTANTS
            .iter()
            .filter(|mutant| !are_caught(&folder, &[mutant], &[]))
            .map(|mutant| mutant.name)
            .collect();
        assert_eq!(missed, Vec::<&str>::new(), "mutants that no fixture catches");
    } else {
        let mutants = SAMPLE.map(|(name, _)| MUTANTS.iter().find(|mutant| mutant.name == name).unwrap());
        let filters: Vec<&str> = SAMPLE.iter().map(|(_, fixture)| *fixture).chain([CONTROL]).collect();
        assert!(are_caught(&folder, &mutants, &filters));
    }
}

/// Builds one object with all `mutants`. Returns whether some fixtures fail, including those that `SAMPLE` names for
/// these mutants, while most fixtures pass.
fn are_caught(folder: &Scratch, mutants: &[&Mutant], filters: &[&str]) -> bool {
    let Tally { passed, failed } = run_fixtures(&folder.build(mutants), filters);
    let names: Vec<&str> = mutants.iter().map(|mutant| mutant.name).collect();
    println!("{names:?}: {passed} fixtures pass, and these fail: {failed:?}");
    let mut expected = SAMPLE.iter().filter(|(name, _)| names.contains(name));
    (1..passed).contains(&failed.len())
        && expected.all(|(_, fixture)| failed.iter().any(|name| name == fixture))
}

/// The results of one run of the fixtures.
struct Tally {
    passed: usize,
    failed: Vec<String>,
}

/// Runs this test binary's fixtures with another object. Without `filters`, it runs all of them.
fn run_fixtures(object: &Path, filters: &[&str]) -> Tally {
    // The running file itself, even when a build has replaced it by name.
    let output = Command::new("/proc/self/exe")
        .args(["--skip", "mutants::", "--skip", "random_packets", "--color", "never"])
        .args(filters)
        .env("MESH_EBPF_OBJECT", object)
        .env("RUST_BACKTRACE", "0")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let ending_in = |end| text.lines().filter_map(move |line| line.strip_prefix("test ")?.strip_suffix(end));
    Tally {
        passed: ending_in(" ... ok").count(),
        failed: ending_in(" ... FAILED").map(String::from).collect(),
    }
}

/// A temporary copy of the programs' project and of its compiled dependencies.
struct Scratch(TempDir);

impl Scratch {
    fn new() -> Self {
        let temporary = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let folder = Self(TempDir::new_in(temporary).unwrap());
        let ebpf = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ebpf").canonicalize().unwrap();
        fs::create_dir(folder.programs()).unwrap();
        copy(&ebpf.join("programs/Cargo.lock"), &folder.programs());
        let manifest = fs::read_to_string(ebpf.join("programs/Cargo.toml")).unwrap();
        // The ABI belongs to the workspace and stays there.
        let abi = format!("path = \"{}\"", ebpf.join("abi").display());
        fs::write(folder.programs().join("Cargo.toml"), manifest.replace("path = \"../abi\"", &abi)).unwrap();
        // dataplane/build.rs has compiled the dependencies here. This test runs as root, so it must not write there.
        copy(&temporary.with_file_name("ebpf"), folder.0.path());
        folder
    }

    fn programs(&self) -> PathBuf {
        self.0.path().join("programs")
    }

    /// Builds the programs with `mutants` applied, and returns the object's path.
    fn build(&self, mutants: &[&Mutant]) -> PathBuf {
        copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../ebpf/programs/src"), &self.programs());
        for mutant in mutants {
            let file = self.programs().join("src").join(mutant.file);
            fs::write(&file, fs::read_to_string(&file).unwrap().replace(mutant.right, mutant.wrong)).unwrap();
        }
        build::compile(&self.programs(), &self.0.path().join("ebpf")).unwrap()
    }
}

/// Copies a file or a directory into `folder`. It keeps modification times, which cargo compares.
fn copy(source: &Path, folder: &Path) {
    assert!(Command::new("cp").arg("-a").args([source, folder]).status().unwrap().success());
}

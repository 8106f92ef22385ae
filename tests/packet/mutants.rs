//! Mutation tests: each mutant is one substitution in the programs' source, built as the daemon's object is,
//! and must fail a fixture.
//!
//! Each takes the time of a build, so `make test` tries a few of them, and `make test-long` (`MESH_LONG`) all.
//!
//! A mutant counts as caught when the altered object still loads and most fixtures hold: then it was the
//! behaviour that gave it away.

#[path = "../../dataplane/build/ebpf.rs"]
mod build;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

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
        file: "nat.rs",
        right: "checksum::finish(u32::from(!check) + difference)",
        wrong: "checksum::finish(u32::from(!check) + difference + 1)",
    },
    Mutant {
        name: "transport checksum without the ports",
        file: "nat.rs",
        right: "packet.skb.fix_checksum(check, ports, Cover::Body, udp)?;",
        wrong: "let _ = ports;",
    },
    Mutant {
        name: "absent UDP checksum made up",
        file: "skb.rs",
        right: "if optional {",
        wrong: "if false && optional {",
    },
    Mutant {
        name: "segment size in the machine's byte order",
        file: "nat.rs",
        right: "&limit.to_be_bytes()",
        wrong: "&limit.to_le_bytes()",
    },
    Mutant {
        name: "outer source in the wrong byte order",
        file: "tunnel.rs",
        right: "Be32::new((key >> 32) as u32)",
        wrong: "Be32::from_raw((key >> 32) as u32)",
    },
    Mutant {
        name: "no bound on the TCP header",
        file: "parse.rs",
        right: "self.tcp_len < 20 || u32::from(self.tcp_len) > self.rest()",
        wrong: "self.tcp_len < 20",
    },
    Mutant {
        name: "no bound on the total length",
        file: "parse.rs",
        right: "|| ETH_LEN + u32::from(self.total) > self.skb.len()",
        wrong: "",
    },
    Mutant {
        name: "source and destination swapped",
        file: "nat.rs",
        right: "poke_addresses(packet.skb, outer.src, outer.dst, addresses)",
        wrong: "poke_addresses(packet.skb, outer.dst, outer.src, addresses)",
    },
    Mutant {
        name: "reverse entry lost",
        file: "conntrack.rs",
        right: "match opening(flow.kind).insert(&partner, mirror(key, flow), u64::from(BPF_NOEXIST)) {",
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
        right: "&& !flow.is_finished()",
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
        right: "&& !flow.is_outside(true));",
        wrong: ");",
    },
    Mutant {
        name: "known flow that outlives a change",
        file: "known_flows.rs",
        right: "&& flow.generation == *GENERATION.get(0)?",
        wrong: "",
    },
    Mutant {
        name: "known flow that outlives its connection",
        file: "known_flows.rs",
        right: "&& flow.epoch == *FLOW_EPOCHS.get(index)?",
        wrong: "",
    },
    Mutant {
        name: "known flow whose end is not noted",
        file: "known_flows.rs",
        right: "flags & (SYN | FIN | RST) != 0",
        wrong: "flags & (SYN | RST) != 0",
    },
    Mutant {
        name: "any node speaks for a task",
        file: "tunnel.rs",
        right: ".filter(|sender| sender.node == node)",
        wrong: ".filter(|_| node != Be32::ZERO)",
    },
    Mutant {
        name: "networks not told apart",
        file: "overlay.rs",
        right: "ENDPOINTS.get(EndpointKey { vni, address })",
        wrong: "ENDPOINTS.get(EndpointKey { vni: vni.min(100), address })",
    },
    Mutant {
        name: "internal network with a way out",
        file: "egress.rs",
        right: "interface.flags & EGRESS != 0",
        wrong: "interface.flags & EGRESS < 2",
    },
    Mutant {
        name: "source address not checked",
        file: "task.rs",
        right: "if packet.src != interface.address {",
        wrong: "if packet.src == Be32::ZERO {",
    },
    Mutant {
        name: "every node's reply taken for our own",
        file: "ingress_reply.rs",
        right: "if node == config.data_path_addr {",
        wrong: "if node != Be32::ZERO {",
    },
    Mutant {
        name: "any task reached through a published port",
        file: "ingress.rs",
        right: "if !backend.is_behind(frontend) {",
        wrong: "if backend.id == 0 {",
    },
    Mutant {
        name: "invented reply to a process of the node",
        file: "ingress.rs",
        right: "None if own_client ||",
        wrong: "None if",
    },
    Mutant {
        name: "packet inside an ICMP error left as it was",
        file: "nat.rs",
        right: "packet.skb.store(at, &after)?;",
        wrong: "packet.skb.store(at, &before)?;",
    },
    Mutant {
        name: "ports of a fragment forgotten",
        file: "parse.rs",
        right: "let _ = FRAGMENTS.insert(self.fragment_key(), ports, 0);",
        wrong: "let _ = ports;",
    },
    Mutant {
        name: "any number taken for a proof",
        file: "conntrack.rs",
        right: "said.has(ACK) && flow.is_proven_by(said.ack)",
        wrong: "true",
    },
    Mutant {
        name: "answer not noted where the request came in",
        file: "conntrack.rs",
        right: "if packet.flags & (SYN | FIN | RST) == 0 {",
        wrong: "if packet.flags & (FIN | RST) == 0 {",
    },
];

/// Of this many mutants, `make test` tries one.
const STRIDE: usize = 5;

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
    folder.copy_programs();
    assert_eq!(run_fixtures(&folder.build()).failed, 0, "the unaltered programs pass");
    let stride = mesh_tests::count(STRIDE, 1);
    let tried = MUTANTS.iter().step_by(stride);
    let missed: Vec<&str> =
        tried.filter(|mutant| !is_caught(&folder, mutant)).map(|mutant| mutant.name).collect();
    assert_eq!(missed, Vec::<&str>::new(), "mutants that no fixture catches");
}

fn is_caught(folder: &Scratch, mutant: &Mutant) -> bool {
    let file = folder.programs().join("src").join(mutant.file);
    let source = fs::read_to_string(&file).unwrap();
    fs::write(&file, source.replace(mutant.right, mutant.wrong)).unwrap();
    let tally = run_fixtures(&folder.build());
    fs::write(&file, source).unwrap();
    println!("{}: {} of {} fixtures fail", mutant.name, tally.failed, tally.failed + tally.passed);
    tally.failed > 0 && tally.passed > tally.failed
}

/// What the fixtures said.
struct Tally {
    passed: usize,
    failed: usize,
}

/// Runs this test binary's fixtures with another object.
fn run_fixtures(object: &Path) -> Tally {
    // The running file itself, even when a build has replaced it by name.
    let output = Command::new("/proc/self/exe")
        .args(["--skip", "mutants::", "--skip", "random_packets", "--color", "never"])
        .env("MESH_EBPF_OBJECT", object)
        .env("RUST_BACKTRACE", "0")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let count =
        |what: &str| text.lines().filter(|line| line.starts_with("test ") && line.ends_with(what)).count();
    Tally { passed: count("... ok"), failed: count("... FAILED") }
}

/// A copy of the programs' project, removed at the end.
struct Scratch(PathBuf);

impl Scratch {
    fn new() -> Self {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("mutants");
        fs::create_dir_all(folder.join("programs/src")).unwrap();
        Self(folder)
    }

    fn programs(&self) -> PathBuf {
        self.0.join("programs")
    }

    fn copy_programs(&self) {
        let ebpf = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ebpf").canonicalize().unwrap();
        for entry in fs::read_dir(ebpf.join("programs/src")).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), self.programs().join("src").join(entry.file_name())).unwrap();
        }
        fs::copy(ebpf.join("programs/Cargo.lock"), self.programs().join("Cargo.lock")).unwrap();
        let manifest = fs::read_to_string(ebpf.join("programs/Cargo.toml")).unwrap();
        // The ABI belongs to the workspace and stays there.
        let abi = format!("path = \"{}\"", ebpf.join("abi").display());
        fs::write(self.programs().join("Cargo.toml"), manifest.replace("path = \"../abi\"", &abi)).unwrap();
    }

    fn build(&self) -> PathBuf {
        // Kept between runs, as the name of the folder is, so that only the programs are built.
        let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("mutants-target");
        build::compile(&self.programs(), &target).unwrap()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

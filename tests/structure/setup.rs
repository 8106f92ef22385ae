//! Runs `.ci/setup` on simulated machines. Their `PATH` contains only stubs and a few basic commands. The stub for the
//! `id` command reports an unprivileged user.

#[expect(dead_code, reason = "these tests only look for the linker")]
#[path = "../../dataplane/build/ebpf.rs"]
mod build;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use tempfile::TempDir;

const REAL_COMMANDS: [&str; 8] = ["bash", "ln", "mkdir", "mktemp", "mv", "rm", "sed", "touch"];
const TEST_TOOLS: &str = "ip nft curl runc docker-registry ethtool dig kdig busybox buildah netavark umoci musl-gcc \
     nginx python3 ps ssh sqlite3 sshd dockerd htpasswd pebble";
const BPF_CORE: &str = "libstd-rust-web-dev-bpf";

struct Machine {
    home: TempDir,
    variables: BTreeMap<&'static str, OsString>,
}

/// The result of one run of `.ci/setup`.
#[derive(Debug)]
struct Run {
    succeeded: bool,
    stderr: String,
    /// The command lines with which the script called the stubbed programs, one per line.
    calls: String,
}

impl Machine {
    /// Returns a simulated machine that has Rust and a C compiler, but not apt.
    fn without_apt() -> Self {
        let home = TempDir::new().unwrap();
        let bin = home.path().join("bin");
        fs::create_dir(&bin).unwrap();
        for name in REAL_COMMANDS {
            let path = env::var_os("PATH").unwrap();
            let real = env::split_paths(&path).map(|folder| folder.join(name)).find(|file| file.is_file());
            symlink(real.unwrap(), bin.join(name)).unwrap();
        }
        let log = home.path().join("calls");
        let variables = [("HOME", home.path().into()), ("PATH", bin.into()), ("STUB_LOG", log.into())].into();
        Self { home, variables }.with_commands("id sudo cc cargo rustup")
    }

    /// Returns a simulated machine on which apt offers the packages in `available`.
    fn with_apt(available: &[&str]) -> Self {
        let mut machine = Self::without_apt().with_commands("apt-get apt-cache dpkg-query dpkg-deb");
        machine.variables.insert("STUB_AVAILABLE", available.join(" ").into());
        machine
    }

    fn with_commands(self, names: &str) -> Self {
        for name in names.split(' ') {
            symlink(in_repository("tests/structure/setup_stub"), self.home.path().join("bin").join(name))
                .unwrap();
        }
        self
    }

    fn with_nightly_and_linker(self) -> Self {
        fs::create_dir_all(self.home.path().join("nightly/lib/rustlib/src/rust/library")).unwrap();
        self.with_commands("bpf-linker")
    }

    fn setup(&self, mode: &str) -> Run {
        let log = &self.variables["STUB_LOG"];
        fs::write(log, "").unwrap();
        let output = Command::new(in_repository(".ci/setup"))
            .arg(mode)
            .env_clear()
            .envs(&self.variables)
            .output()
            .unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        Run { succeeded: output.status.success(), stderr, calls: fs::read_to_string(log).unwrap() }
    }
}

impl Run {
    /// Returns the packages that `.ci/setup` installed. Asserts that the script succeeded and that every
    /// `apt-get install` had `--no-remove`.
    fn installed(&self) -> Vec<&str> {
        assert!(self.succeeded, "{self:#?}");
        let installs = self.calls.lines().filter_map(|call| Some(call.split_once("apt-get install ")?.1));
        installs
            .inspect(|arguments| assert!(arguments.contains("--no-remove"), "{arguments}"))
            .flat_map(|arguments| arguments.split(' ').filter(|word| !word.starts_with('-')))
            .collect()
    }

    fn assert_succeeded_without_root(&self) {
        assert!(
            self.succeeded && !self.calls.contains("sudo") && !self.calls.contains("apt-get"),
            "{self:#?}"
        );
    }
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

#[test]
fn setup_unpacks_rustc_into_cache_instead_of_installing_it() {
    let machine = Machine::with_apt(&[BPF_CORE]);
    assert_eq!(machine.setup("").installed(), ["iproute2", "nftables", "curl", "runc", "libllvm22"]);
    assert!(machine.home.path().join(".cache/mesh/tools/rust/bin/rustc").exists());
}

#[test]
fn docker_client_is_installed_only_when_missing() {
    let machine =
        |available| Machine::with_apt(available).with_nightly_and_linker().with_commands(TEST_TOOLS);
    assert_eq!(machine(&["docker-cli"]).setup("tests").installed(), ["docker-cli"]);
    assert_eq!(machine(&[]).setup("tests").installed(), ["docker.io"]);
    machine(&["docker-cli"]).with_commands("docker").setup("tests").assert_succeeded_without_root();
}

#[test]
fn grpc_libraries_are_installed_for_request_tests() {
    let machine = Machine::with_apt(&[]).with_nightly_and_linker().with_commands(TEST_TOOLS);
    let run = machine.with_commands("docker npm openssl").setup("requests");
    assert_eq!(run.installed(), ["nodejs", "python3-grpcio", "bpftool"]);
    assert!(run.calls.contains("@grpc/grpc-js@1."), "{run:#?}");
}

#[test]
fn nextest_is_built_once_if_missing() {
    for mode in ["check", "tests"] {
        let machine = Machine::with_apt(&[]).with_nightly_and_linker();
        assert!(machine.setup(mode).calls.contains("cargo install cargo-nextest"));
        assert!(!machine.setup(mode).calls.contains("cargo install"));
    }
}

#[test]
fn setup_needs_no_apt_packages_if_tools_are_already_installed() {
    for machine in [Machine::without_apt(), Machine::with_apt(&[])] {
        let machine = machine.with_nightly_and_linker().with_commands(TEST_TOOLS).with_commands("docker");
        machine.setup("tests").assert_succeeded_without_root();
    }
}

#[test]
fn setup_prints_instructions_for_tools_it_cannot_install() {
    for machine in [Machine::without_apt(), Machine::with_apt(&[])] {
        let run = machine.setup("");
        assert!(!run.succeeded && run.stderr.contains("rustup component add rust-src"), "{run:#?}");
    }
    let run = Machine::without_apt().with_nightly_and_linker().with_commands("ip curl runc").setup("");
    assert!(!run.succeeded && run.stderr.ends_with("packages: nftables\n"), "{run:#?}");
}

#[test]
fn ebpf_build_finds_bpf_linker_in_xdg_cache_home() {
    let mut machine = Machine::with_apt(&[BPF_CORE]);
    let cache = machine.home.path().join("elsewhere");
    machine.variables.insert("XDG_CACHE_HOME", cache.clone().into());
    assert!(machine.setup("").succeeded);
    let linker = build::linker(|name| machine.variables.get(name).cloned());
    assert_eq!(linker, Ok(cache.join("mesh/tools/bin/bpf-linker")));
}

#[test]
fn installing_lint_tools_does_not_need_root_if_toolchain_exists() {
    let unpacked = Machine::with_apt(&[BPF_CORE]);
    assert_eq!(unpacked.setup("lint").installed(), ["libllvm22"]);
    unpacked.setup("lint").assert_succeeded_without_root();

    let mut installed = Machine::with_apt(&[BPF_CORE]).with_commands("bpf-linker");
    installed.variables.insert("STUB_INSTALLED", format!("rustc-web {BPF_CORE}").into());
    installed.setup("lint").assert_succeeded_without_root();
}

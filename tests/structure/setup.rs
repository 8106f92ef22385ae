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

const REAL_COMMANDS: [&str; 9] = ["bash", "cp", "ln", "mkdir", "mktemp", "mv", "rm", "sed", "touch"];
const TEST_TOOLS: &str = "ip curl runc ethtool dig kdig busybox umoci musl-gcc python3 sqlite3 htpasswd openssl pebble \
     restic iptables mmdebstrap debian-archive-keyring docker cargo-nextest";
/// The programs of the tests whose packages contain or depend on a service.
const SERVERS: &str = "nft buildah docker-registry dockerd nginx ps ssh sshd";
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
            let real = env::split_paths(&path)
                .map(|folder| folder.join(name))
                .find(|file| file.is_file());
            symlink(real.unwrap(), bin.join(name)).unwrap();
        }
        // The home directory is also the checkout, in which a stub replaces the script that builds the images.
        let example = home.path().join("docs/examples/stack");
        fs::create_dir_all(&example).unwrap();
        symlink(
            in_repository("tests/structure/setup_stub"),
            example.join("images"),
        )
        .unwrap();
        symlink(in_repository(".ci"), home.path().join(".ci")).unwrap();
        let log = home.path().join("calls");
        let variables = [
            ("HOME", home.path().into()),
            ("MESH_SBIN", bin.clone().into()),
            ("PATH", bin.into()),
            ("STUB_LOG", log.into()),
        ]
        .into();
        Self { home, variables }.with_commands("id sudo cc cargo rustup")
    }

    /// Returns a simulated machine on which apt offers the packages in `available`.
    fn with_apt(available: &[&str]) -> Self {
        let mut machine =
            Self::without_apt().with_commands("apt-get apt-cache dpkg-query dpkg-deb tar ldd patchelf");
        machine
            .variables
            .insert("STUB_AVAILABLE", available.join(" ").into());
        machine
    }

    fn with_commands(self, names: &str) -> Self {
        for name in names.split(' ') {
            symlink(
                in_repository("tests/structure/setup_stub"),
                self.home.path().join("bin").join(name),
            )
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
        let output = Command::new(self.home.path().join(".ci/setup"))
            .arg(mode)
            .env_clear()
            .envs(&self.variables)
            .output()
            .unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        Run {
            succeeded: output.status.success(),
            stderr,
            calls: fs::read_to_string(log).unwrap(),
        }
    }
}

impl Run {
    /// Returns the packages that `.ci/setup` installed. Asserts that the script succeeded and that every
    /// `apt-get satisfy` had `--no-remove`.
    fn installed(&self) -> Vec<&str> {
        assert!(self.succeeded, "{self:#?}");
        let installs = self
            .calls
            .lines()
            .filter_map(|call| Some(call.split_once("apt-get satisfy ")?.1));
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
    assert_eq!(
        machine.setup("").installed(),
        ["libllvm23", "iproute2", "curl", "runc", "libserver1"]
    );
    assert!(
        machine
            .home
            .path()
            .join(".cache/mesh/tools/rust/bin/rustc")
            .exists()
    );
}

#[test]
fn servers_are_unpacked_once_and_never_installed() {
    let machine = Machine::with_apt(&[])
        .with_nightly_and_linker()
        .with_commands(TEST_TOOLS);
    let run = machine.setup("tests");
    assert!(
        run.installed().iter().all(|package| *package == "libserver1"),
        "{run:#?}"
    );
    assert!(
        run.calls.contains("reject-services") && !run.calls.contains("policy-rc.d"),
        "{run:#?}"
    );
    for server in SERVERS.split(' ') {
        assert!(
            machine
                .home
                .path()
                .join(".cache/mesh/tools/bin")
                .join(server)
                .exists(),
            "{server}"
        );
    }
    machine.setup("tests").assert_succeeded_without_root();
}

#[test]
fn apt_hook_rejects_packages_with_services() {
    let machine = Machine::with_apt(&[]);
    for (postinst, accepted) in [
        ("ldconfig", true),
        ("deb-systemd-helper enable a", false),
        ("update-rc.d a defaults", false),
    ] {
        fs::write(machine.home.path().join("a.deb"), postinst).unwrap();
        let mut hook = Command::new("bash");
        hook.args(["-c", "~/.ci/reject-services <<<~/a.deb"])
            .envs(&machine.variables);
        assert_eq!(hook.output().unwrap().status.success(), accepted, "{postinst}");
    }
}

#[test]
fn demo_and_test_stop_early_on_unsuitable_machine() {
    let stubs = TempDir::new().unwrap();
    for name in ["cargo", "rustc", "sudo", "unshare", "findmnt"] {
        symlink("/bin/false", stubs.path().join(name)).unwrap();
    }
    let path = format!("{}:{}", stubs.path().display(), env::var("PATH").unwrap());
    for target in ["demo", "test"] {
        let mut make = Command::new("make");
        make.arg(target)
            .current_dir(in_repository(""))
            .env_clear()
            .env("PATH", &path);
        let output = make.output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && !stderr.contains("setup"), "{stderr}");
        assert!(
            ["Rust 1.", "make check"].iter().all(|hint| stderr.contains(hint)),
            "{stderr}"
        );
    }
}

#[test]
fn grpc_libraries_are_installed_for_request_tests() {
    let machine = Machine::with_apt(&[])
        .with_nightly_and_linker()
        .with_commands(TEST_TOOLS);
    let run = machine
        .with_commands(SERVERS)
        .with_commands("npm")
        .setup("requests");
    assert_eq!(run.installed(), ["nodejs", "python3-grpcio", "bpftool"]);
    assert!(run.calls.contains("@grpc/grpc-js@1."), "{run:#?}");
}

#[test]
fn nextest_is_built_once_if_download_fails() {
    for mode in ["check", "tests"] {
        let machine = Machine::with_apt(&[])
            .with_nightly_and_linker()
            .with_commands("curl");
        assert!(machine.setup(mode).calls.contains("cargo install cargo-nextest"));
        assert!(!machine.setup(mode).calls.contains("cargo install"));
    }
}

#[test]
fn setup_needs_no_apt_packages_if_tools_are_already_installed() {
    for machine in [Machine::without_apt(), Machine::with_apt(&[])] {
        let machine = machine
            .with_nightly_and_linker()
            .with_commands(TEST_TOOLS)
            .with_commands(SERVERS);
        machine.setup("tests").assert_succeeded_without_root();
    }
}

#[test]
fn setup_prints_instructions_for_tools_it_cannot_install() {
    for machine in [Machine::without_apt(), Machine::with_apt(&[])] {
        let run = machine.setup("");
        assert!(
            !run.succeeded && run.stderr.contains("rustup component add rust-src"),
            "{run:#?}"
        );
    }
    let run = Machine::without_apt()
        .with_nightly_and_linker()
        .with_commands("ip curl runc")
        .setup("");
    assert!(
        !run.succeeded && run.stderr.ends_with("packages: nftables\n"),
        "{run:#?}"
    );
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
    let mut unpacked = Machine::with_apt(&[BPF_CORE]);
    let run = unpacked.setup("lint");
    assert_eq!(run.installed(), ["libllvm23"]);
    assert!(run.calls.contains("--features llvm-23"), "{run:#?}");
    unpacked.variables.insert("STUB_INSTALLED", "libllvm23".into());
    unpacked.setup("lint").assert_succeeded_without_root();

    let mut installed = Machine::with_apt(&[BPF_CORE]).with_commands("bpf-linker");
    installed
        .variables
        .insert("STUB_INSTALLED", format!("libllvm23 rustc-web {BPF_CORE}").into());
    installed.setup("lint").assert_succeeded_without_root();
}

//! Compares the container environment of the native runtime with that of a real Docker Swarm. A probe program runs in a
//! container on each side and prints facts about its environment.
//!
//! The same `docker` command line creates each service on both sides. Options that Swarm services lack are compared
//! with `docker run` instead.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::harness::{CmdOutput, Lab};

/// The `docker service create` options to compare, one service per entry. `DIR` is a placeholder for a directory on the
/// node.
const SERVICE_OPTIONS: [&str; 33] = [
    "",
    "--user web",
    "--user 1000",
    "--user 1000:1001 --group logs --group 77",
    "--user web:staff --workdir /not/there",
    "--user web --cap-add NET_ADMIN",
    "--user web --tty",
    "--tty",
    "--init",
    "--init --read-only --user web",
    "--read-only",
    "--hostname box --env A=b --env HOME=/home --env PATH=/bin",
    "--entrypoint /probe",
    "--cap-drop ALL",
    "--cap-drop ALL --cap-add NET_BIND_SERVICE",
    "--cap-add SYS_ADMIN",
    "--cap-add SYS_PTRACE --cap-add SYS_NICE --cap-add SYS_TIME",
    "--cap-add MKNOD --cap-drop NET_RAW",
    "--limit-memory 16M",
    "--limit-memory 512M --limit-cpu 0.5 --limit-pids 50",
    "--reserve-memory 16M --reserve-cpu 0.1",
    "--ulimit nofile=100:200 --ulimit core=5:5 --ulimit nproc=900",
    "--sysctl net.core.somaxconn=77 --sysctl kernel.shmmax=4096000",
    "--mount type=volume,target=/data",
    "--mount type=volume,source=named,target=/data,readonly --user web",
    "--mount type=volume,target=/data,volume-nocopy --mount type=volume,target=/empty",
    "--mount type=volume,source=bound,target=/data,volume-opt=type=none,volume-opt=o=bind,volume-opt=device=DIR/volume",
    "--mount type=bind,source=DIR/bind,target=/data,readonly",
    "--mount type=bind,source=/dev/null,target=/etc/masked",
    "--mount type=tmpfs,target=/data",
    "--mount type=tmpfs,target=/dev/shm,tmpfs-size=1M --mount type=tmpfs,target=/cache,tmpfs-mode=750",
    "--secret source=key,uid=33,gid=44,mode=0440",
    "--host db:10.0.0.9 --dns-search example.test --dns-option ndots:2",
];

/// The `docker run` options that Swarm services do not support. Each is passed to `meshctl service create`, and the
/// resulting container is compared with a container from `docker run`.
const RUN_OPTIONS: [&str; 6] = [
    "--privileged",
    "--shm-size 128m",
    "--device /dev/loop-control:/dev/extra:r",
    "--security-opt no-new-privileges --user web",
    "--security-opt seccomp=unconfined",
    "--security-opt seccomp=DIR/profile.json",
];

/// Prefixes of the probe program's output lines that may differ between Docker and the native runtime. The probe
/// program prints facts about the container that it runs in. `docs/concepts/runtimes.md` explains each difference.
const KNOWN_DIFFERENCES: [&str; 14] = [
    "env MESH_",
    "content /etc/resolv.conf",
    "content /etc/hosts 172.",
    "content /etc/hosts 127.0.0.1 ID",
    "content /etc/hosts 127.0.0.1 box",
    "content /sys/fs/cgroup/devices/devices.list c 5:1 ",
    "mount /etc/hosts ",
    "mount /etc/hostname ",
    "mount /etc/resolv.conf ",
    "mount /run/secrets/key size=",
    "mount /sbin/docker-init ",
    "mount /proc/interrupts ",
    "mount /sys/devices/",
    "propagation ",
];

/// Returns whether `line`, a fact about a container's environment, is allowed to differ between Docker and the native
/// runtime. `options` are the options with which the service was created.
fn is_known_difference(line: &str, options: &str) -> bool {
    let (kind, rest) = line.split_once(' ').unwrap_or_default();
    match (
        kind,
        rest.split(' ').next().and_then(|number| number.parse().ok()),
    ) {
        // Allow differences in `RLIMIT_CORE` (4) and `RLIMIT_NOFILE` (7), unless the service was created with
        // `--ulimit`.
        ("rlimit", Some(4 | 7)) => !options.contains("--ulimit"),
        // Socket families from 38 (`AF_ALG`) upwards may differ. The x86-64 system calls listed here may
        // differ too, because Docker 20.10 and Docker 28 filter them differently.
        ("family", Some(38..)) | ("syscall", Some(303 | 310 | 311 | 329..=331 | 425..=427 | 450..=466)) => {
            true
        }
        _ if line.contains("/pids.max") => !options.contains("pids"),
        _ => KNOWN_DIFFERENCES.iter().any(|prefix| line.starts_with(prefix)),
    }
}

/// One of the two systems whose containers the test compares: Docker Swarm or the native runtime.
struct Side {
    socket: PathBuf,
    dir: PathBuf,
}

impl Side {
    fn new(socket: PathBuf, dir: PathBuf, image: &Path) -> Self {
        for name in ["volume", "bind"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        let profile = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
            {"names": ["adjtimex", "clock_adjtime"], "action": "SCMP_ACT_ERRNO"},
            {"names": ["mknodat"], "action": "SCMP_ACT_ERRNO", "excludes": {"caps": ["CAP_MKNOD"]}}]}"#;
        fs::write(dir.join("profile.json"), profile).unwrap();
        let side = Self { socket, dir };
        side.docker(&format!("import -c CMD=[\"/probe\"] {} probe:1", image.display()))
            .ok();
        side.docker("secret create key DIR/profile.json").ok();
        side
    }

    fn arguments(&self, line: &str) -> Vec<String> {
        let arguments = line
            .split_whitespace()
            .map(|argument| argument.replace("CMD=", "CMD "));
        arguments
            .map(|argument| argument.replace("DIR", self.dir.to_str().unwrap()))
            .collect()
    }

    fn docker(&self, line: &str) -> CmdOutput {
        let host = format!("unix://{}", self.socket.display());
        Command::new("docker")
            .args(["-H", &host])
            .args(self.arguments(line))
            .output()
            .unwrap()
            .into()
    }

    /// Waits for the probe program in the container of `service` to finish. Returns the program's output, which
    /// describes the container's environment.
    fn output(&self, lab: &Lab, service: &str) -> String {
        lab.wait(
            &format!("service {service} at {} to complete", self.socket.display()),
            || {
                let tasks = self.docker(&format!("service ps --no-trunc {service}")).ok();
                assert!(
                    !tasks.contains("Failed") && !tasks.contains("Rejected"),
                    "{tasks}"
                );
                tasks.contains("Complete").then_some(())
            },
        );
        self.docker(&format!("service logs --raw {service}")).ok()
    }
}

/// Compiles the probe program, which prints facts about its container. Returns the path of an archive with the files of
/// the program's image.
fn build_image(dir: &Path) -> PathBuf {
    let (root, archive) = (dir.join("root"), dir.join("image.tar"));
    fs::create_dir_all(root.join("etc")).unwrap();
    let run = |command: &mut Command| CmdOutput::from(command.output().unwrap()).ok();
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/lab/containers/native_runtime/probe.c"
    );
    run(Command::new("gcc")
        .args(["-static", source, "-o"])
        .arg(root.join("probe")));
    for copy in ["setuid", "filecaps"] {
        fs::copy(root.join("probe"), root.join(copy)).unwrap();
    }
    fs::write(
        root.join("etc/passwd"),
        "root:x:0:0::/root:/bin/sh\nweb:x:33:44::/srv:/bin/sh\n",
    )
    .unwrap();
    fs::write(
        root.join("etc/group"),
        "root:x:0:root\nlogs:x:50:web\nstaff:x:51:\n",
    )
    .unwrap();
    run(Command::new(root.join("probe")).arg("image").arg(&root));
    run(Command::new("tar")
        .args(["--xattrs", "--xattrs-include=security.capability", "-cf"])
        .arg(&archive)
        .arg("-C")
        .arg(&root)
        .arg("."));
    archive
}

/// Splits the output of the program that inspects a container's environment into lines. Replaces the container's
/// generated host name with a placeholder.
fn facts(output: &str) -> BTreeSet<String> {
    assert_eq!(output.lines().last().map(str::trim_end), Some("done"), "{output}");
    let hostname = output
        .lines()
        .find_map(|line| line.strip_prefix("hostname "))
        .unwrap()
        .trim_end();
    let generated = if hostname.len() == 12 { hostname } else { "ID" };
    output
        .lines()
        .map(|line| line.trim_end().replace(generated, "ID").replace('\t', " "))
        .collect()
}

#[test]
#[ignore = "slow"]
fn native_task_environment_matches_docker() {
    let lab = Lab::native("parity");
    lab.start_default_engine(1);
    lab.docker(&[
        "swarm",
        "init",
        "--listen-addr",
        "127.0.0.1:12377",
        "--advertise-addr",
        "127.0.0.1:12377",
    ]);
    let dir = lab.disk(1).join("parity");
    let image = build_image(&dir);
    let swarm = Side::new(lab.engine_socket(), dir.join("swarm"), &image);
    let native = Side::new(lab.socket(1), dir.join("native"), &image);

    let mut differences = Vec::new();
    let mut compare = |options: &str, theirs: &str, ours: &str| {
        // In a task, `localhost` is only 127.0.0.1 (docs/concepts/ipv6.md).
        let theirs = facts(&theirs.replace("::1\tlocalhost ", "::1\t"));
        let ours = facts(ours);
        for line in theirs.symmetric_difference(&ours) {
            if !is_known_difference(line, options) {
                let side = if ours.contains(line) { "native" } else { "docker" };
                differences.push(format!("[{options}] only {side}: {line}"));
            }
        }
    };
    let create = "service create -d --no-resolve-image --restart-condition none --name";
    for (number, options) in SERVICE_OPTIONS.iter().enumerate() {
        for side in [&swarm, &native] {
            side.docker(&format!("{create} s{number} {options} probe:1")).ok();
        }
    }
    for (number, options) in SERVICE_OPTIONS.iter().enumerate() {
        let name = format!("s{number}");
        compare(options, &swarm.output(&lab, &name), &native.output(&lab, &name));
    }
    for (number, options) in RUN_OPTIONS.iter().enumerate() {
        let arguments = native.arguments(&format!("{create} r{number} {options} probe:1"));
        lab.ctl(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
            .ok();
        let ours = native.output(&lab, &format!("r{number}"));
        let theirs = swarm.docker(&format!("run --rm {options} probe:1"));
        // Docker 20.10 cannot start a privileged container if the host itself lacks a capability. In that case there is
        // nothing to compare with, so only check the native runtime's output.
        if *options == "--privileged" && theirs.stderr.contains("unable to apply caps") {
            assert!(
                ours.contains("devices.list a *:* rwm") == ours.contains("devices.list")
                    && ours.contains("Seccomp:\t0"),
                "{ours}"
            );
        } else {
            compare(options, &theirs.ok(), &ours);
        }
    }
    assert!(differences.is_empty(), "\n{}", differences.join("\n"));
}

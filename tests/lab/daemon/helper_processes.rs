//! Tests the confinement and the supervision of the helper processes.

use std::fs;
use std::net::SocketAddrV4;
use std::os::unix::process::CommandExt;
use std::process::Command;

use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::dns_client::query;
use crate::support::encryption::deploy;
use crate::support::gateway::{HOST, URL, wait_served};
use crate::support::harness::{Lab, bin, node_name};
use crate::support::processes::{has_exited, pid};
use crate::support::traffic::whoami;

/// The name, UID and memory limit of each helper.
const HELPERS: [(&str, u32, u32); 4] = [
    ("dns", 65_531, 1 << 30),
    ("encryption", 65_533, 512 << 20),
    ("gateway", 65_529, 1 << 30),
    ("request-proxy", 65_528, 1 << 30),
];
/// A DNS record type that only the DNS server answers.
const TXT: u16 = 16;

/// The worker n2 of a lab with an encrypted network.
struct Worker {
    lab: Lab,
    own_task: String,
    /// The ID of the task on n1, and the address of the worker's task.
    route: (String, SocketAddrV4),
}

impl Worker {
    fn new(lab: Lab) -> Self {
        let route = deploy(&lab);
        lab.must(&format!(
            "service update -d --protocol 80/http --label-add mesh.https={HOST}:80 web"
        ));
        let own_task = lab
            .running("web")
            .into_iter()
            .find(|task| task.node == 2)
            .unwrap()
            .id;
        Self { lab, own_task, route }
    }

    /// Waits until all helpers serve and none is in `replaced`, and returns their process IDs.
    fn serving(&self, replaced: &[Pid]) -> [Pid; 4] {
        let Self {
            lab,
            own_task,
            route: (caller, target),
        } = self;
        let pids = HELPERS.map(|(name, ..)| {
            lab.wait(&format!("a new {name} server"), || {
                pid(lab, 2, name).filter(|pid| !replaced.contains(pid))
            })
        });
        lab.wait("a response over the encrypted network", || {
            lab.inside_task(1, caller, || whoami(*target)).ok()
        });
        lab.wait("a DNS answer", || {
            (lab.inside_task(2, own_task, || query("web", TXT)).0 == 0).then_some(())
        });
        wait_served(lab, [2], URL);
        lab.wait("the previous helpers to exit", || {
            replaced.iter().all(has_exited).then_some(())
        });
        pids
    }
}

fn entries(pid: Pid, directory: &str) -> impl Iterator<Item = std::path::PathBuf> {
    fs::read_dir(format!("/proc/{pid}/{directory}"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
}

#[test]
fn every_thread_of_every_helper_is_confined() {
    let worker = Worker::new(Lab::up("confined", 2));
    for (pid, (name, user, memory)) in worker.serving(&[]).into_iter().zip(HELPERS) {
        let mut expected = ["NoNewPrivs: 1", "Seccomp: 2", "Groups:"]
            .map(str::to_owned)
            .to_vec();
        expected.extend(["Uid", "Gid"].map(|field| format!("{field}: {user} {user} {user} {user}")));
        expected.extend(["Inh", "Prm", "Eff", "Bnd", "Amb"].map(|set| format!("Cap{set}: {:016}", 0)));
        let has = |text: &str, wanted: &str| {
            text.lines()
                .any(|line| line.split_whitespace().eq(wanted.split(' ')))
        };
        let threads: Vec<_> = entries(pid, "task")
            .flat_map(|task| fs::read_to_string(task.join("status")))
            .collect();
        assert!(
            threads.len()
                >= if matches!(name, "gateway" | "request-proxy") {
                    2
                } else {
                    3
                },
            "{threads:?}"
        );
        for status in &threads {
            assert_eq!(
                expected.iter().find(|line| !has(status, line)),
                None,
                "{name}: {status}"
            );
        }
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
        assert!(has(
            &read("limits"),
            &format!("Max data size {memory} {memory} bytes")
        ));
        assert!(!read("environ").contains("PATH="));
        assert_eq!(entries(pid, "root").count(), 0);

        let own = [format!("/run/mesh/{name}.log"), format!("/run/mesh/{name}.table")];
        let allowed = ["/dev/null", "/dev/urandom", "/dev/net/tun", &own[0], &own[1]];
        for file in entries(pid, "fd")
            .flat_map(fs::read_link)
            .filter(|file| file.is_absolute())
        {
            assert!(
                allowed.contains(&file.to_str().unwrap()),
                "{name} has {} open",
                file.display()
            );
        }
        // The policy rules are in the only LPM trie (type 11). The flags are `O_RDONLY | O_CLOEXEC`.
        let tries = entries(pid, "fdinfo")
            .flat_map(fs::read_to_string)
            .filter(|info| has(info, "map_type: 11"));
        let read_only: Vec<_> = tries.map(|info| has(&info, "flags: 02000000")).collect();
        assert_eq!(read_only, Vec::from_iter((name == "dns").then_some(true)));

        // Reading `maps` needs the weakest form of ptrace access. Unlike attaching, Yama does not restrict it.
        let may_read = |file| {
            let mut cat = Command::new("cat");
            cat.arg(file)
                .env("PATH", "/usr/bin:/bin")
                .uid(user)
                .gid(user)
                .output()
                .unwrap()
                .status
                .success()
        };
        assert!(
            may_read("/proc/self/maps".to_owned()) && !may_read(format!("/proc/{pid}/maps")),
            "{name}"
        );
    }
}

#[test]
fn helpers_survive_meshd_and_are_replaced_after_crash_or_hang() {
    let worker = Worker::new(Lab::up("helpers", 2));
    let (lab, mut pids) = (&worker.lab, worker.serving(&[]));
    lab.fault(&["kill", "n2"]);
    assert_eq!(worker.serving(&[]), pids);
    // The standby processes replace the encryption server and both proxies while meshd is down.
    for _ in 0..2 {
        for pid in &pids[1..] {
            kill(*pid, Signal::SIGKILL).unwrap();
        }
        pids = worker.serving(&pids[1..]);
    }
    lab.fault(&["start", "n2"]);
    let adoptions = || {
        String::from_utf8_lossy(&lab.log(2))
            .matches("origin=Adopted")
            .count()
    };
    lab.wait("meshd to adopt all helpers", || {
        (adoptions() == HELPERS.len()).then_some(())
    });
    assert_eq!(worker.serving(&[]), pids);

    // The replacement must not depend on a manager.
    lab.fault(&["kill", "n1"]);
    for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
        for pid in pids {
            kill(pid, signal).unwrap();
        }
        pids = worker.serving(&pids);
    }
}

#[test]
fn helpers_of_new_executable_inherit_the_sockets() {
    let installed = tempfile::tempdir().unwrap();
    let meshd = installed.path().join("meshd");
    std::os::unix::fs::symlink(bin().join("meshd"), &meshd).unwrap();
    let worker = Worker::new(Lab::with_env(
        "handover",
        &["--nodes", "2"],
        &[("MESH_MESHD", meshd.to_str().unwrap())],
    ));
    let (lab, before) = (&worker.lab, worker.serving(&[]));
    lab.fault(&["term", "n2"]);
    lab.shell(installed.path(), "cp meshd copy && ln -sf copy meshd")
        .ok();
    lab.fault(&["start", "n2"]);
    worker.serving(&before);
    for (name, ..) in HELPERS {
        let read = || fs::read_to_string(format!("/run/mesh/{name}.log")).unwrap();
        let log = lab.inside(Machine::Node(node_name(2)), read);
        assert!(log.contains("took over the sockets"), "{log}");
    }
}

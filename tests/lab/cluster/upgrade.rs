//! Tests a rolling upgrade under load, with the binaries of two releases. `make test-full` builds the other release
//! with `tests/upgrade/build`, and passes its directory in `MESH_OTHER_BIN`.

mod shop;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddrV4;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use aya::maps::MapInfo;
use mesh_lab::layout::Machine;
use mesh_model::version::VersionRange;
use nix::sys::socket::{getsockopt, sockopt};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::call::{Outcome, call};
use crate::support::desk::Desk;
use crate::support::disks::add_disks;
use crate::support::dns_client::{query, vip};
use crate::support::harness::{CmdOutput, Lab, RunningTask, TIMEOUT, bin, node_name};
use crate::support::keep_alive::live;
use crate::support::nodes::{leader, managers_ready, on};
use crate::support::releases::{Installed, other_release};
use crate::support::tasks::home;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{assert_no_failures, paced, timed, whoami_without_stall};

const NODES: [u8; 5] = [1, 2, 3, 4, 5];
const MANAGERS: u8 = 3;
const PORT: u16 = 8080;
/// Total number of new connections per second.
const RATE: u32 = 500;
const LONG_CONNECTIONS: usize = 100;
/// A DNS record type (RFC 1035 section 3.2.2).
const TXT: u16 = 16;

/// A test cluster whose nodes can run different releases.
struct Cluster {
    lab: Lab,
    installed: Installed,
    /// Number of requests sent so far, counting only requests that opened a new connection.
    requests: AtomicUsize,
}

impl Cluster {
    /// Starts a cluster with the binaries in the directory `release`. The service `web` has a published port and is in
    /// a plain network. The service `vault` is in an encrypted network. Each node has a `probe` task in both networks.
    fn start(name: &str, release: &Path) -> Self {
        let options = [
            "--nodes",
            &NODES.len().to_string(),
            "--managers",
            &MANAGERS.to_string(),
        ];
        let (lab, installed) = Installed::start(name, &options, release);
        lab.must("network create -d overlay app");
        lab.must("network create -d overlay -o encrypted safe");
        lab.must(&format!(
            "service create --name web --network app --replicas 5 -p {PORT}:80 mesh/whoami:1"
        ));
        lab.must(&format!(
            "service create --name vault --network safe --replicas 3 -p {}:80 mesh/whoami:1",
            PORT + 1
        ));
        lab.must("service create --name probe --network app --network safe --mode global mesh/whoami:1");
        Self {
            lab,
            installed,
            requests: AtomicUsize::new(0),
        }
    }

    /// Runs `steps` under load. Asserts that no request fails, no connection breaks and no task restarts.
    fn under_load(&self, steps: impl FnOnce()) {
        let (lab, stop) = (&self.lab, &AtomicBool::new(false));
        let tasks = || {
            let running = ["web", "vault", "probe"]
                .into_iter()
                .flat_map(|service| lab.running(service));
            let history = lab.must("service ps -q web vault probe").lines().count();
            (
                running
                    .map(|task| (task.id, task.pid))
                    .collect::<BTreeMap<_, _>>(),
                history,
            )
        };
        let (before, probes) = (tasks(), lab.running("probe"));
        // Each node receives requests on both published ports, and sends requests to both VIPs.
        let mut routes = Vec::new();
        for probe in &probes {
            let vips = lab.inside_task(probe.node, &probe.id, || ["web", "vault"].map(vip));
            routes.extend(vips.map(|vip| (Some(probe), SocketAddrV4::new(vip, 80))));
            routes.extend([PORT, PORT + 1].map(|port| (None, on(probe.node, port))));
        }
        let rate = RATE / u32::try_from(routes.len()).unwrap();
        let (loads, connections) = thread::scope(|scope| {
            let stop_guard = StopOnDrop(stop);
            let request = |to: SocketAddrV4| {
                self.requests.fetch_add(1, Ordering::Relaxed);
                timed(whoami_without_stall, to)
            };
            let loads: Vec<_> = routes
                .iter()
                .map(|&(from, to)| {
                    scope.spawn(move || self.send_from(from, || paced(rate, stop, |_| request(to))))
                })
                .collect();
            let connections: Vec<_> = routes
                .iter()
                .cycle()
                .take(LONG_CONNECTIONS)
                .map(|&(from, to)| {
                    scope.spawn(move || self.send_from(from, || live(to, Duration::from_millis(500), stop)))
                })
                .collect();
            self.wait_for_requests();
            steps();
            self.wait_for_requests();
            drop(stop_guard);
            let loads: Vec<_> = loads.into_iter().map(|load| load.join().unwrap()).collect();
            (
                loads,
                connections
                    .into_iter()
                    .map(|client| client.join().unwrap())
                    .collect::<Vec<_>>(),
            )
        });
        assert_no_failures(&loads);
        for seen in connections {
            assert!(
                seen.answers > 0 && seen.failed.is_empty() && seen.ended.is_empty(),
                "{seen:?}"
            );
        }
        assert_eq!(tasks(), before, "no task should restart");
    }

    /// Runs `work` in the network namespace of `task`, or of the external client if there is no task.
    fn send_from<T: Send>(&self, task: Option<&RunningTask>, work: impl FnOnce() -> T + Send) -> T {
        match task {
            Some(task) => self.lab.inside_task(task.node, &task.id, work),
            None => self.lab.client(work),
        }
    }

    /// Waits until the clients have sent two more seconds' worth of requests. This gives a packet that was lost in one
    /// restart time to be retransmitted before the next restart.
    fn wait_for_requests(&self) {
        let wanted = self.requests.load(Ordering::Relaxed) + 2 * RATE as usize;
        self.lab.wait("more requests", || {
            (self.requests.load(Ordering::Relaxed) >= wanted).then_some(())
        });
    }

    /// Restarts each of the `nodes` with `release`, as `docs/operations/upgrade.md` describes. Waits until the node's
    /// helper processes and eBPF programs have been replaced too.
    fn switch(&self, nodes: &[u8], release: &Path) {
        let (lab, meshd) = (&self.lab, release.join("meshd").canonicalize().unwrap());
        self.installed.replace(release);
        for &node in nodes {
            let (name, flows) = (node_name(node).to_string(), self.flows(node).id());
            lab.fault(&["term", &name]);
            lab.fault(&["start", &name]);
            lab.wait_state(node, "active");
            let version = lab.api(node, "/version")["Version"].clone();
            let version = version.as_str().unwrap().rsplit("+mesh.").next().unwrap();
            lab.wait("the managers to show the node's version", || {
                let shown = lab.cluster(&format!("/nodes/{name}"));
                (shown["Description"]["Engine"]["EngineVersion"] == version && managers_ready(lab, MANAGERS))
                    .then_some(())
            });
            lab.wait_node_status(node, "ready");
            for socket in ["dns.sock", "encryption.sock"] {
                lab.wait(&format!("a new server at {socket}"), || {
                    self.server(node, socket).ok().filter(|path| *path == meshd)
                });
            }
            let has_standby = lab.inside(Machine::Node(node_name(node)), || {
                Path::new("/run/mesh/encryption.standby").exists()
            });
            assert!(has_standby, "the encryption server should have a standby");
            // Check that the new DNS server has the cluster's records. Use a TXT query, because the eBPF programs would
            // answer an A query themselves.
            let probe = lab
                .running("probe")
                .into_iter()
                .find(|task| task.node == node)
                .unwrap();
            assert_eq!(
                lab.inside_task(node, &probe.id, || query("web", TXT)),
                (0, Vec::new())
            );
            if self.flows(node).id() != flows {
                lab.wait("the old programs to release their map", || {
                    MapInfo::from_id(flows).err()
                });
            }
            self.wait_for_requests();
        }
    }

    /// Demotes and promotes a manager, so that its current meshd creates a new Raft state file.
    fn recreate_raft_state(&self, node: u8) {
        let (lab, file) = (&self.lab, self.lab.disk(node).join("cluster/raft/state.redb"));
        assert!(file.exists());
        lab.must(&format!("node demote n{node}"));
        lab.wait("the node to remove its Raft state", || {
            (!file.exists()).then_some(())
        });
        lab.must(&format!("node promote n{node}"));
        lab.wait("all managers to be ready", || {
            managers_ready(lab, MANAGERS).then_some(())
        });
    }

    /// Returns the node's map of established connections.
    fn flows(&self, node: u8) -> MapInfo {
        self.lab.inside(Machine::Node(node_name(node)), || {
            MapInfo::from_pin("/run/mesh/bpf/maps/FLOWS").unwrap()
        })
    }

    /// Returns the executable of the helper process that listens on `socket` in the node's run directory.
    fn server(&self, node: u8, socket: &str) -> io::Result<PathBuf> {
        let path = Path::new("/run/mesh").join(socket);
        let stream = self
            .lab
            .inside(Machine::Node(node_name(node)), || UnixStream::connect(path))?;
        fs::read_link(format!(
            "/proc/{}/exe",
            getsockopt(&stream, sockopt::PeerCredentials)?.pid()
        ))
    }

    /// Runs `meshctl swarm upgrade` from `release` against n1.
    fn upgrade_command(&self, release: &Path, arguments: &[&str]) -> CmdOutput {
        let host = format!("unix://{}", self.lab.socket(1).display());
        let mut meshctl = Command::new(release.join("meshctl"));
        meshctl
            .args(["-H", &host, "swarm", "upgrade"])
            .args(arguments)
            .output()
            .unwrap()
            .into()
    }

    fn version(&self) -> u64 {
        self.lab.cluster("/mesh/v1/upgrade")["ClusterVersion"]
            .as_u64()
            .unwrap()
    }

    /// Starts and removes a task on every node, to check that nodes of either release accept tasks from the leader.
    fn check_scheduling(&self) {
        self.lab
            .must("service create --name check --network app --mode global mesh/whoami:1");
        assert_eq!(self.lab.running("check").len(), NODES.len());
        self.lab.must("service rm check");
    }

    /// Tries to create a service that sets `NextField`, the field that `tests/upgrade/next.patch` adds. Returns the
    /// HTTP status and the response body.
    fn create_with_new_field(&self, manager: u8) -> (u16, Value) {
        let container = json!({"Image": "mesh/whoami:1", "NextField": 7});
        let spec =
            json!({"Name": "next", "TaskTemplate": {"ContainerSpec": container}, "Mode": {"Global": {}}});
        match call(
            &self.lab.socket(manager),
            "POST",
            "/services/create",
            Some(&spec),
            TIMEOUT,
        ) {
            Outcome::Response { status, body } => (status, body),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn assert_new_field_is_refused(&self, manager: u8) {
        let ((status, body), next) = (self.create_with_new_field(manager), self.version() + 1);
        let explanation = format!("uses a feature of cluster version {next}");
        assert!(
            status == 400 && body.to_string().contains(&explanation),
            "{status} {body}"
        );
    }

    /// Asserts that `old` refuses to start on `node` and changes no file. Then starts `new` again.
    fn assert_downgrade_is_refused(&self, node: u8, old: &Path, new: &Path) {
        let (lab, name) = (&self.lab, node_name(node).to_string());
        lab.wait_converged();
        lab.fault(&["term", &name]);
        // Checksum only the cluster state, because running tasks keep changing their own files.
        let script = "find node.json cluster -type f -exec sha256sum {} + | sort; ls -A";
        let before = lab.shell(lab.disk(node), script).ok();
        self.installed.replace(old);
        // `fault start` fails, because meshd exits before it opens its socket.
        drop(lab.lab(&["fault", "start", &name]));
        lab.wait("the old meshd to exit", || {
            (!lab.running_nodes().contains(&node)).then_some(())
        });
        let log = String::from_utf8(lab.log(node)).unwrap();
        let (message, version) = (log.lines().last().unwrap(), self.version());
        println!("{message}");
        assert!(
            message.contains(&format!("the cluster runs at cluster version {version}")),
            "{message}"
        );
        assert!(message.contains("install a newer meshd"), "{message}");
        assert_eq!(lab.shell(lab.disk(node), script).ok(), before);
        self.installed.replace(new);
        lab.fault(&["start", &name]);
        lab.wait_state(node, "active");
        lab.wait("the managers to be ready", || {
            managers_ready(lab, MANAGERS).then_some(())
        });
    }
}

#[test]
#[ignore = "needs a second build"]
fn upgrade_to_next_version_disturbs_no_traffic() {
    let (old, new) = (bin(), other_release());
    let cluster = Cluster::start("next", &old);
    let (lab, version, flow_size) = (&cluster.lab, cluster.version(), cluster.flows(1).value_size());
    cluster.under_load(|| {
        // Upgrade a follower but not the leader. The follower must reject a spec with the field that the new release
        // adds, because the leader would silently ignore that field.
        let old_leader = leader(lab);
        let follower = old_leader % MANAGERS + 1;
        cluster.switch(&[follower, 4], &new);
        assert!(cluster.flows(4).value_size() > flow_size);
        cluster.assert_new_field_is_refused(follower);
        cluster.check_scheduling();
        cluster.switch(&[old_leader], &new);
        cluster.check_scheduling();
        let refused = cluster.upgrade_command(&new, &["finalize"]);
        assert!(refused.code == 1 && refused.stderr.contains("n5"), "{refused:?}");

        cluster.switch(&[old_leader, 4, follower], &old);
        assert_eq!(cluster.flows(4).value_size(), flow_size);
        cluster.check_scheduling();

        cluster.switch(&NODES, &new);
        (1..=MANAGERS).for_each(|manager| cluster.assert_new_field_is_refused(manager));
        let next = version + 1;
        let status = cluster
            .upgrade_command(&new, &["status", "--format", "{{.Supported}}"])
            .ok();
        assert_eq!(
            status.matches(&format!("-{next}\n")).count(),
            NODES.len(),
            "{status}"
        );
        let finalized = cluster.upgrade_command(&new, &["finalize"]).ok();
        assert!(
            finalized.starts_with("The leader saved a backup as "),
            "{finalized}"
        );
        assert!(
            finalized.ends_with(&format!("Raised the cluster version from {version} to {next}.\n")),
            "{finalized}"
        );
        let (status, body) = cluster.create_with_new_field(leader(lab) % MANAGERS + 1);
        assert_eq!(status, 201, "{body}");
        lab.wait("tasks with the new field", || {
            (lab.running("next").len() == NODES.len()).then_some(())
        });
        for node in [2, 5] {
            cluster.assert_downgrade_is_refused(node, &old, &new);
        }
        assert_eq!(
            lab.cluster("/services/next")["Spec"]["TaskTemplate"]["ContainerSpec"]["NextField"],
            7
        );
    });
}

#[test]
#[ignore = "needs a second build"]
fn upgrade_from_last_release_disturbs_no_traffic() {
    let old = other_release();
    let new = bin();
    let cluster = Cluster::start("release", &old);
    let (lab, version) = (&cluster.lab, cluster.version());
    lab.must("service create --name db --update-monitor 1s --mount source=rows,target=/data mesh/whoami:1");
    lab.must("service create --name cache --replicas 2 --mount source=cache,target=/data mesh/whoami:1");
    let files = || {
        let tasks = ["db", "cache"]
            .into_iter()
            .flat_map(|service| lab.running(service));
        tasks
            .map(|task| (task.node, format!("/proc/{}/root/data/node", task.pid)))
            .collect::<Vec<_>>()
    };
    for (node, file) in files() {
        std::fs::write(file, [node]).unwrap();
    }
    cluster.under_load(|| {
        cluster.switch(&[1, 2, 4], &new);
        // The old release must also be able to read a Raft state file that the new release has created.
        cluster.recreate_raft_state(2);
        cluster.check_scheduling();
        cluster.switch(&[1, 2, 4], &old);
        cluster.check_scheduling();
        cluster.switch(&NODES, &new);
        cluster.upgrade_command(&new, &["finalize"]).ok();
        assert_eq!(cluster.version(), u64::from(VersionRange::SUPPORTED.max));
        cluster.check_scheduling();
        if cluster.version() > version {
            cluster.assert_downgrade_is_refused(2, &old, &new);
        }
    });
    lab.must("service update --force db");
    lab.must("service update --force cache");
    let found: Vec<_> = files()
        .iter()
        .map(|(node, file)| std::fs::read(file).unwrap() == [*node])
        .collect();
    assert_eq!(
        found, [true; 3],
        "each task should find the volume that it had before the upgrade"
    );
    assert_eq!(
        lab.must("volume ls --cluster --format {{.Name}}/{{.Scope}}"),
        "cache/node\ncache/node\nrows/cluster\n"
    );
}

/// Checks that the new meshctl does not let the last release accept a request without one of its options.
fn assert_new_options_are_refused(lab: &Lab) {
    let desk = Desk::new(lab);
    for command in [
        "echo http://127.0.0.1:1 | meshctl notify set webhook --events",
        "echo http://127.0.0.1:1 | meshctl notify set webhook --type slack",
        "meshctl user add --role deployer --stack plain --stack versioned ci",
        "RESTIC_PASSWORD=x meshctl backup setup -o s3.bucket-lookup=dns s3:http://127.0.0.1:1/bucket",
        "meshctl stack rm plain",
    ] {
        let refused = desk.on(1, command);
        assert!(refused.stderr.contains("nothing was changed"), "{refused:?}");
    }
}

/// Deploys stacks with the binaries in `old`, runs `upgrade`, and checks that they keep their dialects, scopes and nodes.
fn keep_across_upgrade(lab: &Lab, old: &Path, upgrade: impl FnOnce()) {
    let _disks = add_disks(lab);
    let desk = Desk::new(lab);
    let file = "
services:
  pair: {image: 'mesh/whoami:1', deploy: {replicas: 2}, volumes: ['copies:/data']}
  bound: {image: 'mesh/whoami:1', volumes: ['bound:/data']}
volumes: {copies: {}, bound: {driver_opts: {type: none, o: bind, device: /run/disk/bound}}}";
    fs::write(desk.dir.path().join("plain.yaml"), file).unwrap();
    fs::write(
        desk.dir.path().join("versioned.yaml"),
        format!("version: '3.8'{file}"),
    )
    .unwrap();
    let deploy_all = |meshctl: &Path| {
        let deploy = format!("{} stack deploy -q -c $stack.yaml $stack", meshctl.display());
        desk.on(1, &format!("for stack in plain versioned; do {deploy}; done"))
            .ok();
    };
    let services = ["plain_pair", "plain_bound", "versioned_pair", "versioned_bound"];
    let observe = || {
        let tasks = lab.must(&format!(
            "service ps -f desired-state=running --format {{{{.Name}}}}:{{{{.Node}}}} {}",
            services.join(" ")
        ));
        let labels = services.map(|it| lab.cluster(&format!("/services/{it}"))["Spec"]["Labels"].clone());
        let volumes = lab.must("volume ls --cluster --format {{.Name}}:{{.Node}}:{{.Scope}}");
        let copies: Vec<_> = volumes
            .lines()
            .filter(|it| it.contains("_copies"))
            .map(str::to_owned)
            .collect();
        (tasks, labels.map(|it| it["mesh.stack-dialect"].clone()), copies)
    };
    deploy_all(&old.join("meshctl"));
    let before = observe();
    assert!(
        before.2.len() == 4 && before.2.iter().all(|it| it.ends_with(":node")),
        "{before:?}"
    );

    upgrade();
    deploy_all(Path::new("meshctl"));
    assert_eq!(observe(), before);
    let node = home(lab, "plain_bound");
    lab.must(&format!("node update --availability drain n{node}"));
    lab.must("service update --force --update-monitor 1s plain_bound");
    assert_eq!(home(lab, "plain_bound"), node);
}

#[test]
#[ignore = "needs a second build"]
fn upgrade_from_last_release_keeps_dialects_scopes_and_nodes() {
    let old = other_release();
    let new = bin();
    let (lab, installed) = Installed::start("reldata", &["--nodes", "2"], &old);
    let cluster = Cluster {
        lab,
        installed,
        requests: AtomicUsize::new(0),
    };
    keep_across_upgrade(&cluster.lab, &old, || {
        assert_new_options_are_refused(&cluster.lab);
        cluster.installed.replace(&new);
        for node in ["n1", "n2"] {
            cluster.lab.fault(&["term", node]);
            cluster.lab.fault(&["start", node]);
        }
        let finalize = || (cluster.upgrade_command(&new, &["finalize"]).code == 0).then_some(());
        cluster.lab.wait("both nodes to report the new release", finalize);
    });
}

#[test]
#[ignore = "needs a second build"]
fn upgrade_from_last_release_closes_a_used_database_port_only_if_confirmed() {
    let new = bin();
    let (lab, installed) = Installed::start("reldb", &["--nodes", "1"], &other_release());
    let cluster = Cluster {
        lab,
        installed,
        requests: AtomicUsize::new(0),
    };
    let lab = &cluster.lab;
    // mesh counts these addresses as public. They exist only in the lab.
    for (machine, address) in [("client", "192.88.99.200/24"), ("n1", "192.88.99.11/24")] {
        lab.lab(&[
            "exec", machine, "--", "ip", "address", "add", address, "dev", "eth0",
        ])
        .ok();
    }
    lab.must("service create -d -q --name db -p 5432:80 mesh/whoami:1");
    let is_served = || {
        let curl = [
            "curl",
            "-fsS",
            "-m",
            "3",
            "--noproxy",
            "*",
            "http://192.88.99.11:5432",
        ];
        lab.lab(&[&["exec", "client", "--"], &curl[..]].concat()).code == 0
    };
    lab.wait("the old release to serve the port", || is_served().then_some(()));
    cluster.installed.replace(&new);
    lab.fault(&["term", "n1"]);
    lab.fault(&["start", "n1"]);
    let is_reported = || {
        cluster
            .upgrade_command(&new, &["status"])
            .stdout
            .contains("4-5")
            .then_some(())
    };
    lab.wait("the node to report the new release", is_reported);
    lab.wait_converged();
    assert!(is_served());

    let refused = cluster.upgrade_command(&new, &["finalize"]);
    assert!(
        refused.code != 0 && refused.stderr.contains("db: 5432/tcp from 192.88.99.200"),
        "{refused:?}"
    );
    assert!(is_served());
    let confirmed = cluster.upgrade_command(&new, &["finalize", "--confirm"]);
    assert!(
        confirmed.code == 0 && confirmed.stderr.contains("db: 5432/tcp"),
        "{confirmed:?}"
    );
    lab.wait("the port to close", || (!is_served()).then_some(()));
}

#[test]
#[ignore = "takes two minutes"]
fn encryption_switch_and_new_executable_disturb_no_traffic() {
    let copy = TempDir::new().unwrap();
    fs::copy(bin().join("meshd"), copy.path().join("meshd")).unwrap();
    let cluster = Cluster::start("onoff", &bin());
    let turn = |setting| {
        cluster.lab.must(&format!("swarm update --encryption {setting}"));
        cluster.wait_for_requests();
    };
    cluster.under_load(|| {
        ["on", "off", "on"].into_iter().for_each(turn);
        cluster.switch(&NODES, copy.path());
        turn("off");
    });
}

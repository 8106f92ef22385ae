//! Tests the preflight, and `meshctl node add` against OpenSSH's server.
//!
//! A lab node already runs meshd and has no systemd, so `systemctl` only records its arguments here.
//! `tests/vm/fresh.sh` covers the Debian package, systemd and sudo.

use std::fs;
use std::net::UdpSocket;

use mesh_lab::layout::Machine;
use mesh_lab::site::SiteKind;
use mesh_tests::find_program;
use tempfile::TempDir;

use crate::support::harness::{CmdOutput, Lab, bin, node_name};

/// A laptop with a tarball of mesh and SSH access to the lab's nodes.
struct Laptop<'a> {
    lab: &'a Lab,
    dir: TempDir,
}

impl<'a> Laptop<'a> {
    /// Removes `nodes` from the cluster, and gives each an empty `/usr/local`.
    fn new(lab: &'a Lab, nodes: &[u8]) -> Self {
        let laptop = Self {
            lab,
            dir: TempDir::new().unwrap(),
        };
        let path = laptop.dir.path().display();
        let ssh = find_program("ssh").unwrap();
        let sshd = find_program("sshd").unwrap();
        laptop.write(
            "ssh",
            &format!("#!/bin/sh\necho \"$@\" >>{path}/arguments\nexec {ssh} -F {path}/config \"$@\"\n"),
        );
        laptop.write(
            "systemctl",
            &format!("#!/bin/sh\necho \"$@\" | tee -a {path}/systemctl.log\n"),
        );
        laptop.write(
            "config",
            &format!(
                "IdentityFile {path}/user\nBatchMode yes\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n\
                 LogLevel ERROR\nProxyCommand meshctl lab exec %h -- {sshd} -i -f {path}/%h.conf\n"
            ),
        );
        for &node in nodes {
            let socket = lab.socket(node);
            laptop.write(
                &format!("n{node}.conf"),
                &format!(
                    "HostKey {path}/host\nAuthorizedKeysFile {path}/user.pub\nStrictModes no\nUsePAM yes\n\
                     SetEnv PATH={path}:/usr/local/bin:/usr/bin MESHD_CONFIG=/dev/null MESHD_RUNTIME=native \
                     MESHD_DATA_DIR={} MESHD_HOST=unix://{}\n",
                    lab.disk(node).display(),
                    socket.display()
                ),
            );
            lab.ctl_on(node, &["swarm", "leave", "--force"]).ok();
            laptop.on(node, "mount -t tmpfs none /usr/local; mkdir -p /run/sshd");
        }
        let script = format!(
            "chmod +x ssh systemctl
            for key in host user; do ssh-keygen -q -t ed25519 -N '' -f $key; done
            tar -c -h -f mesh.tar -C {} --transform 's|^|mesh/bin/|' meshd meshctl",
            bin().display()
        );
        laptop.run(&script).ok();
        laptop
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn run(&self, script: &str) -> CmdOutput {
        self.lab.shell(
            &self.dir,
            &format!("export PATH=$PWD:$PATH DOCKER_CONFIG=$PWD/docker\n{script}"),
        )
    }

    fn on(&self, node: u8, script: &str) -> String {
        self.lab
            .lab(&["exec", &format!("n{node}"), "--", "sh", "-ec", script])
            .ok()
    }

    fn add(&self, arguments: &str) -> CmdOutput {
        self.run(&format!("meshctl node add --package mesh.tar {arguments}"))
    }

    /// Asserts that adding `node` fails with all of the `reasons`, and leaves the machine as it was.
    #[track_caller]
    fn assert_refused(&self, node: u8, flags: &str, reasons: &[&str]) {
        let ran = self.add(&format!("{flags} ssh://root@n{node}"));
        assert_failed(&ran, reasons);
        assert_eq!(self.on(node, "ls -A /usr/local"), "");
        assert!(!self.lab.disk(node).join("cluster/node.json").exists());
    }
}

#[track_caller]
fn assert_failed(ran: &CmdOutput, reasons: &[&str]) {
    assert!(
        ran.code == 1 && reasons.iter().all(|it| ran.stderr.contains(it)),
        "{}{}",
        ran.stdout,
        ran.stderr
    );
}

fn block(rule: &str) -> String {
    format!("nft 'table inet test {{ chain i {{ type filter hook input priority 0; {rule} drop; }}; }}'")
}

const UNBLOCK: &str = "nft delete table inet test";

#[test]
#[ignore = "slow"]
fn unsuitable_machine_is_refused_before_any_change() {
    let lab = Lab::native_with_managers("unfit", 2, 1);
    let laptop = Laptop::new(&lab, &[2]);
    lab.must("node rm --force n2");
    let token = lab.must("swarm join-token -q worker");
    let runc = fs::canonicalize(find_program("runc").unwrap())
        .unwrap()
        .display()
        .to_string();
    laptop.on(
        2,
        &format!("mount -t tmpfs none /sys/kernel/btf; mount --bind /dev/null {runc}"),
    );
    let socket = lab.inside(Machine::Node(node_name(2)), || {
        UdpSocket::bind("0.0.0.0:7946").unwrap()
    });
    let reasons = [
        "no BTF",
        "CONFIG_DEBUG_INFO_BTF",
        "`apt install runc`",
        "7946/udp is in use by",
    ];
    laptop.assert_refused(2, "", &reasons);
    assert_failed(&lab.ctl_on(2, &["swarm", "init"]), &reasons);
    assert_failed(
        &lab.ctl_on(2, &["swarm", "join", "--token", token.trim(), "192.0.2.11"]),
        &reasons,
    );
    assert_eq!(lab.must("node ls --format {{.Hostname}}"), "n1\n");
    drop(socket);
    laptop.on(2, &format!("umount /sys/kernel/btf {runc}"));

    for (port, protocol) in [(2377, "tcp"), (4789, "udp"), (7946, "udp")] {
        for (to, from) in [(1, 2), (2, 1)] {
            laptop.on(to, &block(&format!("{protocol} dport {port}")));
            let named = format!("{port}/{protocol} is blocked from n{from} to n{to}");
            let rule = format!("ufw allow proto {protocol} from 192.0.2.1{from} to any port {port}");
            laptop.assert_refused(2, "", &[&named, &rule]);
            laptop.on(to, UNBLOCK);
        }
    }

    // Byte 18 of an ELF file is its architecture.
    laptop
        .run(r"mkdir -p arm/bin; printf '\177ELF%014d\267' 0 >arm/bin/meshd; tar -cf mesh.tar arm")
        .ok();
    laptop.assert_refused(2, "", &["is for the architecture arm64"]);
    let calls = fs::read_to_string(laptop.dir.path().join("systemctl.log")).unwrap();
    assert!(calls.lines().all(|call| call.starts_with("show ")), "{calls}");
}

#[test]
#[ignore = "slow"]
fn node_add_builds_cluster_and_is_repeatable() {
    let lab = Lab::native_with_managers("nodeadd", 3, 1);
    let laptop = Laptop::new(&lab, &[3, 2, 1]);
    assert_failed(&laptop.add("ssh://root@n2"), &["add --init"]);
    // The first command's context replaces MESH_HOST.
    let commands = "unset MESH_HOST
        meshctl node add --package mesh.tar --init --task-history-limit 3 ssh://root@n1
        meshctl node add --package mesh.tar --role manager ssh://root@n2
        meshctl node ls --format '{{.Hostname}} {{.Status}} {{.ManagerStatus}}'";
    let first = laptop.run(commands);
    assert!(!first.stderr.contains("WARNING"), "{}", first.stderr);
    assert!(first.ok().ends_with("n1 Ready Leader\nn2 Ready Reachable\n"));
    assert_eq!(
        lab.must("swarm inspect --format {{.Spec.Orchestration.TaskHistoryRetentionLimit}}"),
        "3\n"
    );
    assert_eq!(laptop.on(2, "ls /usr/local/bin"), "meshctl\nmeshd\n");
    let ids = lab.must("node ls -q");
    let second = laptop.run(commands);
    assert_eq!(
        second.stderr.matches("is already in the cluster").count(),
        2,
        "{}",
        second.stderr
    );
    second.ok();
    assert_eq!(lab.must("node ls -q"), ids);
    assert_failed(&laptop.add("--role worker ssh://root@n2"), &["already a manager"]);
    assert!(
        !fs::read_to_string(laptop.dir.path().join("arguments"))
            .unwrap()
            .contains("SWMTKN")
    );

    lab.ctl_on(3, &["swarm", "init"]).ok();
    assert_failed(&laptop.add("ssh://root@n3"), &["is a node of another cluster"]);
    assert_eq!(laptop.on(3, "ls -A /usr/local"), "");
    assert_failed(
        &laptop.add("--init ssh://root@n2"),
        &["is a node of another cluster"],
    );
}

#[test]
#[ignore = "slow"]
fn worker_behind_nat_needs_only_outgoing_direction() {
    let lab = Lab::with_sites("addnat", &[SiteKind::Home]);
    let laptop = Laptop::new(&lab, &[2]);
    lab.must("node rm --force n2");
    laptop.assert_refused(
        2,
        "--role manager",
        &["2377/tcp is blocked from n1 to n2", "behind NAT"],
    );
    lab.must("swarm update --encryption off");
    laptop.assert_refused(2, "", &["is behind NAT", "--encryption on"]);
    lab.must("swarm update --encryption on");
    assert!(laptop.add("ssh://root@n2").ok().contains("is a ready worker"));
}

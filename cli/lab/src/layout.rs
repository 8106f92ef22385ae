//! The names, addresses and paths of a lab, which is a cluster simulated on one host. All are derived from the lab's
//! name and its node numbers.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Maximum number of nodes in a lab. Node addresses start at 192.0.2.11 and must stay below [`CLIENT_ADDRESS`].
pub const MAX_NODES: u8 = 100;

/// Address of the lab's client machine, which is outside the cluster (TEST-NET-1, RFC 5737).
pub const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);

/// Prefix length of the subnet that connects the machines.
pub const FABRIC_PREFIX: u8 = 24;

/// Name of the uplink interface in each node and in the client.
pub const UPLINK: &str = "eth0";

/// A lab's name: 1 to 16 lowercase letters, digits and dashes, starting with a letter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabName(String);

/// An invalid name of a lab, node or machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} {text:?}: expected {rule}")]
pub struct NameError {
    /// The kind of name, such as "lab name".
    pub what: &'static str,
    /// The rejected input.
    pub text: String,
    /// The naming rule that the name violates.
    pub rule: &'static str,
}

impl FromStr for LabName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let fits = (1..=16).contains(&text.len())
            && text
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
            && text.starts_with(|first: char| first.is_ascii_lowercase());
        if fits {
            Ok(Self(text.to_owned()))
        } else {
            let rule = "1 to 16 lowercase letters, digits and dashes, starting with a letter";
            Err(NameError {
                what: "lab name",
                text: text.to_owned(),
                rule,
            })
        }
    }
}

impl TryFrom<String> for LabName {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<LabName> for String {
    fn from(name: LabName) -> Self {
        name.0
    }
}

impl fmt::Display for LabName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The name of a lab node: `n1`, `n2` and so on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(u8);

impl NodeName {
    /// Returns the name of node `number`, or `None` unless the number is between 1 and [`MAX_NODES`].
    pub fn numbered(number: u8) -> Option<Self> {
        (1..=MAX_NODES).contains(&number).then_some(Self(number))
    }

    /// Returns the node's number, starting at 1.
    pub fn number(self) -> u8 {
        self.0
    }

    /// Returns the node's underlay address. n1 has 192.0.2.11, n2 has 192.0.2.12, and so on.
    pub fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, 10 + self.0)
    }
}

impl FromStr for NodeName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let refused = || NameError {
            what: "node name",
            text: text.to_owned(),
            rule: "n1, n2, …",
        };
        let digits = text
            .strip_prefix('n')
            .filter(|rest| !rest.starts_with(['0', '+']))
            .ok_or_else(refused)?;
        digits.parse().ok().and_then(Self::numbered).ok_or_else(refused)
    }
}

impl TryFrom<String> for NodeName {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<NodeName> for String {
    fn from(name: NodeName) -> Self {
        name.to_string()
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("n{}", self.0))
    }
}

/// A simulated machine in a lab: a node or the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Machine {
    Node(NodeName),
    /// The machine that acts as an external client. It is not a cluster node.
    Client,
}

impl Machine {
    /// Returns the machine's underlay address.
    pub fn address(self) -> Ipv4Addr {
        match self {
            Self::Node(node) => node.address(),
            Self::Client => CLIENT_ADDRESS,
        }
    }
}

impl FromStr for Machine {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        if text == "client" {
            Ok(Self::Client)
        } else {
            text.parse().map(Self::Node)
        }
    }
}

impl TryFrom<String> for Machine {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<Machine> for String {
    fn from(machine: Machine) -> Self {
        machine.to_string()
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => node.fmt(f),
            Self::Client => f.pad("client"),
        }
    }
}

/// The file system and cgroup paths of one lab.
#[derive(Debug, Clone)]
pub struct Layout {
    pub name: LabName,
}

impl Layout {
    /// Returns the run directory, which holds sockets, logs, namespaces, BPF pins and the state file. It does not
    /// survive a reboot.
    pub fn run(&self) -> PathBuf {
        Path::new("/run/mesh/lab").join(&self.name.0)
    }

    /// Returns the path of `lab.json`, the file that records the lab's state.
    pub fn state(&self) -> PathBuf {
        self.run().join("lab.json")
    }

    /// Returns the directory in which a machine's namespaces are bind-mounted.
    pub fn namespaces_dir(&self, machine: Machine) -> PathBuf {
        self.run().join("ns").join(machine.to_string())
    }

    /// Returns the bind mount path of the network namespace that contains the bridge between the lab's machines.
    pub fn fabric(&self) -> PathBuf {
        self.run().join("ns/fabric")
    }

    /// Returns the bind mount path of the network namespace of a node's router.
    pub fn router(&self, node: NodeName) -> PathBuf {
        self.run().join(format!("ns/{node}-router"))
    }

    /// Returns the mount point of the BPF file system for the lab's packet loss simulator. The eBPF program that drops
    /// packets between machines is pinned there.
    pub fn fabric_pins(&self) -> PathBuf {
        self.run().join("bpf")
    }

    /// Returns the path of a node's API socket.
    pub fn socket(&self, node: NodeName) -> PathBuf {
        self.run().join(format!("{node}.sock"))
    }

    /// Returns the path of a node's meshd log.
    pub fn log(&self, node: NodeName) -> PathBuf {
        self.run().join(format!("{node}.log"))
    }

    /// Returns the parent of all nodes' data directories. The directories survive a simulated node crash, and
    /// `lab down` deletes them.
    pub fn disks(&self) -> PathBuf {
        Path::new("/var/lib/mesh/lab").join(&self.name.0)
    }

    /// Returns a node's data directory.
    pub fn disk(&self, node: NodeName) -> PathBuf {
        self.disks().join(node.to_string())
    }

    /// Returns the directory for the socket, runtime state and log of the lab's Docker Engine.
    pub fn engine_run(&self) -> PathBuf {
        self.run().join("docker")
    }

    /// Returns the socket path of the lab's Docker Engine.
    pub fn engine_socket(&self) -> PathBuf {
        self.engine_run().join("docker.sock")
    }

    /// Returns the data root of the lab's Docker Engine, which holds its images and containers.
    pub fn engine_data(&self) -> PathBuf {
        self.disks().join("docker")
    }

    /// Returns the dockerd flags that select this lab's paths. The flags also put containers into the lab's cgroup, so
    /// that `lab down` kills the containers.
    pub fn engine_flags(&self) -> [String; 6] {
        let run = self.engine_run();
        [
            format!("--data-root={}", self.engine_data().display()),
            format!("--exec-root={}", run.join("exec").display()),
            // Use the cgroupfs driver, because the lab's cgroups are not systemd slices.
            "--exec-opt=native.cgroupdriver=cgroupfs".to_owned(),
            format!("--cgroup-parent=/{}", self.cgroup().join("containers").display()),
            format!("--pidfile={}", run.join("pid").display()),
            format!("--host=unix://{}", self.engine_socket().display()),
        ]
    }

    /// Returns the tmpfs directory for the files that a node mounts into its Docker containers.
    pub fn container_files(&self, node: NodeName) -> PathBuf {
        self.engine_run().join(node.to_string())
    }

    /// Returns the path of the lab's cgroup, relative to the cgroup file system's mount point.
    pub fn cgroup(&self) -> PathBuf {
        Path::new("mesh-lab").join(&self.name.0)
    }

    /// Returns the path of a node's cgroup, relative to the cgroup file system's mount point.
    pub fn node_cgroup(&self, node: NodeName) -> PathBuf {
        self.machine_cgroup(Machine::Node(node))
    }

    /// Returns the path of a machine's cgroup, relative to the cgroup file system's mount point.
    pub fn machine_cgroup(&self, machine: Machine) -> PathBuf {
        self.cgroup().join(machine.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_name_is_parsed_and_determines_ip_address() {
        let node: NodeName = "n2".parse().unwrap();
        assert_eq!(
            (node.to_string().as_str(), node.address()),
            ("n2", Ipv4Addr::new(192, 0, 2, 12))
        );
        for bad in ["", "n", "n0", "n01", "n+1", "n101", "n999", "x1", "client", "n-1"] {
            assert!(bad.parse::<NodeName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn highest_node_address_is_below_client_address() {
        assert!(NodeName::numbered(MAX_NODES).unwrap().address() < CLIENT_ADDRESS);
    }

    #[test]
    fn lab_name_is_rejected_if_characters_or_length_are_invalid() {
        for good in ["lab", "a", "ci-7", "abcdefghijklmnop"] {
            assert!(good.parse::<LabName>().is_ok(), "{good}");
        }
        for bad in ["", "Lab", "1a", "-a", "a/b", "..", "abcdefghijklmnopq"] {
            assert!(bad.parse::<LabName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn machine_name_is_parsed_as_node_or_client() {
        assert_eq!("client".parse(), Ok(Machine::Client));
        assert_eq!("n3".parse::<Machine>().unwrap().to_string(), "n3");
    }
}

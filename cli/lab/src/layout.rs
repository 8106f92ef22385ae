//! Names, addresses and paths of a lab. They follow from the lab's name and the numbers of its nodes.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The most nodes that a lab can have: the last octet of their addresses begins at 11 and must stay below the
/// client's.
pub const MAX_NODES: u8 = 100;

/// The client's address (TEST-NET-1, RFC 5737).
pub const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);

/// Prefix length of the fabric's network.
pub const FABRIC_PREFIX: u8 = 24;

/// The uplink's name inside a node and inside the client.
pub const UPLINK: &str = "eth0";

/// A lab's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabName(String);

/// An invalid name of a lab, node or machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} {text:?}: {rule}")]
pub struct NameError {
    /// The kind of name.
    pub what: &'static str,
    /// The text given.
    pub text: String,
    /// What would be accepted.
    pub rule: &'static str,
}

impl FromStr for LabName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let fits = (1..=16).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
            && text.starts_with(|first: char| first.is_ascii_lowercase());
        if fits {
            Ok(Self(text.to_owned()))
        } else {
            let rule = "1 to 16 lower-case letters, digits and dashes, a letter first";
            Err(NameError { what: "lab name", text: text.to_owned(), rule })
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

/// A node of a lab: `n1`, `n2`, …
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(u8);

impl NodeName {
    /// The node with this number, counted from 1.
    pub fn numbered(number: u8) -> Option<Self> {
        (1..=MAX_NODES).contains(&number).then_some(Self(number))
    }

    /// Its number, counted from 1.
    pub fn number(self) -> u8 {
        self.0
    }

    /// Its address on the fabric: 192.0.2.11 and on.
    pub fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, 10 + self.0)
    }
}

impl FromStr for NodeName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let refused = || NameError { what: "node name", text: text.to_owned(), rule: "n1, n2, …" };
        let digits =
            text.strip_prefix('n').filter(|rest| !rest.starts_with(['0', '+'])).ok_or_else(refused)?;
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

/// A machine on the fabric: a node or the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Machine {
    /// A node.
    Node(NodeName),
    /// The client outside the mesh.
    Client,
}

impl Machine {
    /// Its address on the fabric.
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
        if text == "client" { Ok(Self::Client) } else { text.parse().map(Self::Node) }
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

/// Paths of one lab.
#[derive(Debug, Clone)]
pub struct Layout {
    /// The lab.
    pub name: LabName,
}

impl Layout {
    /// Sockets, namespaces, pins and the state file: gone after a reboot.
    pub fn run(&self) -> PathBuf {
        Path::new("/run/mesh/lab").join(&self.name.0)
    }

    /// The state file.
    pub fn state(&self) -> PathBuf {
        self.run().join("lab.json")
    }

    /// Directory with the files that a machine's namespaces are bound to.
    pub fn namespaces_dir(&self, machine: Machine) -> PathBuf {
        self.run().join("ns").join(machine.to_string())
    }

    /// File that the fabric's network namespace is bound to.
    pub fn fabric(&self) -> PathBuf {
        self.run().join("ns/fabric")
    }

    /// BPF file system of the fabric's programs.
    pub fn fabric_pins(&self) -> PathBuf {
        self.run().join("bpf")
    }

    /// API socket of a node.
    pub fn socket(&self, node: NodeName) -> PathBuf {
        self.run().join(format!("{node}.sock"))
    }

    /// The log of a node's meshd.
    pub fn log(&self, node: NodeName) -> PathBuf {
        self.run().join(format!("{node}.log"))
    }

    /// The disks of all nodes: they survive a crash of their node, but not `lab down`.
    pub fn disks(&self) -> PathBuf {
        Path::new("/var/lib/mesh/lab").join(&self.name.0)
    }

    /// A node's disk.
    pub fn disk(&self, node: NodeName) -> PathBuf {
        self.disks().join(node.to_string())
    }

    /// Socket, state and log of the lab's Docker Engine.
    pub fn engine_run(&self) -> PathBuf {
        self.run().join("docker")
    }

    /// Socket of the lab's Docker Engine.
    pub fn engine_socket(&self) -> PathBuf {
        self.engine_run().join("docker.sock")
    }

    /// Images and containers of the lab's Docker Engine.
    pub fn engine_data(&self) -> PathBuf {
        self.disks().join("docker")
    }

    /// Flags of dockerd that make it this engine. Its containers are in the lab's cgroup, and so end with the lab.
    pub fn engine_flags(&self) -> [String; 6] {
        let run = self.engine_run();
        [
            format!("--data-root={}", self.engine_data().display()),
            format!("--exec-root={}", run.join("exec").display()),
            // The lab's groups are no slices of systemd.
            "--exec-opt=native.cgroupdriver=cgroupfs".to_owned(),
            format!("--cgroup-parent=/{}", self.cgroup().join("containers").display()),
            format!("--pidfile={}", run.join("pid").display()),
            format!("--host=unix://{}", self.engine_socket().display()),
        ]
    }

    /// Files of a node that its containers see, in memory.
    pub fn container_files(&self, node: NodeName) -> PathBuf {
        self.engine_run().join(node.to_string())
    }

    /// Path of the lab's cgroup below a hierarchy's root.
    pub fn cgroup(&self) -> PathBuf {
        Path::new("mesh-lab").join(&self.name.0)
    }

    /// Path of a node's cgroup below a hierarchy's root.
    pub fn node_cgroup(&self, node: NodeName) -> PathBuf {
        self.machine_cgroup(Machine::Node(node))
    }

    /// Path of a machine's cgroup below a hierarchy's root.
    pub fn machine_cgroup(&self, machine: Machine) -> PathBuf {
        self.cgroup().join(machine.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_numbered_from_one_and_addressed_from_eleven() {
        let node: NodeName = "n2".parse().unwrap();
        assert_eq!((node.to_string().as_str(), node.address()), ("n2", Ipv4Addr::new(192, 0, 2, 12)));
        for bad in ["", "n", "n0", "n01", "n+1", "n101", "n999", "x1", "client", "n-1"] {
            assert!(bad.parse::<NodeName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_last_node_stays_below_the_client() {
        assert!(NodeName::numbered(MAX_NODES).unwrap().address() < CLIENT_ADDRESS);
    }

    #[test]
    fn lab_names_fit_into_paths_and_cgroups() {
        for good in ["lab", "a", "ci-7", "abcdefghijklmnop"] {
            assert!(good.parse::<LabName>().is_ok(), "{good}");
        }
        for bad in ["", "Lab", "1a", "-a", "a/b", "..", "abcdefghijklmnopq"] {
            assert!(bad.parse::<LabName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_member_is_a_node_or_the_client() {
        assert_eq!("client".parse(), Ok(Machine::Client));
        assert_eq!("n3".parse::<Machine>().unwrap().to_string(), "n3");
    }
}

//! Types with which `meshctl node add` examines a machine before it becomes a node: the output of
//! `meshd preflight --json`, and the test of the ports between the machine and a manager.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// The result of `meshd preflight`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreflightReport {
    /// The failures and warnings. The list is empty if the machine meets every requirement.
    pub findings: Vec<PreflightFinding>,
    /// The machine's cluster, if it is in one.
    pub member: Option<Member>,
    /// The addresses that the machine would use as a node, unless it is in a cluster or cannot select them.
    pub addresses: Option<NodeAddresses>,
    /// The addresses of the machine's interfaces.
    pub local_addresses: Vec<IpAddr>,
    /// Path of meshd's API socket.
    pub socket: String,
}

/// A requirement that a machine does not meet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreflightFinding {
    /// Whether the machine cannot be a node. Otherwise the finding is a warning.
    pub is_failure: bool,
    /// A description of the unmet requirement.
    pub problem: String,
    /// The action that resolves the problem.
    pub remedy: String,
    /// The program whose installation would resolve the finding, such as `runc`.
    pub missing_program: Option<String>,
}

impl fmt::Display for PreflightFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = if self.is_failure { "FAILED" } else { "WARNING" };
        write!(f, "{label}: {}\n  Fix: {}", self.problem, self.remedy)
    }
}

/// The identity of a machine that is in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The ID of the machine's node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The ID of the machine's cluster.
    #[serde(rename = "ClusterID")]
    pub cluster_id: String,
}

/// The addresses at which other nodes reach a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeAddresses {
    /// The advertised address and TCP port.
    pub management: SocketAddr,
    /// The address for task traffic.
    pub data_path: IpAddr,
}

/// The addresses and ports of a manager that a new node must reach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ManagerPorts {
    /// The manager's hostname.
    pub hostname: String,
    /// The manager's `NodeAddresses`.
    pub addresses: NodeAddresses,
    /// The UDP ports that the cluster uses between nodes.
    pub udp_ports: Vec<u16>,
    /// Whether task traffic uses the encrypted tunnel, which also works through NAT.
    pub is_encrypted: bool,
}

/// The instructions for one of the two machines in a port test.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortTest {
    /// A random number that identifies the test's datagrams.
    pub token: u64,
    /// The other machine's TCP port, if the test should connect to it.
    pub connect: Option<SocketAddr>,
    /// The other machine's addresses, to which the test sends datagrams. The maximum is two.
    pub hosts: Vec<IpAddr>,
    /// The UDP ports to which both machines send.
    pub udp_ports: Vec<u16>,
}

/// The observations of one of the two machines in a port test.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortTestResult {
    /// The reason why the TCP connection to the other machine failed.
    pub connect_error: Option<String>,
    /// One `Arrival` for each UDP port that a datagram from the other machine has reached.
    pub arrivals: Vec<Arrival>,
}

/// A test datagram that has passed all firewalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Arrival {
    /// The destination port.
    pub port: u16,
    /// The source address, which NAT may have translated.
    pub source: IpAddr,
}

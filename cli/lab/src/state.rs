//! The state file of a lab: what `lab up` created and which faults there are.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::LabError;
use crate::layout::{Layout, NodeName};
use crate::node_state::NodeState;
use crate::packet_loss::LossRule;
use crate::process::process_stat;

/// Settings that all nodes of a lab have in common. A node is started again with them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSettings {
    /// Path of meshd.
    pub program: PathBuf,
    /// MTU of the fabric.
    pub mtu: u16,
    /// Runtime of every node.
    pub runtime: String,
    /// XDP mode of every node; none in labs of earlier versions.
    pub xdp: Option<String>,
}

/// The state of a lab that is up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabState {
    /// Settings of all nodes.
    pub settings: NodeSettings,
    /// The nodes, in order.
    pub nodes: Vec<NodeRecord>,
    /// Packet loss in the fabric.
    pub packet_loss: Vec<LossRule>,
}

/// One node of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its name.
    pub name: NodeName,
    /// Whether it was started as a manager.
    pub manager: bool,
    /// The last fault, if it was not repaired.
    pub fault: Fault,
    /// Process id of its meshd when it was last started.
    pub pid: i32,
    /// That process' start time (field 22 of /proc/PID/stat), against reuse of the number.
    pub started: u64,
}

/// A fault of a whole node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// Nothing.
    None,
    /// Power failure: its namespaces are gone.
    Crashed,
    /// Everything on it is stopped and its uplink is down.
    Frozen,
}

impl NodeRecord {
    /// Whether the node runs now.
    pub fn state(&self) -> NodeState {
        match (self.fault, process_stat(self.pid)) {
            (Fault::Crashed, _) => NodeState::Crashed,
            (Fault::Frozen, _) => NodeState::Frozen,
            (Fault::None, Some(stat)) if stat.started == self.started && !stat.has_ended() => {
                match stat.state {
                    'T' | 't' => NodeState::Stopped,
                    _ => NodeState::Running,
                }
            }
            (Fault::None, _) => NodeState::Dead,
        }
    }
}

impl LabState {
    /// Reads the state of a lab that is up.
    pub fn load(layout: &Layout) -> Result<Self, LabError> {
        let path = layout.state();
        let text = fs::read_to_string(&path).map_err(|source| match source.kind() {
            ErrorKind::NotFound => LabError::NotUp { name: layout.name.clone() },
            _ => LabError::File { what: "read", path: path.clone(), source },
        })?;
        serde_json::from_str(&text)
            .map_err(|error| LabError::CorruptState { path, reason: error.to_string() })
    }

    /// Replaces the state file in one step.
    pub fn save(&self, layout: &Layout) -> Result<(), LabError> {
        let path = layout.state();
        let fresh = path.with_extension("json.new");
        let text = serde_json::to_string_pretty(self)
            .map_err(|error| LabError::CorruptState { path: path.clone(), reason: error.to_string() })?;
        fs::write(&fresh, text).map_err(LabError::file("write", &fresh))?;
        fs::rename(&fresh, &path).map_err(LabError::file("replace", path))
    }

    /// The record of a node.
    pub fn node(&mut self, layout: &Layout, node: NodeName) -> Result<&mut NodeRecord, LabError> {
        let have = self.nodes.iter().map(|record| record.name.to_string()).collect::<Vec<_>>().join(", ");
        self.nodes.iter_mut().find(|record| record.name == node).ok_or(LabError::NoSuchNode {
            name: layout.name.clone(),
            node,
            have,
        })
    }
}

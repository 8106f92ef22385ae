//! The state file of a lab (a simulated cluster on one machine). The file records the nodes, the settings and the
//! injected faults that are active.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::LabError;
use crate::layout::{Layout, NodeName};
use crate::link_model::LinkConditions;
use crate::node_state::NodeState;
use crate::packet_loss::LossRule;
use crate::process::process_stat;
use crate::site::{Site, SiteKind};

/// The settings shared by all nodes of a lab. They are stored so that nodes can be restarted and added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSettings {
    /// Path of the meshd binary.
    pub program: PathBuf,
    /// MTU of the network between the nodes, in bytes.
    pub mtu: u16,
    /// The value of meshd's `--runtime` flag.
    pub runtime: String,
    /// The value of meshd's `--xdp` flag.
    pub xdp: String,
}

/// The contents of a lab's state file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabState {
    pub settings: NodeSettings,
    /// The nodes, in ascending order of their numbers.
    pub nodes: Vec<NodeRecord>,
    /// The active rules that drop packets between the lab's machines. Network partitions and isolated nodes are also
    /// stored as such rules.
    pub packet_loss: Vec<LossRule>,
}

/// The stored state of one lab node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub name: NodeName,
    /// Whether the node originally joined as a manager.
    pub manager: bool,
    /// The injected fault, such as a power failure, that currently affects the whole node, if any.
    pub fault: Fault,
    /// PID of the node's most recently started meshd.
    pub pid: i32,
    /// Start time of the process `pid` (field 22 of `/proc/PID/stat`), used to detect PID reuse.
    pub started: u64,
    /// The node's site, or `None` if the node is directly on the lab's bridge.
    pub site: Option<Site>,
    /// The conditions that `fault link` has set.
    pub link: Option<LinkConditions>,
}

/// A fault that affects a whole node, not only its meshd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    None,
    /// A simulated power failure. The node's processes and namespaces are gone.
    Crashed,
    /// All processes of the node are frozen and its uplink is down.
    Frozen,
}

impl NodeRecord {
    /// Returns the record of a node that has not booted yet.
    pub(crate) fn new(name: NodeName, manager: bool, site: Option<SiteKind>) -> Self {
        let site = site.map(|kind| Site {
            kind,
            address: name.address(),
        });
        Self {
            name,
            manager,
            fault: Fault::None,
            pid: 0,
            started: 0,
            site,
            link: None,
        }
    }

    /// Returns the `--advertise-addr` flag of the node. A worker at a site has none, and must detect its addresses.
    pub(crate) fn advertise_flag(&self) -> Option<String> {
        (self.manager || self.site.is_none()).then(|| format!("--advertise-addr={}", self.name.address()))
    }

    /// Returns the node's current state, based on the recorded fault and on meshd's entry in `/proc`.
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
    /// Reads the state file. Fails with [`LabError::NotUp`] if the file does not exist.
    pub fn load(layout: &Layout) -> Result<Self, LabError> {
        let path = layout.state();
        let text = fs::read_to_string(&path).map_err(|source| match source.kind() {
            ErrorKind::NotFound => LabError::NotUp {
                name: layout.name.clone(),
            },
            _ => LabError::File {
                what: "read",
                path: path.clone(),
                source,
            },
        })?;
        serde_json::from_str(&text).map_err(|error| LabError::CorruptState {
            path,
            reason: error.to_string(),
        })
    }

    /// Atomically replaces the state file.
    pub fn save(&self, layout: &Layout) -> Result<(), LabError> {
        let path = layout.state();
        let fresh = path.with_extension("json.new");
        let text = serde_json::to_string_pretty(self).map_err(|error| LabError::CorruptState {
            path: path.clone(),
            reason: error.to_string(),
        })?;
        fs::write(&fresh, text).map_err(LabError::file("write", &fresh))?;
        fs::rename(&fresh, &path).map_err(LabError::file("replace", path))
    }

    /// Returns the record of `node`. Fails with [`LabError::NoSuchNode`] if the lab has no such node.
    pub fn node(&mut self, layout: &Layout, node: NodeName) -> Result<&mut NodeRecord, LabError> {
        let nodes_list = self
            .nodes
            .iter()
            .map(|record| record.name.to_string())
            .collect::<Vec<_>>()
            .join(", ");
        self.nodes
            .iter_mut()
            .find(|record| record.name == node)
            .ok_or(LabError::NoSuchNode {
                name: layout.name.clone(),
                node,
                nodes_list,
            })
    }
}

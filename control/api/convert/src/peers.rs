//! What is shown of managers beyond what the store holds.

use std::collections::BTreeSet;

/// The managers as one of them sees them, by raft's numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peers {
    /// The leader, when it is known.
    pub leader: Option<u64>,
    /// Whether the one who looks leads. Only a leader hears from everybody.
    pub leads: bool,
    /// Those heard from within an election timeout.
    pub heard: BTreeSet<u64>,
}

/// Whether a manager takes part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    /// It does.
    Reachable,
    /// It was not heard of within an election timeout.
    Unreachable,
    /// Who was asked cannot tell.
    Unknown,
}

impl Peers {
    /// Whether this manager leads.
    pub fn is_leader(&self, raft_id: u64) -> bool {
        self.leader == Some(raft_id)
    }

    /// Whether this manager takes part.
    pub fn reachability(&self, raft_id: u64) -> Reachability {
        if self.is_leader(raft_id) || self.heard.contains(&raft_id) {
            Reachability::Reachable
        } else if self.leads {
            Reachability::Unreachable
        } else {
            Reachability::Unknown
        }
    }
}

impl Reachability {
    /// The word that Docker has for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reachable => "reachable",
            Self::Unreachable => "unreachable",
            Self::Unknown => "unknown",
        }
    }
}

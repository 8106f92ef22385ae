//! Tracks the version of the task assignments that this node has received. After a reconnect, the manager can then
//! resume with incremental updates. Performs no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mesh_model::assignment::{AssignmentDigest, AssignmentSet, AssignmentUpdate, GapError};
use mesh_model::id::NodeId;

use crate::saved_state::SavedState;

/// Lower bound for the configured heartbeat interval.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);

/// Tracks the version of the last assignment update that the agent received from a manager. Also tracks the heartbeat
/// interval and the manager addresses, which arrive in those updates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignmentCursor {
    /// Version of the last assignment update passed to the agent. It is 0 if the next update must contain all
    /// assignments instead of only changes.
    version: u64,
    heartbeat: Duration,
    /// Addresses of the managers.
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// Interface addresses of all nodes, because any node can be promoted.
    candidates: BTreeMap<NodeId, Vec<IpAddr>>,
}

fn candidates(set: &AssignmentSet) -> BTreeMap<NodeId, Vec<IpAddr>> {
    set.peers
        .iter()
        .map(|(node, peer)| (*node, peer.candidates.clone()))
        .collect()
}

impl AssignmentCursor {
    /// Creates a cursor from the state that the agent saved before the daemon restarted.
    pub fn after(saved: &SavedState) -> Self {
        let heartbeat = saved.set.settings.heartbeat.max(HEARTBEAT_MIN);
        Self {
            version: saved.version,
            heartbeat,
            addresses: saved.set.managers.clone(),
            candidates: candidates(&saved.set),
        }
    }

    /// Returns the interval between heartbeats.
    pub fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// Returns the known manager addresses.
    pub fn managers(&self) -> Vec<SocketAddr> {
        self.addresses.values().copied().collect()
    }

    /// Returns the addresses of the managers' interfaces, each with the port that its manager advertises.
    pub fn manager_candidates(&self) -> Vec<SocketAddr> {
        let all = self.addresses.iter().flat_map(|(node, addr)| {
            self.candidates
                .get(node)
                .into_iter()
                .flatten()
                .map(|ip| SocketAddr::new(*ip, addr.port()))
        });
        all.collect()
    }

    /// Decides whether a new session can resume with incremental updates. `held` is the version and digest of the
    /// agent's current assignments.
    ///
    /// The session can resume if the agent's version is nonzero and equals the cursor's version. This function then
    /// returns `held`. Otherwise it returns `None` and resets the cursor to 0, so that only a full update is accepted.
    pub fn open(&mut self, held: Option<AssignmentDigest>) -> Option<AssignmentDigest> {
        let held = held.filter(|held| held.version == self.version && held.version > 0);
        if held.is_none() {
            self.version = 0;
        }
        held
    }

    /// Advances the cursor past an update from the manager.
    ///
    /// Fails if an incremental update does not start at the current version. The cursor is then unchanged, and the
    /// update must not be passed to the agent.
    pub fn advance(&mut self, update: &AssignmentUpdate) -> Result<(), GapError> {
        match update {
            AssignmentUpdate::Full { set, .. } => {
                self.heartbeat = set.settings.heartbeat.max(HEARTBEAT_MIN);
                self.addresses.clone_from(&set.managers);
                self.candidates = candidates(set);
            }
            AssignmentUpdate::Increment { from, changes, .. } => {
                if self.version != *from {
                    return Err(GapError {
                        have: self.version,
                        from: *from,
                    });
                }
                if let Some(settings) = &changes.settings {
                    self.heartbeat = settings.heartbeat.max(HEARTBEAT_MIN);
                }
                for (node, peer) in &changes.peers {
                    match peer {
                        Some(peer) => self.candidates.insert(*node, peer.candidates.clone()),
                        None => self.candidates.remove(node),
                    };
                }
                for (node, addr) in &changes.managers {
                    match addr {
                        Some(addr) => self.addresses.insert(*node, *addr),
                        None => self.addresses.remove(node),
                    };
                }
            }
        }
        self.version = update.version();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::assignment::{AssignmentChanges, ClusterSettings};

    use super::*;

    fn addr(number: u8) -> SocketAddr {
        ([192, 0, 2, number], 2377).into()
    }

    fn full(version: u64) -> AssignmentUpdate {
        let managers = [1, 2]
            .map(|number| (NodeId::from_bits(number.into()), addr(number)))
            .into();
        AssignmentUpdate::Full {
            version,
            set: Box::new(AssignmentSet {
                managers,
                ..AssignmentSet::default()
            }),
        }
    }

    fn increment(from: u64, to: u64) -> AssignmentUpdate {
        let mut changes = AssignmentChanges::default();
        changes.managers.insert(NodeId::from_bits(1), None);
        changes.managers.insert(NodeId::from_bits(3), Some(addr(3)));
        let heartbeat = Duration::from_millis(200);
        changes.settings = Some(ClusterSettings {
            heartbeat,
            ..ClusterSettings::default()
        });
        AssignmentUpdate::Increment {
            from,
            to,
            changes: Box::new(changes),
        }
    }

    #[test]
    fn update_sets_manager_addresses_and_heartbeat_interval() {
        let mut cursor = AssignmentCursor::after(&SavedState::default());
        cursor.advance(&full(5)).unwrap();
        assert_eq!(cursor.managers(), [addr(1), addr(2)]);
        cursor.advance(&increment(5, 6)).unwrap();
        assert_eq!(cursor.managers(), [addr(2), addr(3)]);
        assert_eq!(cursor.heartbeat(), Duration::from_millis(200));
    }

    #[test]
    fn incremental_update_that_skips_a_version_is_rejected() {
        let mut cursor = AssignmentCursor::after(&SavedState::default());
        cursor.advance(&full(5)).unwrap();
        let before = cursor.clone();
        assert_eq!(
            cursor.advance(&increment(4, 6)),
            Err(GapError { have: 5, from: 4 })
        );
        assert_eq!(cursor, before);
    }

    #[test]
    fn session_resumes_only_if_agent_has_latest_assignment_version() {
        let held = |version| AssignmentDigest {
            version,
            digest: [7; 32],
        };
        let mut cursor = AssignmentCursor::after(&SavedState::default());
        cursor.advance(&full(5)).unwrap();
        assert_eq!(cursor.open(Some(held(5))), Some(held(5)));
        cursor.advance(&increment(5, 6)).unwrap();
        assert_eq!(cursor.open(Some(held(5))), None, "the agent missed an update");
        assert!(
            cursor.advance(&increment(6, 7)).is_err(),
            "only a full update is accepted after a reset"
        );
        cursor.advance(&full(7)).unwrap();
        assert_eq!(cursor.open(None), None);
        assert_eq!(
            AssignmentCursor::after(&SavedState::default()).open(Some(held(0))),
            None
        );
    }

    #[test]
    fn incremental_update_is_accepted_after_restart() {
        let AssignmentUpdate::Full { set, .. } = full(5) else {
            unreachable!()
        };
        let saved = SavedState {
            set: *set,
            version: 5,
            ..SavedState::default()
        };
        let mut cursor = AssignmentCursor::after(&saved);
        assert_eq!(cursor.managers(), [addr(1), addr(2)]);
        cursor.advance(&increment(5, 6)).unwrap();
    }
}

//! The two-phase processing of a Raft `Ready`: first persist the state, then send messages and apply entries.

use raft::Ready;
use raft::StateRole;
use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, HardState};

use super::{Advanced, PendingReady, RaftNode, RaftNodeError, StateMachine, position_of};
use crate::disk::{Compact, WriteBatch};
use crate::position::LogPosition;

impl RaftNode {
    /// Returns the messages to send and the state to persist. The caller must persist the state and then call
    /// [`RaftNode::advance`]. Returns `None` if there is no work, or if `advance` has not been called for the previous
    /// result yet.
    pub fn ready(&mut self) -> Option<PendingReady> {
        if self.awaits_advance || !self.raw.has_ready() {
            return None;
        }
        self.awaits_advance = true;
        let mut ready = self.raw.ready();
        let messages = ready.take_messages();
        self.track_snapshots(&messages);
        Some(PendingReady {
            messages,
            write: self.write(&ready),
            ready,
        })
    }

    /// Returns the state in `ready` that must be persisted, if any. Nothing is written if only the commit index has
    /// changed, because the node learns that index again after a restart.
    fn write(&self, ready: &Ready) -> Option<WriteBatch> {
        if !ready.must_sync() {
            return None;
        }
        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().clone());
        let compact = snapshot
            .as_ref()
            .map(|snapshot| Compact::All(position_of(snapshot)));
        Some(WriteBatch {
            snapshot,
            compact,
            entries: ready.entries().clone(),
            hard_state: Some(self.hard_state_after(ready)),
        })
    }

    fn hard_state_after(&self, ready: &Ready) -> HardState {
        let mut state = ready
            .hs()
            .cloned()
            .unwrap_or_else(|| self.raw.store().hard_state().clone());
        state.commit = state.commit.max(ready.snapshot().get_metadata().index);
        state
    }

    /// Applies committed entries to `machine` and returns the messages that can now be sent. Call this once the write
    /// from [`RaftNode::ready`] is durable. Errors are fatal.
    pub fn advance<M: StateMachine>(
        &mut self,
        pending: PendingReady,
        machine: &mut M,
    ) -> Result<Advanced, M::Error> {
        let mut ready = pending.ready;
        let hard_state = self.hard_state_after(&ready);
        let log = self.raw.mut_store();
        if !ready.snapshot().is_empty() {
            log.install(ready.snapshot().clone());
            machine.install_snapshot(ready.snapshot())?;
        }
        log.append(ready.entries().clone());
        log.set_hard_state(hard_state);

        let read_states = ready.take_read_states();
        let mut messages = ready.take_persisted_messages();
        let committed = ready.take_committed_entries();
        self.apply(committed, machine)?;
        let mut light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().set_commit(commit);
        }
        messages.extend(light.take_messages());
        self.apply(light.take_committed_entries(), machine)?;
        self.raw.advance_apply();
        self.awaits_advance = false;
        self.leave_joint();
        self.step_down_when_removed();
        self.set_election_timeout();
        self.track_snapshots(&messages);
        Ok(Advanced {
            messages,
            reads: read_states,
        })
    }

    fn apply<M: StateMachine>(&mut self, entries: Vec<Entry>, machine: &mut M) -> Result<(), M::Error> {
        for entry in entries {
            let at = LogPosition {
                index: entry.index,
                term: entry.term,
            };
            match entry.get_entry_type() {
                EntryType::EntryNormal => machine.apply(at, entry.get_data())?,
                EntryType::EntryConfChange => {
                    let change = parse::<ConfChange>(&entry)?;
                    let conf = self.raw.apply_conf_change(&change).map_err(RaftNodeError::from)?;
                    machine.apply_conf_change(at, &conf, change.get_context())?;
                }
                EntryType::EntryConfChangeV2 => {
                    // Apply the Raft membership change even if it is empty. An empty `ConfChangeV2` is the signal to
                    // leave joint consensus.
                    let change = parse::<ConfChangeV2>(&entry)?;
                    let conf = self.raw.apply_conf_change(&change).map_err(RaftNodeError::from)?;
                    #[cfg(any(test, feature = "testing"))]
                    let conf = self.leave_at_once(conf).map_err(RaftNodeError::from)?;
                    machine.apply_conf_change(at, &conf, change.get_context())?;
                }
            }
        }
        Ok(())
    }

    /// Proposes to leave the joint configuration if this node is the leader and no such proposal is pending. This
    /// finishes a membership change that was interrupted by the failure of the previous leader.
    fn leave_joint(&mut self) {
        let raft = &self.raw.raft;
        if raft.state == StateRole::Leader && self.is_joint() && !raft.has_pending_conf() {
            // Propose an empty membership change, which ends Raft's joint consensus. Ignore a rejection, because the
            // next call to `advance` proposes the change again.
            let _ = self.raw.propose_conf_change(Vec::new(), ConfChangeV2::default());
        }
    }
}

fn parse<T: protobuf::Message>(entry: &Entry) -> Result<T, RaftNodeError> {
    T::parse_from_bytes(entry.get_data()).map_err(|source| RaftNodeError::Change {
        index: entry.index,
        source,
    })
}

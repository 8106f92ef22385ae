//! Decides whether a restarting manager can safely use its existing Raft state.
//!
//! Raft requires a member to keep every entry that it has acknowledged. State restored from a backup may lack such
//! entries. If a member votes with such state, the cluster can lose committed changes.
//!
//! A copied file gets a new creation time (birth time), so the daemon records the state file's creation time to detect
//! copies. Only a leader can determine whether a copy is out of date.
//!
//! The creation time does not reveal every restore. It stays the same if a disk snapshot is restored or the file is
//! overwritten in place (`cp`). In those cases the leader still detects that log entries are missing. If there is no
//! leader, the voters with longer logs detect the missing entries (see `mesh_raft`).

use std::fs;
use std::io;
use std::path::Path;

use mesh_identity::files::write_private;
use mesh_raft::Alarm;
use mesh_raft::disk::birth::{creation_time, record_path};

use super::managers_client::PeerView;

/// The action to take with existing Raft state.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StartupAction {
    /// The manager can safely start from its existing Raft state.
    Resume,
    /// The state may have lost entries, so the manager must discard it and join as a new member.
    JoinAsNewMember { reason: String },
    /// The state file is a copy, such as a restored backup, and lists this node as the only voter. Other managers may
    /// have joined after the copy was made, so this node first waits for them to contact it.
    Listen,
    /// The state file is a copy, such as a restored backup, and no leader has confirmed that it is up to date. The
    /// manager waits and checks again.
    Wait,
}

/// A summary of the Raft state found on disk at startup.
#[derive(Debug, Clone, Copy)]
pub(super) struct PersistedRaftState {
    /// Whether the state file is a copy, such as a restored backup.
    pub is_copy: bool,
    /// Index of the last log entry.
    pub last: u64,
    /// Number of Raft voters in the persisted state.
    pub voters: usize,
}

impl PersistedRaftState {
    /// Decides whether this manager may resume from the Raft state on its disk. `peer_view` holds what the other
    /// managers report about this manager's Raft membership.
    ///
    /// `listened_for_peers` is `true` if this node has finished waiting for other managers to contact it. The wait is
    /// needed because the state may be a restored backup. Such a backup does not list the managers that joined after it
    /// was made.
    pub fn startup_action(self, peer_view: PeerView, listened_for_peers: bool) -> StartupAction {
        let Self {
            is_copy,
            last,
            voters,
        } = self;
        match peer_view {
            PeerView::Member { acknowledged, .. } if last < acknowledged => StartupAction::JoinAsNewMember {
                reason: Alarm::LostEntries { acknowledged, last }.to_string(),
            },
            _ if !is_copy => StartupAction::Resume,
            PeerView::Member {
                acknowledged: 1.., ..
            } if voters > 1 => StartupAction::Resume,
            // Discard the Raft state and rejoin the cluster. The state file is a copy, such as a restored backup, and
            // may be outdated. The leader cannot verify the copy, for one of these reasons:
            //
            // - This manager is not a Raft member.
            // - The leader does not know how many log entries this manager has acknowledged.
            // - The copy was made before the other managers joined.
            PeerView::Member { .. } | PeerView::Unlisted => StartupAction::JoinAsNewMember {
                reason: "this manager's Raft state was restored from a copy".to_owned(),
            },
            PeerView::None if voters <= 1 && listened_for_peers => StartupAction::Resume,
            PeerView::None if voters <= 1 => StartupAction::Listen,
            PeerView::None | PeerView::Refused => StartupAction::Wait,
        }
    }
}

/// Returns whether the state file is a copy. It is a copy if its creation time differs from the time that
/// `record_creation_time` saved. Returns `false` if either time is unavailable.
pub(super) fn is_copy(state: &Path) -> bool {
    let recorded = fs::read_to_string(record_path(state))
        .ok()
        .and_then(|text| text.trim().parse().ok());
    recorded
        .zip(creation_time(state))
        .is_some_and(|(recorded, creation_time): (u128, u128)| recorded != creation_time)
}

/// Records the state file's creation time, so that later copies can be detected. Does nothing if the file system has no
/// creation times. Fails if the record cannot be written.
pub(super) fn record_creation_time(state: &Path) -> io::Result<()> {
    match creation_time(state) {
        Some(creation_time) => write_private(&record_path(state), creation_time.to_string().as_bytes()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_of_state_file_is_detected_by_creation_time() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state.redb");
        fs::write(&state, "one").unwrap();
        assert!(
            !is_copy(&state),
            "a file without a recorded creation time is not a copy"
        );
        record_creation_time(&state).unwrap();
        fs::write(&state, "two").unwrap();
        assert!(
            !is_copy(&state),
            "rewriting the file in place does not make it a copy"
        );
        let copy = dir.path().join("copy");
        let copied = std::process::Command::new("cp")
            .arg("-a")
            .args([&state, &copy])
            .status()
            .unwrap();
        assert!(copied.success());
        fs::rename(&copy, &state).unwrap();
        assert!(is_copy(&state));
        record_creation_time(&state).unwrap();
        assert!(!is_copy(&state));
    }

    #[test]
    fn restored_raft_state_is_not_used_until_leader_confirms_it() {
        let is_rejoin = |verdict| matches!(verdict, StartupAction::JoinAsNewMember { .. });
        let member = |acknowledged| PeerView::Member {
            acknowledged,
            others_are_majority: true,
        };
        let state = |is_copy, voters| PersistedRaftState {
            is_copy,
            last: 7,
            voters,
        };
        // If the state file was not restored from a backup, the manager must resume from that file. The only exception
        // is when the manager has acknowledged log entries that are missing from the file.
        for peer_view in [
            PeerView::None,
            PeerView::Refused,
            PeerView::Unlisted,
            member(0),
            member(7),
        ] {
            assert_eq!(
                state(false, 3).startup_action(peer_view, false),
                StartupAction::Resume,
                "{peer_view:?}"
            );
        }
        assert!(is_rejoin(state(false, 3).startup_action(member(8), false)));
        // A manager that was restored from a backup must wait while there is no leader. Otherwise, two managers with
        // stale backups could form a majority in a cluster of three and elect a leader.
        for voters in [2, 3] {
            assert_eq!(
                state(true, voters).startup_action(PeerView::None, true),
                StartupAction::Wait
            );
        }
        assert_eq!(
            state(true, 3).startup_action(member(7), false),
            StartupAction::Resume
        );
        for peer_view in [member(0), PeerView::Unlisted] {
            assert!(
                is_rejoin(state(true, 3).startup_action(peer_view, false)),
                "{peer_view:?}"
            );
        }
    }

    #[test]
    fn sole_manager_restored_from_backup_resumes_only_if_no_other_manager_appears() {
        let copy = PersistedRaftState {
            is_copy: true,
            last: 7,
            voters: 1,
        };
        let member = PeerView::Member {
            acknowledged: 7,
            others_are_majority: true,
        };
        assert!(
            matches!(
                copy.startup_action(member, false),
                StartupAction::JoinAsNewMember { .. }
            ),
            "a copy that predates the other managers must be discarded"
        );
        assert_eq!(copy.startup_action(PeerView::None, false), StartupAction::Listen);
        assert_eq!(copy.startup_action(PeerView::None, true), StartupAction::Resume);
        assert_eq!(
            copy.startup_action(PeerView::Refused, true),
            StartupAction::Wait,
            "a copy must not be used after the other managers reject the node"
        );
    }
}

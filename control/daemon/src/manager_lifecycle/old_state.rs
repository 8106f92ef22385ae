//! Whether a manager may go on with the state that an earlier daemon left. The others rely on what this manager had
//! acknowledged; a disk that was put back from a copy may lack it, and with a vote of its own the copy would then make the
//! others forget it, too.
//!
//! A file has the time at which it was born, and no new file keeps that. So a copy is told from the state that this manager has
//! written all the time, though not whether it is an old one: a leader knows that. A snapshot of the whole disk keeps the
//! time, and so does a file that is overwritten in place (`cp`); what such a state lacks, a leader says as well, and without one the voters that know more (`mesh_raft`).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use mesh_identity::files::write_private;
use mesh_raft::Alarm;

use super::managers_client::Opinion;

/// What is to be done with the state.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is good.
    GoOn,
    /// It is not: the manager joins the others as a new one.
    JoinAnew {
        /// Why.
        reason: String,
    },
    /// It may be all that there is. Others that joined since would come and say so.
    Listen,
    /// Nobody can tell.
    Wait,
}

/// The state that an earlier daemon left.
#[derive(Debug, Clone, Copy)]
pub(super) struct OldState {
    /// It is a copy.
    pub is_copy: bool,
    /// Its last log entry.
    pub last: u64,
    /// How many vote by it.
    pub voters: usize,
}

impl OldState {
    /// Decides by what the others say, and whether this manager `had_port` while others that it does not know of could come.
    pub fn judge(self, opinion: Opinion, had_port: bool) -> Verdict {
        let Self { is_copy, last, voters } = self;
        match opinion {
            Opinion::Member { acknowledged, .. } if last < acknowledged => {
                Verdict::JoinAnew { reason: Alarm::LostEntries { acknowledged, last }.to_string() }
            }
            _ if !is_copy => Verdict::GoOn,
            Opinion::Member { acknowledged: 1.., .. } if voters > 1 => Verdict::GoOn,
            // The leader has not heard this manager since it leads, or this state does not know of the others.
            Opinion::Member { .. } | Opinion::Unlisted => {
                Verdict::JoinAnew { reason: "the state of this manager is a copy".to_owned() }
            }
            Opinion::None if voters <= 1 && had_port => Verdict::GoOn,
            Opinion::None if voters <= 1 => Verdict::Listen,
            Opinion::None | Opinion::Refused => Verdict::Wait,
        }
    }
}

/// Whether the state is a copy. Where the file system does not know when a file was born, none is.
pub(super) fn is_copy(state: &Path) -> bool {
    let noted = fs::read_to_string(note(state)).ok().and_then(|text| text.trim().parse().ok());
    noted.zip(born(state)).is_some_and(|(noted, born): (u128, u128)| noted != born)
}

/// Takes the state for this manager's own from now on.
pub(super) fn adopt(state: &Path) -> io::Result<()> {
    match born(state) {
        Some(born) => write_private(&note(state), born.to_string().as_bytes()),
        None => Ok(()),
    }
}

/// Where it is written down when the state was born.
fn note(state: &Path) -> PathBuf {
    state.with_extension("born")
}

fn born(file: &Path) -> Option<u128> {
    let born = fs::metadata(file).and_then(|file| file.created()).ok()?;
    born.duration_since(UNIX_EPOCH).ok().map(|since| since.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_told_from_the_state_that_was_written_all_the_time() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state.redb");
        fs::write(&state, "one").unwrap();
        assert!(!is_copy(&state), "nothing is written down of it");
        adopt(&state).unwrap();
        fs::write(&state, "two").unwrap();
        assert!(!is_copy(&state), "it was written again");
        let copy = dir.path().join("copy");
        let copied = std::process::Command::new("cp").arg("-a").args([&state, &copy]).status().unwrap();
        assert!(copied.success());
        fs::rename(&copy, &state).unwrap();
        assert!(is_copy(&state));
        adopt(&state).unwrap();
        assert!(!is_copy(&state));
    }

    #[test]
    fn a_copy_has_no_vote_until_a_leader_has_checked_it() {
        let anew = |verdict| matches!(verdict, Verdict::JoinAnew { .. });
        let member = |acknowledged| Opinion::Member { acknowledged, others_are_majority: true };
        let state = |is_copy, voters| OldState { is_copy, last: 7, voters };
        // One that is no copy goes on, unless it lacks what it had acknowledged.
        for opinion in [Opinion::None, Opinion::Refused, Opinion::Unlisted, member(0), member(7)] {
            assert_eq!(state(false, 3).judge(opinion, false), Verdict::GoOn, "{opinion:?}");
        }
        assert!(anew(state(false, 3).judge(member(8), false)));
        // Two of three copies that hear of no leader do not elect one of themselves.
        for voters in [2, 3] {
            assert_eq!(state(true, voters).judge(Opinion::None, true), Verdict::Wait);
        }
        assert_eq!(state(true, 3).judge(member(7), false), Verdict::GoOn);
        for opinion in [member(0), Opinion::Unlisted] {
            assert!(anew(state(true, 3).judge(opinion, false)), "{opinion:?}");
        }
    }

    #[test]
    fn an_only_manager_goes_on_with_a_copy_when_no_others_have_come() {
        let copy = OldState { is_copy: true, last: 7, voters: 1 };
        let member = Opinion::Member { acknowledged: 7, others_are_majority: true };
        assert!(matches!(copy.judge(member, false), Verdict::JoinAnew { .. }), "others joined since");
        assert_eq!(copy.judge(Opinion::None, false), Verdict::Listen);
        assert_eq!(copy.judge(Opinion::None, true), Verdict::GoOn);
        assert_eq!(copy.judge(Opinion::Refused, true), Verdict::Wait, "the others go on without it");
    }
}

//! Tracks the exec sessions in this node's containers. Finished sessions are kept until the session table is full.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use mesh_model::id::TaskId;
use mesh_runtime::exec::{ExecCommand, Resize};
use mesh_shares::Owner;
use parking_lot::Mutex;

use crate::ServiceError;

/// Maximum number of stored exec sessions. The oldest session that is not running is evicted first.
const SESSIONS_MAX: usize = 256;

/// The ID of an exec session. It contains the task ID, from which any manager can find the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExecId {
    /// The task in which the command runs.
    pub task: TaskId,
    /// A random number that distinguishes the sessions of one task.
    pub number: u128,
}

impl fmt::Display for ExecId {
    /// Formats the ID as 64 hexadecimal digits, like Docker's exec IDs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}{:032x}", self.task.bits(), self.number)
    }
}

impl FromStr for ExecId {
    type Err = ServiceError;

    fn from_str(text: &str) -> Result<Self, ServiceError> {
        let half = |range| {
            let digits = text
                .get(range)
                .filter(|digits: &&str| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
            u128::from_str_radix(digits.ok_or_else(|| unknown(text))?, 16).map_err(|_| unknown(text))
        };
        if text.len() != 64 {
            return Err(unknown(text));
        }
        Ok(Self {
            task: TaskId::from_bits(half(0..32)?),
            number: half(32..64)?,
        })
    }
}

/// Returns the error for an exec ID that does not exist.
pub fn unknown(id: &str) -> ServiceError {
    ServiceError::NoExec { id: id.to_owned() }
}

/// The settings of an exec session whose command runs in a debug container.
#[derive(Clone)]
pub struct DebugSession {
    pub image: String,
    pub owner: Owner,
}

/// The state of an exec session.
#[derive(Clone)]
pub enum ExecState {
    /// The command has not been started yet.
    Created(Box<ExecCommand>, Option<DebugSession>),
    Running {
        /// The command's process ID on the host.
        pid: u32,
        /// The function that resizes the command's terminal, if it has one.
        resize: Option<Resize>,
    },
    Exited {
        code: i32,
    },
}

/// The exec sessions of this node. Clones share the same sessions.
#[derive(Clone, Default)]
pub struct ExecSessions(Arc<Mutex<BTreeMap<ExecId, (u64, ExecState)>>>);

impl ExecSessions {
    /// Stores a session that has not been started yet. Returns `false` if the table is full of running sessions.
    pub fn create(&self, id: ExecId, command: ExecCommand, debug: Option<DebugSession>) -> bool {
        let mut sessions = self.0.lock();
        let order = sessions
            .values()
            .map(|(order, _)| *order)
            .max()
            .map_or(0, |last| last.saturating_add(1));
        if sessions.len() >= SESSIONS_MAX {
            let idle = sessions
                .iter()
                .filter(|(_, (_, state))| !matches!(state, ExecState::Running { .. }));
            let Some(oldest) = idle.min_by_key(|(_, (order, _))| *order).map(|(id, _)| *id) else {
                return false;
            };
            sessions.remove(&oldest);
        }
        sessions.insert(id, (order, ExecState::Created(Box::new(command), debug)));
        true
    }

    /// Returns the state of the exec session `id`, or `None` if there is no such session.
    pub fn get(&self, id: ExecId) -> Option<ExecState> {
        self.0.lock().get(&id).map(|(_, state)| state.clone())
    }

    /// Updates the state of a session. Does nothing if the session is unknown.
    pub fn set(&self, id: ExecId, state: ExecState) {
        if let Some((_, old)) = self.0.lock().get_mut(&id) {
            *old = state;
        }
    }

    /// Marks a session as running and returns its command. Fails with the current state if the session was already
    /// started, or with `None` if it is unknown.
    pub fn begin(&self, id: ExecId) -> Result<(ExecCommand, Option<DebugSession>), Option<ExecState>> {
        let mut sessions = self.0.lock();
        let (_, state) = sessions.get_mut(&id).ok_or(None)?;
        match std::mem::replace(state, ExecState::Running { pid: 0, resize: None }) {
            ExecState::Created(command, debug) => Ok((*command, debug)),
            other => {
                *state = other.clone();
                Err(Some(other))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_exec_id_is_parsed_and_malformed_ids_are_rejected() {
        let id = ExecId {
            task: TaskId::from_bits(u128::MAX >> 3),
            number: 5,
        };
        assert_eq!(
            (id.to_string().len(), id.to_string().parse().ok()),
            (64, Some(id))
        );
        for text in ["", "x", &"g".repeat(64), &"+".repeat(64), &"é".repeat(32)] {
            assert!(
                matches!(text.parse::<ExecId>(), Err(ServiceError::NoExec { .. })),
                "{text}"
            );
        }
    }

    #[test]
    fn running_exec_session_cannot_be_started_again_or_evicted() {
        let sessions = ExecSessions::default();
        let id = |number| ExecId {
            task: TaskId::from_bits(1),
            number,
        };
        let create = |number| assert!(sessions.create(id(number), ExecCommand::default(), None));
        let first = id(9000);
        let second = id(8000);
        create(9000);
        assert!(sessions.begin(first).is_ok());
        assert!(matches!(
            sessions.begin(first),
            Err(Some(ExecState::Running { .. }))
        ));
        create(8000);
        (1..SESSIONS_MAX).for_each(|number| create(number as u128));
        assert!(
            sessions.get(first).is_some(),
            "a running session must not be evicted"
        );
        assert!(
            sessions.get(second).is_none(),
            "the oldest idle session should be evicted"
        );
        assert!(matches!(sessions.begin(second), Err(None)));
    }
}

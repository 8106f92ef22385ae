//! Commands that users run in the tasks of this node, from their creation until a while after their end.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mesh_core::id::TaskId;
use mesh_runtime::exec::{ExecCommand, Resize};

use crate::error::ApiError;

/// Commands that are remembered; the oldest that does not run goes first.
const REMEMBERED: usize = 256;

/// The id of a command: whoever has it knows the task, and so the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExecId {
    /// The task that it runs in.
    pub task: TaskId,
    /// Tells the commands of a task apart.
    pub number: u128,
}

impl fmt::Display for ExecId {
    /// 64 hexadecimal digits, as Docker has them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}{:032x}", self.task.bits(), self.number)
    }
}

impl FromStr for ExecId {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let half = |range| {
            let digits =
                text.get(range).filter(|digits: &&str| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
            u128::from_str_radix(digits.ok_or_else(|| unknown(text))?, 16).map_err(|_| unknown(text))
        };
        if text.len() != 64 {
            return Err(unknown(text));
        }
        Ok(Self { task: TaskId::from_bits(half(0..32)?), number: half(32..64)? })
    }
}

/// Returns the error for an exec ID that does not exist.
pub fn unknown(id: &str) -> ApiError {
    ApiError::NotFound { kind: "exec instance", reference: id.to_owned() }
}

/// How far a command is.
#[derive(Clone)]
pub enum ExecState {
    /// It was not started.
    Created(ExecCommand),
    /// It runs.
    Running {
        /// Its process on the node.
        pid: u32,
        /// Sets the size of its terminal.
        resize: Option<Resize>,
    },
    /// It has ended.
    Exited {
        /// Its exit status.
        code: i32,
    },
}

/// The commands of this node. Clones share them.
#[derive(Clone, Default)]
pub struct ExecSessions(Arc<Mutex<BTreeMap<ExecId, (u64, ExecState)>>>);

impl ExecSessions {
    /// Remembers a command that is to be started; false when too many run.
    pub fn create(&self, id: ExecId, command: ExecCommand) -> bool {
        let mut sessions = self.lock();
        let order = sessions.values().map(|(order, _)| *order).max().map_or(0, |last| last.saturating_add(1));
        if sessions.len() >= REMEMBERED {
            let idle = sessions.iter().filter(|(_, (_, state))| !matches!(state, ExecState::Running { .. }));
            let Some(oldest) = idle.min_by_key(|(_, (order, _))| *order).map(|(id, _)| *id) else {
                return false;
            };
            sessions.remove(&oldest);
        }
        sessions.insert(id, (order, ExecState::Created(command)));
        true
    }

    /// How far a command is.
    pub fn get(&self, id: ExecId) -> Option<ExecState> {
        self.lock().get(&id).map(|(_, state)| state.clone())
    }

    /// Notes how far a command is.
    pub fn set(&self, id: ExecId, state: ExecState) {
        if let Some((_, old)) = self.lock().get_mut(&id) {
            *old = state;
        }
    }

    /// Takes a command up to start it, once.
    pub fn begin(&self, id: ExecId) -> Result<ExecCommand, Option<ExecState>> {
        let mut sessions = self.lock();
        let (_, state) = sessions.get_mut(&id).ok_or(None)?;
        match std::mem::replace(state, ExecState::Running { pid: 0, resize: None }) {
            ExecState::Created(command) => Ok(command),
            other => {
                *state = other.clone();
                Err(Some(other))
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ExecId, (u64, ExecState)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_tells_the_task() {
        let id = ExecId { task: TaskId::from_bits(u128::MAX >> 3), number: 5 };
        assert_eq!((id.to_string().len(), id.to_string().parse().ok()), (64, Some(id)));
        for text in ["", "x", &"g".repeat(64), &"+".repeat(64), &"é".repeat(32)] {
            assert!(matches!(text.parse::<ExecId>(), Err(ApiError::NotFound { .. })), "{text}");
        }
    }

    #[test]
    fn a_command_starts_once_and_what_runs_is_never_forgotten() {
        let sessions = ExecSessions::default();
        let id = |number| ExecId { task: TaskId::from_bits(1), number };
        let create = |number| assert!(sessions.create(id(number), ExecCommand::default()));
        let (first, second) = (id(9000), id(8000));
        create(9000);
        assert!(sessions.begin(first).is_ok());
        assert!(matches!(sessions.begin(first), Err(Some(ExecState::Running { .. }))));
        create(8000);
        (1..REMEMBERED).for_each(|number| create(number as u128));
        assert!(sessions.get(first).is_some(), "it runs");
        assert!(sessions.get(second).is_none(), "the oldest that does not");
        assert!(matches!(sessions.begin(second), Err(None)));
    }
}

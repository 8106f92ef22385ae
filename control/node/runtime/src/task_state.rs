//! What every runtime tells of its tasks: the state of each, which can be waited for, and what happens by itself.

use std::sync::Mutex;

use mesh_core::id::TaskId;
use tokio::sync::{mpsc, watch};

use crate::error::RuntimeError;
use crate::mutex::locked;
use crate::native::clock::now;
use crate::task::{RunState, RunTimes, RuntimeEvent};

/// Events that a slow subscriber may leave unread before the runtime waits for it.
const EVENTS_MAX: usize = 256;

/// Exit status of a killed task, also assumed where nobody saw the real one.
pub const EXIT_KILLED: i32 = 128 + nix::libc::SIGKILL;

/// The state of one task's process, and since when it is so.
#[derive(Debug)]
pub struct TaskState(watch::Sender<(RunState, RunTimes)>);

impl TaskState {
    /// A process in this state since these times.
    pub fn new(state: RunState, times: RunTimes) -> Self {
        Self(watch::channel((state, times)).0)
    }

    /// The state now.
    pub fn now(&self) -> RunState {
        self.0.borrow().0.clone()
    }

    /// Since when it is so.
    pub fn times(&self) -> RunTimes {
        self.0.borrow().1
    }

    /// Tells all who wait that the state is another from now on.
    pub fn set(&self, state: RunState) {
        self.0.send_modify(|(known, times)| {
            match state {
                RunState::Prepared => {}
                RunState::Running { .. } => times.started = Some(now()),
                RunState::Exited { .. } => times.ended = Some(now()),
            }
            *known = state;
        });
    }

    /// Waits for the exit status.
    pub async fn ended(&self) -> i32 {
        let mut state = self.0.subscribe();
        let ended = state.wait_for(|(state, _)| matches!(state, RunState::Exited { .. })).await;
        match ended.as_deref() {
            Ok((RunState::Exited { code }, _)) => *code,
            // The sender is this one, so the channel is open.
            _ => EXIT_KILLED,
        }
    }

    /// Refuses for a `task` that does not run.
    pub fn check_running(&self, task: TaskId) -> Result<(), RuntimeError> {
        match self.now() {
            RunState::Running { .. } => Ok(()),
            other => Err(wrong_state(task, &other, "running")),
        }
    }

    /// Refuses for a `task` that was started already.
    pub fn check_prepared(&self, task: TaskId) -> Result<(), RuntimeError> {
        match self.now() {
            RunState::Prepared => Ok(()),
            other => Err(wrong_state(task, &other, "prepared")),
        }
    }
}

fn wrong_state(task: TaskId, state: &RunState, needed: &'static str) -> RuntimeError {
    let state = match state {
        RunState::Prepared => "prepared",
        RunState::Running { .. } => "running",
        RunState::Exited { .. } => "exited",
    };
    RuntimeError::WrongState { task, state, needed }
}

/// Those who want to hear what happens to tasks.
#[derive(Debug, Default)]
pub struct Listeners(Mutex<Vec<mpsc::Sender<RuntimeEvent>>>);

impl Listeners {
    /// One more, from now on.
    pub fn subscribe(&self) -> mpsc::Receiver<RuntimeEvent> {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        locked(&self.0).push(sender);
        receiver
    }

    /// Tells all; waits for those that are behind, and forgets those that are gone.
    pub async fn tell(&self, event: RuntimeEvent) {
        let listeners = locked(&self.0).clone();
        for listener in listeners {
            let _gone = listener.send(event.clone()).await;
        }
        locked(&self.0).retain(|listener| !listener.is_closed());
    }
}

//! Questions and their answers, told to whoever watches; without one they cost nothing.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::op::Message;
use tokio::sync::broadcast;

use crate::message::code_text;
use crate::question::AnsweredQuestion;

/// Most questions that are told in a second: more than people read, and no work for the server.
const RATE: u32 = 500;

/// Tells watchers of questions.
#[derive(Debug)]
pub struct QuestionLog {
    watchers: broadcast::Sender<AnsweredQuestion>,
    second: Mutex<Second>,
}

impl Default for QuestionLog {
    fn default() -> Self {
        // A watcher that is a second behind misses some.
        Self { watchers: broadcast::Sender::new(RATE as usize), second: Mutex::default() }
    }
}

impl QuestionLog {
    /// What is answered from now on.
    pub fn watch(&self) -> broadcast::Receiver<AnsweredQuestion> {
        self.watchers.subscribe()
    }

    /// Tells of an answer as it is sent; `task` says who gets it.
    pub fn tell(&self, answer: &[u8], task: impl FnOnce() -> String) {
        if self.watchers.receiver_count() == 0 {
            return;
        }
        let mut second = self.second.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(left_out) = second.take(Instant::now()) else { return };
        drop(second);
        let Ok(message) = Message::from_vec(answer) else { return };
        let asked = message.queries.first();
        let told = AnsweredQuestion {
            task: task(),
            name: asked.map(|query| query.name.to_ascii()).unwrap_or_default(),
            kind: asked.map(|query| query.query_type.to_string()).unwrap_or_default(),
            code: code_text(message.metadata.response_code),
            answers: message.answers.iter().map(|record| record.data.to_string()).collect(),
            left_out,
        };
        // The last watcher may just have gone.
        let _ = self.watchers.send(told);
    }
}

/// What was told since a second began.
#[derive(Debug, Default)]
struct Second {
    begun: Option<Instant>,
    told: u32,
    left_out: u64,
}

impl Second {
    /// `Some` with the number of those that were left out before, or `None` when this one is, too.
    fn take(&mut self, now: Instant) -> Option<u64> {
        if self.begun.is_none_or(|begun| now.duration_since(begun) >= Duration::from_secs(1)) {
            (self.begun, self.told) = (Some(now), 0);
        }
        if self.told == RATE {
            self.left_out += 1;
            return None;
        }
        self.told += 1;
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_is_told_than_is_good_and_the_next_one_says_how_many_were_left_out() {
        let (mut second, begun) = (Second::default(), Instant::now());
        let mut told = |millis| (0..RATE + 7).filter_map(|_| second.take(begun + millis)).collect::<Vec<_>>();
        assert_eq!(told(Duration::ZERO), vec![0; RATE as usize]);
        assert_eq!(told(Duration::from_millis(999)), []);
        let next = told(Duration::from_secs(1));
        assert_eq!((next.len(), next[0], next[1]), (RATE as usize, 7 + u64::from(RATE) + 7, 0));
    }
}

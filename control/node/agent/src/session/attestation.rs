//! Heartbeats say that the node does its work. So they need the word of the agent's loop, which does it: the session alone
//! would say so for ever.

use tokio::sync::{mpsc, oneshot};

use crate::handle::Event;

/// Heartbeats that may go without a new word: a loop that has much to do answers late.
const HEARTBEATS: u32 = 5;

/// What the agent's loop says of itself.
#[derive(Debug)]
pub(super) struct Attestation {
    agent: mpsc::UnboundedSender<Event>,
    /// The answer that is waited for.
    word: Option<oneshot::Receiver<()>>,
    /// Heartbeats since it was asked for.
    heartbeats: u32,
    /// The loop has answered before. One that comes up may take its time.
    is_up: bool,
}

impl Attestation {
    pub fn new(agent: mpsc::UnboundedSender<Event>) -> Self {
        Self { agent, word: None, heartbeats: 0, is_up: false }
    }

    /// Whether another heartbeat may be sent.
    pub fn covers_heartbeat(&mut self) -> bool {
        let answered = self.word.as_mut().is_some_and(|word| word.try_recv().is_ok());
        self.is_up |= answered;
        if answered || self.word.is_none() {
            self.ask();
        }
        self.heartbeats += 1;
        !self.is_up || self.heartbeats <= HEARTBEATS
    }

    /// Resolves when the loop works again.
    pub async fn restored(&mut self) {
        if let Some(word) = self.word.take() {
            // An agent that has ended ends its session, too.
            let _ = word.await;
        }
    }

    fn ask(&mut self) {
        let (reply, word) = oneshot::channel();
        let _ = self.agent.send(Event::Attest(reply));
        (self.word, self.heartbeats) = (Some(word), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_loop_that_hangs_is_spoken_for_by_a_few_heartbeats_and_no_more() {
        let (agent, mut events) = mpsc::unbounded_channel();
        let mut attestation = Attestation::new(agent);
        assert!((0..100).all(|_| attestation.covers_heartbeat()), "it comes up");
        let mut answer = || match events.try_recv() {
            Ok(Event::Attest(reply)) => reply.send(()).unwrap(),
            other => panic!("{other:?}"),
        };
        for _ in 0..100 {
            answer();
            assert!(attestation.covers_heartbeat());
        }
        let sent = (0..100).take_while(|_| attestation.covers_heartbeat()).count();
        assert_eq!(sent, usize::try_from(HEARTBEATS).unwrap() - 1);
        answer();
        attestation.restored().await;
        assert!(attestation.covers_heartbeat());
    }
}

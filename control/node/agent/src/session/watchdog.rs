//! Stops the heartbeats to the manager when the agent's event loop hangs. Otherwise the manager would keep treating the
//! node as healthy.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::handle::Event;

/// Time for which the event loop may leave a ping unanswered. Unlike the heartbeats, the loop competes with the tasks
/// for the CPU. A short limit would mark a busy node as down, and move its load to the other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_mins(1);

/// A watchdog that pings the agent's event loop.
#[derive(Debug)]
pub(super) struct Watchdog {
    agent: mpsc::UnboundedSender<Event>,
    /// The receiver and the deadline for the reply to the outstanding ping.
    pending_ping: Option<(oneshot::Receiver<()>, Instant)>,
    /// Whether the event loop has replied to a ping at least once. Until then the agent is still starting, and
    /// heartbeats are always allowed.
    is_up: bool,
}

impl Watchdog {
    pub fn new(agent: mpsc::UnboundedSender<Event>) -> Self {
        Self {
            agent,
            pending_ping: None,
            is_up: false,
        }
    }

    /// Returns `false` if the event loop has left a ping unanswered for [`REPLY_TIMEOUT`]. Sends a new ping if none is
    /// outstanding.
    pub fn allows_heartbeat(&mut self, now: Instant) -> bool {
        self.is_up |= self
            .pending_ping
            .take_if(|(reply, _)| reply.try_recv().is_ok())
            .is_some();
        let (_, deadline) = self.pending_ping.get_or_insert_with(|| {
            let (sender, reply) = oneshot::channel();
            let _ = self.agent.send(Event::Ping(sender));
            (reply, now + REPLY_TIMEOUT)
        });
        !self.is_up || now < *deadline
    }

    /// Waits until the event loop replies to the outstanding ping.
    pub async fn wait_for_reply(&mut self) {
        if let Some((reply, _)) = self.pending_ping.take() {
            // Ignore a receive error. It means that the agent has stopped, so the session with the manager is ending
            // anyway.
            let _ = reply.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn heartbeats_are_not_sent_while_event_loop_is_hung() {
        let (agent, mut events) = mpsc::unbounded_channel();
        let (mut watchdog, mut now) = (Watchdog::new(agent), Instant::now());
        let mut tick = || {
            now += Duration::from_millis(100);
            now
        };
        assert!(
            (0..1000).all(|_| watchdog.allows_heartbeat(tick())),
            "no limit applies while the agent starts"
        );
        let mut answer = || match events.try_recv() {
            Ok(Event::Ping(reply)) => reply.send(()).unwrap(),
            other => panic!("{other:?}"),
        };
        for _ in 0..1000 {
            answer();
            assert!(watchdog.allows_heartbeat(tick()));
        }
        let sent = (0..1000)
            .take_while(|_| watchdog.allows_heartbeat(tick()))
            .count();
        assert_eq!(sent, 599, "frequent heartbeats should not shorten the limit");
        answer();
        watchdog.wait_for_reply().await;
        assert!(watchdog.allows_heartbeat(tick()));
    }
}

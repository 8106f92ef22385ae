//! The query log behind `meshctl dns watch`. Responses are decoded and logged only while there is a subscriber.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use hickory_proto::op::Message;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::message::code_text;
use crate::question::AnsweredQuery;

/// Maximum number of queries logged per second. The limit bounds the cost of logging.
const ENTRIES_PER_SECOND_MAX: u32 = 500;

/// A rate-limited broadcast of answered queries.
#[derive(Debug)]
pub struct QueryLog {
    watchers: broadcast::Sender<AnsweredQuery>,
    window: Mutex<RateWindow>,
}

impl Default for QueryLog {
    fn default() -> Self {
        // Size the channel for one second of query log entries at the maximum logging rate. A subscriber that falls
        // further behind misses entries.
        Self {
            watchers: broadcast::Sender::new(ENTRIES_PER_SECOND_MAX as usize),
            window: Mutex::default(),
        }
    }
}

impl QueryLog {
    /// Subscribes to the queries that are answered from now on.
    pub fn watch(&self) -> broadcast::Receiver<AnsweredQuery> {
        self.watchers.subscribe()
    }

    /// Logs the encoded DNS response `answer` if there is a subscriber and the rate limit of `client` allows it. The
    /// closure `task` returns the ID of the task that sent the query.
    pub fn record_response(&self, client: IpAddr, answer: &[u8], task: impl FnOnce() -> String) {
        if self.watchers.receiver_count() == 0 {
            return;
        }
        let mut window = self.window.lock();
        let Some(left_out) = window.take(client, Instant::now()) else {
            return;
        };
        drop(window);
        let Ok(message) = Message::from_vec(answer) else {
            return;
        };
        let first_query = message.queries.first();
        let entry = AnsweredQuery {
            task: task(),
            name: first_query.map_or_default(|query| query.name.to_ascii()),
            kind: first_query.map_or_default(|query| query.query_type.to_string()),
            code: code_text(message.metadata.response_code),
            answers: message
                .answers
                .iter()
                .map(|record| record.data.to_string())
                .collect(),
            left_out,
        };
        // Ignore the error, which only means that the last subscriber has just disconnected.
        let _ = self.watchers.send(entry);
    }
}

/// The rate limiter's state for the current one-second window.
#[derive(Debug, Default)]
struct RateWindow {
    start: Option<Instant>,
    logged: u32,
    per_client: HashMap<IpAddr, u32>,
    left_out: u64,
}

impl RateWindow {
    /// Counts one query against the rate limit. Returns `None` if the query must not be logged. Otherwise returns how
    /// many queries were skipped since the last logged query.
    ///
    /// A client gets three quarters of the entries that the other clients leave.
    fn take(&mut self, client: IpAddr, now: Instant) -> Option<u64> {
        if self
            .start
            .is_none_or(|start| now.duration_since(start) >= Duration::from_secs(1))
        {
            (self.start, self.logged) = (Some(now), 0);
            self.per_client.clear();
        }
        let own = self.per_client.entry(client).or_default();
        if *own >= 3 * (ENTRIES_PER_SECOND_MAX - self.logged) {
            self.left_out += 1;
            return None;
        }
        *own += 1;
        self.logged += 1;
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_log_skips_and_counts_queries_over_share_of_client() {
        let (mut window, start) = (RateWindow::default(), Instant::now());
        let mut logged = |client: u8, millis| {
            let (client, now) = (
                IpAddr::from([198, 18, 0, client]),
                start + Duration::from_millis(millis),
            );
            (0..1000)
                .filter_map(|_| window.take(client, now))
                .collect::<Vec<_>>()
        };
        assert_eq!(logged(1, 0), vec![0; 375]);
        assert_eq!(logged(1, 999), []);
        let other = logged(2, 999);
        assert_eq!((other.len(), other[0], other[1]), (94, 625 + 1000, 0));
        let rest: usize = (3..20).map(|client| logged(client, 999).len()).sum();
        assert_eq!(375 + 94 + rest, ENTRIES_PER_SECOND_MAX as usize);
        assert_eq!(logged(1, 1000).len(), 375);
    }
}

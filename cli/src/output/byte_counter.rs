//! Shows the progress of a long transfer.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use super::text::human_size;

/// Interval between updates of the progress line.
const INTERVAL: Duration = Duration::from_secs(1);

/// A byte count that is shown on standard error if that is a terminal. Dropping the counter erases its line.
pub struct ByteCounter {
    verb: &'static str,
    bytes: u64,
    shown_at: Instant,
}

impl ByteCounter {
    /// Creates a counter whose line starts with `verb`, such as `Sent`.
    pub fn new(verb: &'static str) -> Self {
        Self {
            verb,
            bytes: 0,
            shown_at: Instant::now(),
        }
    }

    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        if self.shown_at.elapsed() >= INTERVAL {
            self.shown_at = Instant::now();
            replace_line(&format!("{} {}", self.verb, human_size(self.bytes)));
        }
    }
}

impl Drop for ByteCounter {
    fn drop(&mut self) {
        replace_line("");
    }
}

fn replace_line(text: &str) {
    if io::stderr().is_terminal() {
        // A failure to show the progress must not end the transfer.
        drop(write!(io::stderr(), "\r\x1b[K{text}"));
    }
}

//! The requests to the receivers of notifications.
//!
//! A receiver's URL is a secret, so no error or log line contains more of it than the host.

mod message;
mod response;
mod target;

use std::fmt;

pub use self::message::candidates as likely_types;
pub use self::response::Failure;
pub use self::target::Target;

/// The purpose of a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReceiverKind {
    Webhook,
    Heartbeat,
}

impl fmt::Display for ReceiverKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Webhook => "webhook",
            Self::Heartbeat => "heartbeat",
        })
    }
}

impl ReceiverKind {
    pub const ALL: [Self; 2] = [Self::Webhook, Self::Heartbeat];
}

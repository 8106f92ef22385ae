//! The requests and replies on the DNS server's control socket. [`mesh_helper::protocol`] defines the framing.

use std::net::IpAddr;

use minicbor::{Decode, Encode};

use crate::destinations::DestinationNames;
use crate::limited::LimitedTask;
use crate::question::{AnsweredQuery, Explanation, Question};
use crate::stats::Stats;
use crate::table::{Table, TableUpdate};

/// Protocol number of [`Command`] and [`CommandReply`] frames. Increment it when these types or [`Table`] change.
pub const PROTOCOL: u16 = 7;

/// A request from the daemon to the DNS server. Both must use the same [`PROTOCOL`] version.
#[derive(Debug, Encode, Decode)]
pub enum Command {
    /// Replaces the server's DNS table.
    #[n(0)]
    Publish(#[n(0)] Table),
    /// Requests the server's counters.
    #[n(1)]
    Stats,
    /// Resolves a name on behalf of a task, and reports where the answer came from.
    #[n(2)]
    Explain(#[n(0)] Question),
    /// Subscribes to the query log. The connection cannot be used for other requests afterwards.
    #[n(3)]
    Watch,
    /// Applies these changes to the last table sent on this connection, and makes the result the server's DNS table.
    #[n(4)]
    Update(#[n(0)] TableUpdate),
    /// Looks up the DNS names of external addresses. Each pair has a calling service and an address that it received in
    /// a DNS answer.
    #[n(5)]
    Destinations(#[n(0)] Vec<(String, IpAddr)>),
    /// Requests the tasks that have recently exceeded a DNS limit.
    #[n(6)]
    Limited,
}

/// A reply to a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CommandReply {
    /// The server has activated the table that the client sent, and answers all new queries from it.
    #[n(0)]
    Published(#[n(0)] Published),
    #[n(1)]
    Stats(#[n(0)] Stats),
    /// The result of [`Command::Explain`].
    #[n(2)]
    Explained(#[n(0)] Explanation),
    /// The query log subscription has started. [`CommandReply::Answered`] frames follow.
    #[n(3)]
    Watching,
    /// An entry of the query log.
    #[n(4)]
    Answered(#[n(0)] AnsweredQuery),
    /// The result of [`Command::Destinations`].
    #[n(5)]
    Destinations(#[n(0)] DestinationNames),
    /// The result of [`Command::Limited`].
    #[n(6)]
    Limited(#[n(0)] Vec<LimitedTask>),
}

/// The DNS server's acknowledgement that it has activated a new DNS table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Published {
    /// The [`Table::version`] that the server now serves.
    #[n(0)]
    pub version: u64,
    /// Number of new names that the server left out of its DNS table because they are not valid DNS names. The server
    /// logs them.
    #[n(1)]
    pub unusable: u32,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        // Small bytes are often valid tags or lengths. With larger values, decoding would usually fail at once.
        #[test]
        fn decoding_random_control_message_does_not_panic(
            variant in 0_u8..7,
            rest in prop::collection::vec(prop_oneof![0_u8..8, 0x80_u8..0x88], 0..64),
        ) {
            let body = [&[0x82, variant][..], &rest].concat();
            let _ = (mesh_encoding::decode::<Command>(&body), mesh_encoding::decode::<CommandReply>(&body));
        }
    }
}

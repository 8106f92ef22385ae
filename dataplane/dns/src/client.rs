//! The daemon's client for the DNS server's control socket. To keep a server running, pass a [`Launch`] to a
//! [`mesh_helper::client::Supervisor`].

mod launch;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

pub use launch::Launch;
use mesh_helper::Error;
use mesh_helper::client::Connection;

use crate::destinations::DestinationNames;
use crate::limited::{LimitedTask, REPORTED_MAX};
use crate::protocol::{Command, CommandReply, Published};
use crate::question::{AnsweredQuery, Explanation, Question};
use crate::stats::Stats;
use crate::table::Table;

/// A connection to the DNS server's control socket, with a method for each [`Command`].
pub struct DnsControl {
    pub helper: Connection<Launch>,
}

impl DnsControl {
    /// Connects to the control socket at `control`. Fails if no server responds there, or if the server uses a
    /// different protocol version.
    pub async fn connect(control: &Path) -> Result<Self, Error> {
        Ok(Self {
            helper: Connection::connect(control).await?,
        })
    }

    /// Sends a DNS table and waits until the server uses that table for all new queries. After the first table on a
    /// connection, only the changes are sent. Fails if the server does not acknowledge the table's version.
    pub async fn publish(&self, table: &Table) -> Result<Published, Error> {
        self.helper
            .send_table(table.version, Arc::new(table.clone()))
            .await
    }

    /// Fetches the server's query counters and table size.
    pub async fn stats(&self) -> Result<Stats, Error> {
        match self.helper.request(&Command::Stats).await? {
            CommandReply::Stats(stats) => Ok(stats),
            _ => Err(Error::Unexpected),
        }
    }

    /// Fetches up to 16 tasks that have recently exceeded a DNS limit.
    pub async fn limited_tasks(&self) -> Result<Vec<LimitedTask>, Error> {
        match self.helper.request(&Command::Limited).await? {
            CommandReply::Limited(tasks) => Ok(tasks
                .into_iter()
                .take(REPORTED_MAX)
                .map(LimitedTask::sanitized)
                .collect()),
            _ => Err(Error::Unexpected),
        }
    }

    /// Resolves a name on behalf of a task and reports where the answer came from. Other requests on this connection
    /// are blocked while the server waits for upstream resolvers.
    pub async fn explain(&self, question: &Question) -> Result<Explanation, Error> {
        match self.helper.request(&Command::Explain(question.clone())).await? {
            CommandReply::Explained(explanation) => Ok(explanation),
            _ => Err(Error::Unexpected),
        }
    }

    /// Returns, for each (service, address) pair in `wanted`, the DNS names that the service has resolved to that
    /// address. Also returns the queries that have failed since the previous call.
    pub async fn destinations(&self, wanted: Vec<(String, IpAddr)>) -> Result<DestinationNames, Error> {
        match self.helper.request(&Command::Destinations(wanted)).await? {
            CommandReply::Destinations(names) => Ok(names.sanitized()),
            _ => Err(Error::Unexpected),
        }
    }
}

/// A subscription to the DNS server's query log. Dropping it ends the subscription.
pub struct QueryWatch(Connection<Launch>);

impl QueryWatch {
    /// Subscribes to the queries that the server at `control` answers from now on. The server reports at most 500
    /// queries per second. Fails if the server cannot be reached.
    pub async fn start(control: &Path) -> Result<Self, Error> {
        let connection = Connection::<Launch>::connect(control).await?;
        match connection.request(&Command::Watch).await? {
            CommandReply::Watching => Ok(Self(connection)),
            _ => Err(Error::Unexpected),
        }
    }

    /// Waits for the next answered query. Fails if the connection is closed.
    pub async fn next(&mut self) -> Result<AnsweredQuery, Error> {
        match self.0.next_reply().await? {
            CommandReply::Answered(question) => Ok(question),
            _ => Err(Error::Unexpected),
        }
    }
}

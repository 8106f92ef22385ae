//! Describes the DNS server process to [`mesh_helper`].

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use mesh_helper::{Helper, Location};

use crate::protocol::{Command, CommandReply, PROTOCOL, Published};
use crate::server::{Args, SUBCOMMAND, host_listener};
use crate::table::Table;

/// The settings with which a DNS server process is started.
#[derive(Debug, Clone)]
pub struct Launch {
    pub executable: PathBuf,
    /// The control socket, and the UDP and TCP address at which the server receives queries from tasks.
    pub location: Location,
    pub args: Args,
}

impl Helper for Launch {
    const NAME: &str = "DNS server";
    const PROTOCOL: u16 = PROTOCOL;

    type Table = Table;
    type Status = Published;
    type Request = Command;
    type Reply = CommandReply;

    fn location(&self) -> &Location {
        &self.location
    }

    fn command_line(&self) -> (&Path, Vec<OsString>) {
        let Args {
            node,
            state,
            hold,
            maps,
        } = &self.args;
        let mut line = vec![SUBCOMMAND.into(), "--state".into(), state.into()];
        line.extend(maps.iter().flat_map(|maps| ["--maps".into(), maps.into()]));
        line.extend(node.map(|address| format!("--node={address}").into()));
        line.extend(hold.map(|address| format!("--hold={address}").into()));
        (&self.executable, line)
    }

    fn publication(version: u64, table: &Table, previous: Option<&Table>) -> Command {
        let table = Table {
            version,
            ..table.clone()
        };
        match previous {
            Some(previous) => Command::Update(previous.diff(&table)),
            None => Command::Publish(table),
        }
    }

    fn acknowledgement(reply: CommandReply) -> Option<(u64, Published)> {
        let CommandReply::Published(published) = reply else {
            return None;
        };
        Some((published.version, published))
    }

    fn can_bind(&self, socket: u8) -> bool {
        self.args
            .node
            .is_some_and(|address| host_listener::can_bind(address, socket))
    }
}

//! Describes the request proxy to [`mesh_helper`], through which meshd starts, configures, queries and stops it.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_helper::client::Connection;
use mesh_helper::{Error, Helper, Location, OWN_EXECUTABLE};
use minicbor::{Decode, Encode};

use super::protocol::{Table, Update};
use crate::report::{Measurements, Metered, Query};
use crate::serve::DRAIN_LIMIT;
use crate::table::apply;

/// The subcommand of meshd that runs the request proxy.
pub const SUBCOMMAND: &str = "request-proxy";

/// A request from meshd.
#[derive(Debug, Encode, Decode)]
pub enum Request {
    #[n(0)]
    Configure(#[n(0)] u64, #[n(1)] Update),
    #[n(1)]
    Measure(#[n(0)] Query),
    #[n(2)]
    Connections,
}

/// A reply from the request proxy.
#[derive(Debug, Encode, Decode)]
pub enum Reply {
    #[n(0)]
    Configured(#[n(0)] u64),
    #[n(1)]
    Measured(#[n(0)] Measurements),
    #[n(2)]
    Connections(#[n(0)] usize),
}

/// The settings with which a request proxy is started.
#[derive(Debug, Clone)]
pub struct Launch(Location);

impl Launch {
    /// Describes a proxy that runs in `netns`, and listens on `port` of all addresses there.
    pub fn new(control: PathBuf, port: u16, netns: PathBuf) -> Self {
        Self(Location {
            control,
            listen: (Ipv4Addr::UNSPECIFIED, port).into(),
            second_port: None,
            netns: Some(netns),
        })
    }
}

impl Helper for Launch {
    const NAME: &str = "request proxy";
    const PROTOCOL: u16 = 1;
    const STANDBY: Option<fn(Location) -> Self> = Some(Self);
    const HANDOVER_DRAIN: Duration = DRAIN_LIMIT;

    type Table = Table;
    type Status = ();
    type Request = Request;
    type Reply = Reply;

    fn location(&self) -> &Location {
        &self.0
    }

    fn command_line(&self) -> (&Path, Vec<OsString>) {
        (Path::new(OWN_EXECUTABLE), vec![SUBCOMMAND.into()])
    }

    fn publication(version: u64, table: &Table, previous: Option<&Table>) -> Request {
        Request::Configure(version, table.update(previous))
    }

    fn merge(earlier: &mut Request, later: Request) {
        match (earlier, later) {
            (Request::Configure(_, complete), Request::Configure(_, later)) if !later.is_complete => {
                apply(&mut complete.callers, later.callers);
                apply(&mut complete.frontends, later.frontends);
            }
            (earlier, later) => *earlier = later,
        }
    }

    fn acknowledgement(reply: Reply) -> Option<(u64, ())> {
        if let Reply::Configured(version) = reply {
            Some((version, ()))
        } else {
            None
        }
    }
}

impl Metered for Launch {
    fn query(query: Query) -> Request {
        Request::Measure(query)
    }

    fn measurements(reply: Reply) -> Option<Measurements> {
        if let Reply::Measured(measurements) = reply {
            Some(measurements)
        } else {
            None
        }
    }
}

/// Returns the number of callers' connections to the proxy at `control`. Fails if no proxy responds.
pub async fn connections(control: &Path) -> Result<usize, Error> {
    let reply = Connection::<Launch>::connect(control)
        .await?
        .request(&Request::Connections)
        .await?;
    if let Reply::Connections(count) = reply {
        Ok(count)
    } else {
        Err(Error::Unexpected)
    }
}

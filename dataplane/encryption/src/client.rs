//! Describes the encryption server to [`mesh_helper`], through which meshd starts, configures and stops it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use mesh_abi::encryption::ENCRYPTION_PORT;
use mesh_helper::{Helper, Location, OWN_EXECUTABLE};

use crate::protocol::{PROTOCOL, SUBCOMMAND, Settings, Status};
use crate::wire::ANY;

/// The settings with which an encryption server process is started.
#[derive(Debug, Clone)]
pub struct Launch(Location);

impl Launch {
    /// Describes a server that has the control socket `control` and listens on all addresses.
    pub fn new(control: PathBuf) -> Self {
        Self(Location {
            control,
            listen: (ANY, ENCRYPTION_PORT).into(),
            second_port: None,
            netns: None,
        })
    }
}

impl Helper for Launch {
    const NAME: &str = "encryption server";
    const PROTOCOL: u16 = PROTOCOL;
    const STANDBY: Option<fn(Location) -> Self> = Some(Self);

    type Table = Settings;
    type Status = Status;
    type Request = (u64, Settings);
    type Reply = (u64, Self::Status);

    fn location(&self) -> &Location {
        &self.0
    }

    fn command_line(&self) -> (&Path, Vec<OsString>) {
        (Path::new(OWN_EXECUTABLE), vec![SUBCOMMAND.into()])
    }

    fn publication(version: u64, settings: &Settings, _: Option<&Settings>) -> Self::Request {
        (version, settings.clone())
    }

    fn acknowledgement(reply: Self::Reply) -> Option<Self::Reply> {
        Some(reply)
    }
}

//! What daemon and server say on the control socket, a line of JSON each. The server begins with its [`Identity`], and answers
//! each [`Settings`] with the peers that it has a session with.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};

use crate::keys::{PrivateKey, PublicKey};

/// The running binary.
pub const BINARY: &str = "/proc/self/exe";

/// What a server writes to its standard output when it serves. Anything else is why it does not.
pub const READY: &str = "ready";

/// Who is talked to, with which keys.
///
/// A node has two keys while others may not know its newest. Any pair of them is accepted, and packets are sent by the newest
/// pair that has a session: so a key is replaced without loss, in whatever order nodes hear of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// This node's keys, the newest first.
    pub keys: Vec<PrivateKey>,
    /// The nodes that it shares an encrypted network with, by the addresses of their tunnels.
    pub peers: BTreeMap<Ipv4Addr, PeerSettings>,
}

/// Another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSettings {
    /// Its keys, the newest first. Without any it is sent nothing.
    pub keys: Vec<PublicKey>,
    /// Largest IP packet on the path to it.
    pub mtu: u16,
}

/// Tells whether a running server is the one that a daemon would start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    address: Ipv4Addr,
    /// Device and inode.
    binary: (u64, u64),
}

impl Identity {
    pub fn new(address: Ipv4Addr) -> io::Result<Self> {
        std::fs::metadata(BINARY).map(|file| Self { address, binary: (file.dev(), file.ino()) })
    }
}

/// A value as it is said.
pub fn line(value: &impl Serialize) -> io::Result<String> {
    Ok(serde_json::to_string(value)? + "\n")
}

//! Finds the process that holds a port, to explain "address already in use" errors.

use std::fmt;
use std::fs;
use std::net::SocketAddr;

use mesh_model::port::Protocol;

use super::{listeners, sockets_of};

/// The owner of a listening socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortHolder {
    Process {
        /// The command name from `/proc/PID/comm`.
        name: String,
        pid: u32,
    },
    /// A socket that no visible process has open. It is assumed to be the kernel's socket for a tunnel.
    Kernel,
}

impl fmt::Display for PortHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process { name, pid } => write!(f, "{name} (process {pid})"),
            Self::Kernel => f.write_str("another tunnel interface on this node"),
        }
    }
}

impl PortHolder {
    /// Returns the owner of a listening socket that would prevent binding the address `at`, if there is one. Searches
    /// the calling thread's network namespace. This call blocks.
    pub fn find(at: SocketAddr, protocol: Protocol) -> Option<Self> {
        let listener = listeners().into_iter().find(|listener| {
            let is_there =
                listener.address == at.ip() || listener.address.is_unspecified() || at.ip().is_unspecified();
            is_there && (listener.port, listener.protocol) == (at.port(), protocol)
        })?;
        Some(find_socket_owner(listener.inode).unwrap_or(Self::Kernel))
    }
}

/// Returns the process with the lowest PID that has this socket open.
fn find_socket_owner(inode: u64) -> Option<PortHolder> {
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let mut pids: Vec<u32> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    pids.sort_unstable();
    let pid = pids.into_iter().find(|pid| sockets_of(*pid).contains(&inode))?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(PortHolder::Process {
        name: name.trim_end().to_owned(),
        pid,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[test]
    fn lookup_by_port_finds_the_listening_process() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let at = listener.local_addr().unwrap();
        for at in [at, (Ipv4Addr::UNSPECIFIED, at.port()).into()] {
            let found = PortHolder::find(at, Protocol::Tcp).unwrap();
            assert!(
                found
                    .to_string()
                    .ends_with(&format!("(process {})", std::process::id())),
                "{found}"
            );
        }
        assert_eq!(
            PortHolder::find(([127, 0, 0, 2], at.port()).into(), Protocol::Tcp),
            None
        );
        drop(listener);
        assert_eq!(PortHolder::find(at, Protocol::Tcp), None);
    }
}

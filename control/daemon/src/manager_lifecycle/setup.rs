//! Creates a manager's listening socket and Raft configuration.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use mesh_identity::files::{FileError, create_private_dir};
use mesh_manager::transport::{LocalManager, PeerTransport};
use mesh_model::id::Entropy;
use mesh_model::port::Protocol;
use mesh_raft::RaftConfig;
use mesh_raft::disk::Encryption;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::priority;
use mesh_runtime::sockets::{Listener, PortHolder, listeners};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket};

use crate::error::DaemonError;
use crate::keys::Keys;
use crate::state::StateDir;

/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 1_024;

/// Raft ID of a cluster's first manager.
pub const FIRST_MANAGER: u64 = 1;

/// Builds the Raft configuration and peer transport for this manager. First creates the Raft directory. If the node has
/// no keys to encrypt the Raft state, creates and persists them. Fails if the directory or the keys cannot be written.
pub fn raft_config(
    state: &StateDir,
    keys: &Keys,
    own: LocalManager,
) -> Result<(RaftConfig, PeerTransport), DaemonError> {
    let dir = state.raft();
    create_private_dir(&dir).map_err(|source| FileError::Access {
        path: dir.clone(),
        source,
    })?;
    let seed = SystemEntropy.below(u64::MAX);
    let transport = PeerTransport::default();
    let config = RaftConfig {
        addrs: BTreeMap::from([(own.raft_id, own.addr)]),
        transport: Arc::new(transport.clone()),
        encryption: Encryption::Encrypted(keys.open_state_keys()?),
        on_thread_start: priority::raise_current_thread,
        ..RaftConfig::new(state.raft_file(), own.raft_id, seed)
    };
    Ok((config, transport))
}

/// Returns a random 64-bit Raft ID above [`FIRST_MANAGER`]. A collision with an earlier ID is very unlikely.
pub fn random_raft_id() -> u64 {
    SystemEntropy.below(u64::MAX - FIRST_MANAGER) + FIRST_MANAGER + 1
}

/// Opens the TCP socket that accepts connections from other nodes. Fails if the address is in use or cannot be bound.
pub async fn listen(addr: SocketAddr) -> Result<TcpListener, DaemonError> {
    let holder = PortHolder::find(addr, Protocol::Tcp);
    let is_own = matches!(&holder, Some(PortHolder::Process { pid, .. }) if *pid == std::process::id());
    // Fail with `AddrInUse` if another root process listens on the port. The kernel might allow the bind because of
    // `SO_REUSEPORT`, and the other process would then receive half of the connections.
    //
    // Only root processes need this check, because the kernel never lets different users share a port.
    let is_root_listener = |it: &Listener| (it.port, it.protocol, it.uid) == (addr.port(), Protocol::Tcp, 0);
    let would_share = holder.is_some() && !is_own && listeners().iter().any(is_root_listener);
    let opened = if would_share {
        Err(io::ErrorKind::AddrInUse.into())
    } else {
        open(addr)
    };
    opened.map_err(|source| {
        let addr = addr.to_string();
        match holder {
            Some(holder) if source.kind() == io::ErrorKind::AddrInUse => {
                DaemonError::PortTaken { addr, holder }
            }
            _ => DaemonError::Listen { addr, source },
        }
    })
}

/// Opens a listening socket with `SO_REUSEPORT`. The option is needed because the DNS server process (`mesh_dns`) also
/// binds this port, to reserve it while the daemon restarts.
///
/// As in Docker, 0.0.0.0 also covers IPv6 if the host supports it.
fn open(addr: SocketAddr) -> io::Result<TcpListener> {
    if addr.ip() != Ipv4Addr::UNSPECIFIED {
        return bind(addr);
    }
    bind((Ipv6Addr::UNSPECIFIED, addr.port()).into()).or_else(|error| {
        let listener = bind(addr)?;
        if error.kind() == io::ErrorKind::AddrInUse {
            tracing::warn!(%addr, "another process uses the cluster port on IPv6; listening only on IPv4");
        }
        Ok(listener)
    })
}

fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = if addr.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if addr.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(addr)?;
    // Register the socket with the high-priority Tokio runtime, which will accept its connections.
    let control = priority::control();
    let _register_with_control = control.enter();
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_conflict_error_includes_process_name_and_suggested_fix() {
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refused = listen(other.local_addr().unwrap()).await.unwrap_err().to_string();
        let process = format!(
            "(process {}): stop that process, or choose another port",
            std::process::id()
        );
        assert!(
            refused.contains(&process) && refused.lines().count() == 1,
            "{refused}"
        );
        let holder = PortHolder::Process {
            name: "dockerd".to_owned(),
            pid: 812,
        };
        let refused = DaemonError::PortTaken {
            addr: "0.0.0.0:2377".to_owned(),
            holder,
        }
        .to_string();
        assert!(
            refused.starts_with("0.0.0.0:2377 is in use by dockerd (process 812): leave"),
            "{refused}"
        );
    }

    #[tokio::test]
    async fn manager_can_listen_on_port_that_is_reserved_with_so_reuseport() {
        let held = TcpSocket::new_v4().unwrap();
        held.set_reuseport(true).unwrap();
        held.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let addr = held.local_addr().unwrap();
        assert!(
            TcpListener::bind(addr).await.is_err(),
            "binding a reserved port without SO_REUSEPORT must fail"
        );
        drop(listen(addr).await.unwrap());
    }
}

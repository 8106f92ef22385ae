//! HTTP health checks. The daemon sends them from the task's network namespace, so they work with both the native
//! runtime and Docker.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use mesh_model::port::Port;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use super::ProbeOutcome;
use crate::error::{Origin, RuntimeError};
use crate::netns;

/// Sends one GET request to 127.0.0.1 in the network namespace at `netns`. The check passes if a status from 200 to 399
/// arrives within `limit`.
///
/// Returns an error only if the node could not send the request, for example because it has no free file descriptors.
pub async fn probe(
    netns: &Path,
    port: Port,
    path: &str,
    limit: Duration,
) -> Result<ProbeOutcome, RuntimeError> {
    let node_error = |error: io::Error| RuntimeError::io("open a socket in", netns)(error);
    let result = async {
        let socket = netns::run_in(netns, open_socket).await?;
        io::Result::Ok(get(socket, port, path).await)
    };
    let Ok(result) = timeout(limit, result).await else {
        return Ok(ProbeOutcome::timed_out(limit));
    };
    Ok(match result.map_err(node_error)? {
        Ok(status) => {
            let healthy = (200..400).contains(&status.as_u16());
            ProbeOutcome::exited(
                i32::from(!healthy),
                format!("GET {path} on port {port}: {status}"),
            )
        }
        Err(error) if Origin::of_io(&error) == Origin::Node => return Err(node_error(error)),
        Err(error) => ProbeOutcome::exited(1, format!("GET {path} on port {port}: {error}")),
    })
}

async fn get(socket: OwnedFd, port: Port, path: &str) -> io::Result<StatusCode> {
    let socket = TcpSocket::from_std_stream(TcpStream::from(socket));
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.get()));
    let stream = socket.connect(address).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    let request = Request::get(path)
        .header("host", address.to_string())
        .header("user-agent", "meshd-health")
        .header("connection", "close")
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;
    let responded = async {
        sender
            .send_request(request)
            .await
            .map(|response| response.status())
    };
    tokio::select! {
        status = responded => status.map_err(io::Error::other),
        // Poll the HTTP connection while waiting for the response, because the request makes no progress otherwise. A
        // connection error fails the request.
        Err(error) = connection => Err(io::Error::other(error)),
    }
}

/// Opens a TCP socket in the calling thread's network namespace. The socket stays in that namespace even if another
/// thread uses it.
fn open_socket() -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    Ok(socket(AddressFamily::Inet, SockType::Stream, flags, None)?)
}

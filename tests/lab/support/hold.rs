//! A client that waits while its connection is held.

use std::io;
use std::net::{SocketAddrV4, TcpStream};
use std::time::Duration;

use crate::support::traffic::request;

/// A timeout that outlasts every hold in these tests.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(100);
pub const HOST: &str = "web.example.test";

/// Sends one request on a new connection.
pub fn fetch(to: SocketAddrV4) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to.into(), CLIENT_TIMEOUT)?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    request(&mut stream, HOST, "/")
}

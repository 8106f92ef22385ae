//! A client that sends periodic requests on a keep-alive connection and reconnects when the server closes it.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use crate::support::traffic::{IO_TIMEOUT, STALL_LIMIT, WhoamiReply, parse};

/// The results of one keep-alive client.
#[derive(Debug, Default)]
pub struct KeepAliveResults {
    pub answers: usize,
    /// The connections that the server closed with a FIN. Each entry holds the ID of the task that served the
    /// connection, and the time at which the connection was closed.
    pub ended: Vec<(String, SystemTime)>,
    /// Number of requests that got a FIN instead of a response.
    pub unanswered: usize,
    pub failed: Vec<String>,
}

/// The result of reading from a connection.
enum Received {
    /// An HTTP response. Holds its body, and whether it has the header `Connection: close`.
    Response(WhoamiReply, bool),
    /// The end of the stream.
    Fin,
}

/// Sends requests to the address `to` over a keep-alive connection until `stop` is set. `every` is the pause between
/// two requests.
pub fn live(to: SocketAddrV4, every: Duration, stop: &AtomicBool) -> KeepAliveResults {
    let (mut seen, start) = (KeepAliveResults::default(), Instant::now());
    while !stop.load(Ordering::Relaxed) {
        let mut task = String::new();
        if let Err(error) = connection(to, every, stop, &mut seen, &mut task) {
            seen.failed
                .push(format!("{:?} {to} to task {task:?}: {error}", start.elapsed()));
        }
    }
    seen
}

/// Opens one HTTP keep-alive connection to `to`, and sends requests until the server closes the connection or `stop` is
/// set. Records the results in `seen`, and the task that responded last in `task`.
fn connection(
    to: SocketAddrV4,
    every: Duration,
    stop: &AtomicBool,
    seen: &mut KeepAliveResults,
    task: &mut String,
) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::V4(to), STALL_LIMIT)?;
    stream.set_read_timeout(Some(STALL_LIMIT))?;
    stream.set_nodelay(true)?;
    while !stop.load(Ordering::Relaxed) {
        // `write!` would send several segments. After the server's FIN, the second one would fail with EPIPE.
        stream.write_all(format!("GET / HTTP/1.1\r\nHost: {to}\r\n\r\n").as_bytes())?;
        let last = match receive(&mut stream)? {
            Received::Response(reply, last) => {
                seen.answers += 1;
                task.clone_from(&reply["task"]);
                last
            }
            Received::Fin => {
                seen.unanswered += 1;
                seen.ended.push((task.clone(), SystemTime::now()));
                return Ok(());
            }
        };
        if last {
            return match receive(&mut stream)? {
                Received::Fin => {
                    seen.ended.push((task.clone(), SystemTime::now()));
                    Ok(())
                }
                Received::Response(..) => {
                    Err(io::Error::other("received a response after `Connection: close`"))
                }
            };
        }
        std::thread::sleep(every);
    }
    Ok(())
}

/// Sends one request on `stream` and leaves the connection open. Fails unless the status is 200.
pub fn whoami_on(stream: &mut TcpStream) -> io::Result<WhoamiReply> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")?;
    match receive(stream)? {
        Received::Response(reply, _) => Ok(reply),
        Received::Fin => Err(ErrorKind::UnexpectedEof.into()),
    }
}

/// Sends one request on `stream` and leaves the connection open. Returns whether the response had the status 200.
pub fn succeeds(stream: &mut TcpStream) -> io::Result<bool> {
    match whoami_on(stream) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::InvalidData => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reads one response or the end of the stream. Fails on a truncated or unexpected response.
fn receive(stream: &mut TcpStream) -> io::Result<Received> {
    let (mut text, mut piece) = (String::new(), [0; 4096]);
    loop {
        match stream.read(&mut piece)? {
            0 if text.is_empty() => return Ok(Received::Fin),
            0 => {
                return Err(io::Error::new(
                    ErrorKind::UnexpectedEof,
                    format!("response truncated after {text:?}"),
                ));
            }
            length => text.push_str(&String::from_utf8_lossy(&piece[..length])),
        }
        if let Some(received) = parse_response(&text)? {
            return Ok(received);
        }
    }
}

/// Parses a response, or returns `None` if it is still incomplete.
fn parse_response(text: &str) -> io::Result<Option<Received>> {
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return Ok(None);
    };
    let header = |name: &str| {
        let line = head.lines().find_map(|line| {
            line.split_once(": ")
                .filter(|(key, _)| key.eq_ignore_ascii_case(name))
        });
        line.map(|(_, value)| value)
    };
    let length = header("content-length").and_then(|length| length.parse::<usize>().ok());
    let length =
        length.ok_or_else(|| io::Error::other(format!("response without Content-Length: {head:?}")))?;
    if body.len() < length {
        return Ok(None);
    }
    match Some(parse(body)).filter(|reply| reply.contains_key("task") && head.starts_with("HTTP/1.1 200")) {
        Some(reply) => Ok(Some(Received::Response(
            reply,
            header("connection") == Some("close"),
        ))),
        None => Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("unexpected response {text:?}"),
        )),
    }
}

//! Sends single API requests with a timeout, and distinguishes requests that were never sent from those whose outcome
//! is unknown.

use std::io::{self, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use socket2::{Domain, SockAddr, Socket, Type};

/// The outcome of an API request.
#[derive(Debug)]
#[expect(
    dead_code,
    reason = "the errors are read only through `Debug`, when a test fails"
)]
pub enum Outcome {
    /// The server responded. `body` is null if the body is not JSON.
    Response { status: u16, body: Value },
    /// Connecting failed, so the request had no effect.
    Unsent(io::Error),
    /// No complete response arrived in time. The request may have taken effect, or may do so later.
    Unknown(io::Error),
}

/// Sends one request on a new connection and waits at most `limit` for the response.
pub fn call(socket: &Path, method: &str, path: &str, body: Option<&Value>, limit: Duration) -> Outcome {
    let deadline = Instant::now() + limit;
    let mut stream = match connect(socket, limit) {
        Ok(stream) => stream,
        Err(error) => return Outcome::Unsent(error),
    };
    match exchange(&mut stream, method, path, body, deadline) {
        Ok(response) => parse(&response),
        Err(error) => Outcome::Unknown(error),
    }
}

/// Connects to a Unix socket, with `limit` as the write timeout. The kernel applies that timeout to `connect` too.
/// Without it, `connect` would hang if the daemon is paused and its listen backlog is full.
fn connect(path: &Path, limit: Duration) -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_write_timeout(Some(limit))?;
    socket.connect(&SockAddr::unix(path)?)?;
    Ok(socket)
}

fn exchange(
    stream: &mut Socket,
    method: &str,
    path: &str,
    body: Option<&Value>,
    deadline: Instant,
) -> io::Result<Vec<u8>> {
    let body = body.map_or_default(Value::to_string);
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.0\r\nHost: mesh\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
    );
    stream.write_all(&[head.as_bytes(), body.as_bytes()].concat())?;
    let (mut response, mut piece) = (Vec::new(), [0; 16_384]);
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(left))?;
        match stream.read(&mut piece)? {
            0 => return Ok(response),
            length => response.extend_from_slice(&piece[..length]),
        }
    }
}

fn parse(response: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(response);
    let cut = || io::Error::other(format!("incomplete response: {text:?}"));
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return Outcome::Unknown(cut());
    };
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length")
            .then(|| value.trim().parse::<usize>().ok())?
    });
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    match status {
        Some(status) if length.is_none_or(|length| length == body.len()) => Outcome::Response {
            status,
            body: serde_json::from_str(body).unwrap_or_default(),
        },
        _ => Outcome::Unknown(cut()),
    }
}

#[test]
fn request_outcome_is_unknown_if_http_response_is_truncated() {
    let complete = b"HTTP/1.0 201 Created\r\ncontent-length: 8\r\n\r\n{\"ID\":1}";
    assert!(matches!(parse(complete), Outcome::Response { status: 201, body } if body["ID"] == 1));
    for length in [0, 10, complete.len() - 1] {
        assert!(
            matches!(parse(&complete[..length]), Outcome::Unknown(_)),
            "{length}"
        );
    }
}

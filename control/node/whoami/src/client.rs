//! The `whoami get` client. It sends requests sequentially, each on a new connection, so that each is load balanced
//! separately.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use http_body_util::BodyExt;
use hyper::{Method, Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::body::Content;
use crate::options::Get;
use crate::resolver::lookup;

/// Maximum length of a body that is printed, in bytes. For a longer body, only the length is printed.
const TEXT_MAX: usize = 2048;

/// Timeout for a request to one of the server's `--upstream` URLs.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);

/// A received response. UDP responses have no status.
struct Received {
    status: Option<StatusCode>,
    text: String,
}

impl Received {
    fn ok(&self) -> bool {
        self.status.is_none_or(|status| status.is_success())
    }

    fn task(&self) -> Option<&str> {
        self.text.split(' ').find_map(|field| field.strip_prefix("task="))
    }
}

/// Sends the requests and returns exit status 1 if any failed. Fails if the URL is invalid.
pub fn get(options: &Get) -> io::Result<ExitCode> {
    let uri = parse(&options.url)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let failures = runtime.block_on(run(options, &uri))?;
    Ok(if failures == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Parses an HTTP URL, whose scheme is optional.
pub fn parse(url: &str) -> io::Result<Uri> {
    let invalid = |reason: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("{url:?}: {reason}"));
    let full = if url.contains("://") {
        url.to_owned()
    } else {
        format!("http://{url}")
    };
    let uri: Uri = full
        .parse()
        .map_err(|_| invalid("invalid URL; expected a form such as http://web/"))?;
    match (uri.scheme_str(), uri.host()) {
        (Some("http"), Some(_)) => Ok(uri),
        _ => Err(invalid("only http:// URLs are supported")),
    }
}

async fn run(options: &Get, uri: &Uri) -> io::Result<u32> {
    let (mut failures, mut tasks) = (0, BTreeSet::new());
    let mut pace = (!options.interval.is_zero()).then(|| interval(options.interval));
    if let Some(pace) = &mut pace {
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
    for number in 1..=options.count {
        if let Some(pace) = &mut pace {
            pace.tick().await;
        }
        let begun = Instant::now();
        let late = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "request timed out"));
        let outcome = timeout(options.timeout, send_one(options, uri, number))
            .await
            .unwrap_or_else(late);
        let time = format!("{:.1}ms", begun.elapsed().as_secs_f64() * 1000.0);
        let (good, line) = match &outcome {
            Ok(received) => {
                tasks.extend(received.task().map(str::to_owned));
                let status = received
                    .status
                    .map_or(String::new(), |status| format!("{} ", status.as_u16()));
                (
                    received.ok(),
                    format!("{number} {status}{time} {}", received.text),
                )
            }
            Err(error) => (false, format!("{number} failed {time} {error}")),
        };
        failures += u32::from(!good);
        if !options.quiet || !good {
            println!("{line}");
        }
    }
    let (count, ok) = (options.count, options.count - failures);
    println!("requests={count} ok={ok} failed={failures} tasks={}", tasks.len());
    Ok(failures)
}

fn resolve(uri: &Uri) -> io::Result<SocketAddr> {
    let host = uri.host().unwrap_or_default();
    let address = host.parse::<IpAddr>().or_else(|_| lookup(host))?;
    Ok(SocketAddr::new(address, uri.port_u16().unwrap_or(80)))
}

async fn send_one(options: &Get, uri: &Uri, number: u32) -> io::Result<Received> {
    let to = resolve(uri)?;
    if options.udp {
        datagram(to, number).await
    } else {
        request(options.upload, uri, to).await
    }
}

/// Returns whether a GET request to `uri` succeeds within [`UPSTREAM_TIMEOUT`].
pub async fn call_upstream(uri: Uri) -> bool {
    let call = async {
        let resolved = uri.clone();
        // Run the DNS lookup on the blocking thread pool, so that it does not delay the server's other requests.
        let to = tokio::task::spawn_blocking(move || resolve(&resolved)).await??;
        request(None, &uri, to).await
    };
    timeout(UPSTREAM_TIMEOUT, call)
        .await
        .is_ok_and(|received| received.is_ok_and(|received| received.ok()))
}

async fn request(upload: Option<u64>, uri: &Uri, to: SocketAddr) -> io::Result<Received> {
    let stream = TcpStream::connect(to)
        .await
        .map_err(|error| with_context(&error, &format!("connect to {to}")))?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    let driver = tokio::spawn(connection);
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let host = uri.authority().map_or("", |authority| authority.as_str());
    let (method, content) = match upload {
        Some(bytes) => (Method::POST, Content::Filler(bytes)),
        None => (Method::GET, Content::Filler(0)),
    };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", host)
        .header("connection", "close");
    let request = request.body(content).map_err(io::Error::other)?;
    let response = sender.send_request(request).await.map_err(io::Error::other)?;
    let status = Some(response.status());
    let text = read(response.into_body()).await.map_err(io::Error::other)?;
    driver.abort();
    Ok(Received { status, text })
}

/// Reads a body and returns it as one line, or as `bytes=N` if it is longer than [`TEXT_MAX`].
async fn read(mut body: hyper::body::Incoming) -> Result<String, hyper::Error> {
    let (mut text, mut length) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let frame = frame?;
        let Some(data) = frame.data_ref() else { continue };
        length += data.len();
        if length <= TEXT_MAX {
            text.extend_from_slice(data);
        }
    }
    Ok(if length > TEXT_MAX {
        format!("bytes={length}")
    } else {
        one_line(&text)
    })
}

fn one_line(text: &[u8]) -> String {
    String::from_utf8_lossy(text)
        .lines()
        .collect::<Vec<_>>()
        .join(" ")
}

/// Sends one datagram and waits for the echo. Fails if the response does not end with the payload that was sent.
async fn datagram(to: SocketAddr, number: u32) -> io::Result<Received> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    // Connect the UDP socket, so that it discards responses from any address other than `to`.
    socket
        .connect(to)
        .await
        .map_err(|error| with_context(&error, &format!("send to {to}")))?;
    let sent = format!("echo={number}");
    socket
        .send(sent.as_bytes())
        .await
        .map_err(|error| with_context(&error, &format!("send to {to}")))?;
    let mut buffer = vec![0; 65_536];
    let length = socket
        .recv(&mut buffer)
        .await
        .map_err(|error| with_context(&error, &format!("receive from {to}")))?;
    let text = one_line(&buffer[..length]);
    if text.ends_with(&sent) {
        Ok(Received { status: None, text })
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the UDP reply does not end with the data that was sent: {text}"),
        ))
    }
}

fn with_context(error: &io::Error, doing: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{doing}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_scheme_is_optional_but_must_be_http() {
        let uri = parse("web:8080").expect("authority only");
        assert_eq!(
            (uri.host(), uri.port_u16(), uri.path()),
            (Some("web"), Some(8080), "/")
        );
        let uri = parse("http://10.0.0.2/stream?seconds=1").expect("full URL");
        assert_eq!(
            uri.path_and_query().map(ToString::to_string).as_deref(),
            Some("/stream?seconds=1")
        );
        for url in ["https://web/", "", "http://"] {
            assert!(parse(url).is_err(), "{url:?}");
        }
    }
}

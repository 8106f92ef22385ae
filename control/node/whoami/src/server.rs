//! The HTTP server, with its startup and graceful shutdown.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CONNECTION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};

use crate::answer::{Answer, Identity};
use crate::body::Content;
use crate::client::call_upstream;
use crate::options::{Serve, duration};
use crate::udp;

/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 4096;
/// Delay after a failed `accept`. Errors such as `EMFILE` would otherwise cause a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// Grace period at shutdown, during which a client can send one more request on an open connection.
const IDLE_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// Maximum time to wait for the client to close its side of a connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

struct Server {
    identity: Identity,
    options: Serve,
    started: Instant,
    /// The HTTP status that `/healthz` returns, as set by `POST /healthz`. If 0, the command-line options determine the
    /// status.
    health: AtomicU16,
    /// Number of requests for the task's identity so far.
    requests: AtomicU64,
}

/// Runs the server until SIGTERM or SIGINT, and then finishes the requests in progress. The options `--fail-start` and
/// `--exit-after` make the server exit without a signal. Fails if a port cannot be bound.
pub fn serve(options: &Serve) -> io::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(run(options))
}

async fn run(options: &Serve) -> io::Result<ExitCode> {
    let started = Instant::now();
    // Install the signal handlers first. The server may be the init process of a PID namespace, which ignores signals
    // for which it has no handler.
    let (mut term, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let stop = async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    tokio::pin!(stop);
    tokio::select! {
        () = sleep(options.start_delay) => {}
        () = &mut stop => return Ok(ExitCode::SUCCESS),
    }
    if options.fail_start {
        eprintln!("whoami: exiting because --fail-start is set");
        return Ok(ExitCode::FAILURE);
    }
    let identity = Identity::of_environment(&options.report_version);
    let udp_port = options.udp_port.unwrap_or(options.port);
    let echo = udp::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, udp_port))).await?;
    let has_ipv6 = !options.ipv4_only && TcpSocket::new_v6().is_ok();
    let ipv6_echo = has_ipv6
        .then(|| udp::bind_ipv6(echo.local_addr()?.port()))
        .transpose()?;
    let any = if has_ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    };
    let listener = listen(SocketAddr::new(any, options.port))?;
    println!(
        "whoami: listening on tcp {} udp {}",
        listener.local_addr()?,
        echo.local_addr()?
    );
    let server = Arc::new(Server {
        identity: identity.clone(),
        options: options.clone(),
        started,
        health: AtomicU16::new(0),
        requests: AtomicU64::new(0),
    });
    let exit = async {
        match options.exit_after {
            Some(after) => sleep_until(started + after).await,
            None => std::future::pending().await,
        }
    };
    let echo_ipv6 = async {
        match &ipv6_echo {
            Some(socket) => udp::echo_ipv6(socket, &identity).await,
            None => std::future::pending::<!>().await,
        }
    };
    tokio::select! {
        done = server.accept(listener, stop) => done.map(|()| ExitCode::SUCCESS),
        failed = udp::echo(&echo, &identity) => failed.map(|()| ExitCode::FAILURE),
        never = echo_ipv6 => match never {},
        () = exit => Ok(ExitCode::from(options.exit_code)),
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv6() {
        TcpSocket::new_v6()
    } else {
        TcpSocket::new_v4()
    }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

impl Server {
    /// Accepts connections until `stop` completes and the shutdown delay has passed, and then shuts down gracefully.
    ///
    /// Connections in the accept queue are still served, and requests in progress are finished. A request that arrives
    /// within [`IDLE_GRACE_PERIOD`] is answered with `Connection: close`. Idle connections are closed after that.
    async fn accept(
        self: Arc<Self>,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let (closing, _) = watch::channel(false);
        let mut connections = JoinSet::new();
        let shutdown_delay = self.options.shutdown_delay;
        let stop = async {
            stop.await;
            sleep(shutdown_delay).await;
        };
        tokio::pin!(stop);
        loop {
            tokio::select! {
                () = &mut stop => break,
                accepted = listener.accept() => match accepted {
                    Ok((stream, client)) => {
                        connections.spawn(Arc::clone(&self).connection(stream, client, closing.subscribe()));
                    }
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
        let waiting = listener.into_std()?;
        while let Ok((stream, client)) = waiting.accept() {
            stream.set_nonblocking(true)?;
            let stream = TcpStream::from_std(stream)?;
            connections.spawn(Arc::clone(&self).connection(stream, client, closing.subscribe()));
        }
        drop(waiting);
        closing.send_replace(true);
        while connections.join_next().await.is_some() {}
        Ok(())
    }

    async fn connection(
        self: Arc<Self>,
        stream: TcpStream,
        client: SocketAddr,
        closing: watch::Receiver<bool>,
    ) {
        let client = SocketAddr::new(client.ip().to_canonical(), client.port());
        // Errors are ignored, because `TCP_NODELAY` only reduces latency.
        let _delayed = stream.set_nodelay(true);
        let service = service_fn(|request| {
            let (server, closing) = (Arc::clone(&self), closing.clone());
            Box::pin(async move {
                let mut response = server.respond(request, client).await;
                if *closing.borrow() {
                    response
                        .headers_mut()
                        .insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response)
            })
        });
        let mut connection = http1::Builder::new()
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let (mut shutdown_started, mut grace_period) = (false, pin!(grace_period(closing.clone())));
        let served = poll_fn(|context| {
            if !shutdown_started && grace_period.as_mut().poll(context).is_ready() {
                shutdown_started = true;
                Pin::new(&mut connection).graceful_shutdown();
            }
            connection.poll_without_shutdown(context)
        });
        // Close the TCP connection gracefully if it was served without error. After an error, such as a client
        // disconnect, just drop it.
        if served.await.is_ok() {
            close(connection.into_parts().io.into_inner()).await;
        }
    }

    async fn respond(&self, request: Request<Incoming>, client: SocketAddr) -> Response<Content> {
        let header = |name| {
            request
                .headers()
                .get(name)
                .and_then(|value: &HeaderValue| value.to_str().ok())
        };
        let json = header(ACCEPT).is_some_and(|accept| accept.contains("application/json"));
        let host = header(HOST).unwrap_or_default().to_owned();
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let mut fields = vec![
            ("client", client.to_string()),
            ("host", host),
            ("path", uri.path().to_owned()),
        ];
        let query = |key: &str| {
            let pairs = uri.query().unwrap_or_default().split('&');
            pairs
                .filter_map(|pair| pair.split_once('='))
                .find(|(name, _)| *name == key)
                .map(|(_, value)| value)
        };
        match (method, uri.path()) {
            (Method::POST, "/healthz" | "/health") => self.set_health(query("status").unwrap_or_default()),
            (_, "/healthz" | "/health") => self.health(),
            (_, "/bytes") => match query("n").unwrap_or("0").parse() {
                Ok(count) => plain(StatusCode::OK, Content::Filler(count)),
                Err(_) => bad_request("parameter n must be a number of bytes"),
            },
            (_, "/stream") => ticks(
                query("seconds").unwrap_or("60"),
                query("interval").unwrap_or("100ms"),
            ),
            (Method::POST, "/upload") => match count(request.into_body()).await {
                Ok(bytes) => {
                    fields.push(("bytes", bytes.to_string()));
                    respond_with(&self.identity.answer(&fields), json)
                }
                Err(error) => bad_request(&error.to_string()),
            },
            (_, "/status") => match query("code").and_then(|code| code.parse::<StatusCode>().ok()) {
                Some(status) if !status.is_informational() => plain(status, Content::Filler(0)),
                _ => bad_request("code must be an HTTP status code from 200 to 999"),
            },
            _ => {
                let mut response = respond_with(&self.identity.answer(&fields), json);
                *response.status_mut() = self.simulate_work().await;
                response
            }
        }
    }

    /// Applies `--delay`, `--upstream` and `--fail-percent` to a request, and returns the status of its response.
    async fn simulate_work(&self) -> StatusCode {
        let Serve {
            delay,
            upstream,
            fail_percent,
            ..
        } = &self.options;
        let number = self.requests.fetch_add(1, Ordering::Relaxed) + 1;
        if !delay.is_zero() {
            sleep(*delay).await;
        }
        let calls: JoinSet<_> = upstream.iter().cloned().map(call_upstream).collect();
        if calls.join_all().await.contains(&false) {
            StatusCode::BAD_GATEWAY
        } else if number * fail_percent % 100 < *fail_percent {
            StatusCode::INTERNAL_SERVER_ERROR
        } else {
            StatusCode::OK
        }
    }

    fn health(&self) -> Response<Content> {
        let over = self
            .options
            .fail_health_after
            .is_some_and(|after| self.started.elapsed() >= after);
        let status = match StatusCode::from_u16(self.health.load(Ordering::Relaxed)) {
            Ok(forced) => forced,
            Err(_) if self.options.fail_health || over => StatusCode::SERVICE_UNAVAILABLE,
            Err(_) => StatusCode::OK,
        };
        let health_text = if status.is_success() {
            "ok\n"
        } else {
            "unhealthy\n"
        };
        plain(status, health_text.to_owned().into())
    }

    /// Sets the status that `/healthz` returns from now on. Responds with 400 unless `status` is between 200 and 999.
    fn set_health(&self, status: &str) -> Response<Content> {
        match status.parse().map(StatusCode::from_u16) {
            Ok(Ok(status)) if status.as_u16() >= 200 => {
                self.health.store(status.as_u16(), Ordering::Relaxed);
                plain(StatusCode::OK, format!("/healthz now returns {status}\n").into())
            }
            _ => bad_request("status must be an HTTP status code from 200 to 999"),
        }
    }
}

/// Waits until shutdown has begun and the grace period for idle connections has passed.
async fn grace_period(mut closing: watch::Receiver<bool>) {
    if closing.wait_for(|closing| *closing).await.is_ok() {
        sleep(IDLE_GRACE_PERIOD).await;
    }
}

/// Sends FIN and discards incoming data for up to [`CLOSE_TIMEOUT`]. Closing with unread data would send a reset, which
/// can destroy a response that the client has not read yet (RFC 9112 section 9.6).
async fn close(mut stream: TcpStream) {
    if stream.shutdown().await.is_ok() {
        let _cut = timeout(
            CLOSE_TIMEOUT,
            tokio::io::copy(&mut stream, &mut tokio::io::sink()),
        )
        .await;
    }
}

fn ticks(seconds: &str, every: &str) -> Response<Content> {
    match (duration(seconds), duration(every)) {
        (Ok(length), Ok(every)) if !every.is_zero() => {
            let (interval, until) = (interval(every), Instant::now() + length);
            plain(
                StatusCode::OK,
                Content::Ticks {
                    interval,
                    until,
                    count: 0,
                },
            )
        }
        _ => bad_request(
            "the parameters `seconds` and `interval` must be durations such as 60s or 100ms, and \
             `interval` must not be zero",
        ),
    }
}

async fn count(mut body: Incoming) -> Result<u64, hyper::Error> {
    let mut bytes: u64 = 0;
    while let Some(frame) = body.frame().await {
        let length = frame?.data_ref().map_or(0, bytes::Bytes::len);
        bytes += u64::try_from(length).unwrap_or_default();
    }
    Ok(bytes)
}

fn respond_with(answer: &Answer, json: bool) -> Response<Content> {
    let text = if json { answer.json() } else { answer.lines() };
    let mut response = plain(StatusCode::OK, text.into());
    if json {
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    response
}

fn bad_request(reason: &str) -> Response<Content> {
    plain(StatusCode::BAD_REQUEST, format!("{reason}\n").into())
}

fn plain(status: StatusCode, content: Content) -> Response<Content> {
    let mut response = Response::new(content);
    *response.status_mut() = status;
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}

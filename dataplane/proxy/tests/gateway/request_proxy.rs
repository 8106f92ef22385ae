//! The request proxy. Loopback addresses stand in for the aliases.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::{HeaderMap, Request, Response};
use mesh_helper::server::Drain;
use mesh_proxy::report::{METHODS_MAX, Measurements, Query, Report};
use mesh_proxy::request_proxy::RequestProxy;
use mesh_proxy::request_proxy::protocol::{Endpoint, Frontend, Table, Upstream};
use mesh_route::{AppProtocol, Prefix, Retry};
use mesh_traffic::GrpcStatus;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::support::*;

const OUTBOUND: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 77);
const UNAVAILABLE: &str = "HTTP/1.1 503 No\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

/// A proxy with one caller and one frontend.
pub struct Node {
    proxy: Arc<RequestProxy>,
    table: Table,
    pub address: SocketAddr,
}

impl Node {
    /// Starts a proxy for a service with `tasks` tasks, all of which are served by the returned listener.
    pub async fn start(tasks: u8, change: impl FnOnce(&mut Upstream)) -> (Self, TcpListener) {
        let ((own, address), (listener, served)) = (listen("127.0.0.1:0").await, listen("127.0.0.1:0").await);
        let (proxy, mut table, mut upstream) = (RequestProxy::new(), Table::default(), Upstream::default());
        tokio::spawn(Arc::clone(&proxy).serve(own, Drain::default()));
        for index in 0..tasks {
            upstream.backends.push(backend(served.ip()));
            upstream.backends[usize::from(index)].task = format!("api.{index}");
        }
        upstream.requests.ports.insert(served.port(), AppProtocol::Http);
        change(&mut upstream);
        let caller = Endpoint {
            task: "web.1".into(),
            service: Some("web".into()),
            address: [10, 0, 0, 2].into(),
            outbound: OUTBOUND,
        };
        table.callers.insert(Ipv4Addr::LOCALHOST, caller);
        table.frontends.insert(
            Ipv4Addr::LOCALHOST,
            Frontend {
                service: "api".into(),
                vni: 1,
                port: served.port(),
                upstream,
            },
        );
        proxy.configure(table.update(None));
        (
            Self {
                proxy,
                table,
                address,
            },
            listener,
        )
    }

    fn report(&self) -> Report {
        report_of(self.proxy.measure(Query::Report, &mut None))
    }
}

/// Both ends of a gRPC channel.
struct Channel {
    node: Node,
    client: SendRequest<Bytes>,
    calls: mpsc::UnboundedReceiver<(Request<RecvStream>, SendResponse<Bytes>)>,
    server: tokio::task::JoinHandle<()>,
}

impl Channel {
    async fn open(change: impl FnOnce(&mut Upstream)) -> Self {
        let ((node, listener), (sender, calls)) = (Node::start(2, change).await, mpsc::unbounded_channel());
        let server = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let sender = sender.clone();
                stream.set_nodelay(true).unwrap();
                connections.spawn(async move {
                    let mut server = h2::server::handshake(stream).await.unwrap();
                    while let Some(Ok(call)) = server.accept().await {
                        sender.send(call).unwrap();
                    }
                });
            }
        });
        let (client, connection) = h2::client::handshake(open(node.address, "").await).await.unwrap();
        tokio::spawn(connection);
        Self {
            node,
            client,
            calls,
            server,
        }
    }

    fn call(&mut self, method: &str, timeout: &str) -> (ResponseFuture, SendStream<Bytes>) {
        let call = Request::post(format!("http://api/{method}")).header("content-type", "application/grpc");
        self.client
            .clone()
            .send_request(call.header("grpc-timeout", timeout).body(()).unwrap(), false)
            .unwrap()
    }

    async fn accept(&mut self) -> (Request<RecvStream>, SendResponse<Bytes>) {
        soon(self.calls.recv()).await.unwrap()
    }

    /// Ends the next call with `status`, and returns the call's headers.
    async fn end(&mut self, status: u16) -> HeaderMap {
        let (request, mut response) = self.accept().await;
        response
            .send_response(
                Response::builder()
                    .header("grpc-status", status)
                    .body(())
                    .unwrap(),
                true,
            )
            .unwrap();
        request.into_parts().0.headers
    }
}

fn trailers(name: &str, value: u16) -> HeaderMap {
    HeaderMap::from_iter([(name.parse().unwrap(), value.into())])
}

async fn status(response: ResponseFuture) -> String {
    let (head, mut body) = soon(response).await.unwrap().into_parts();
    lossy(soon(body.trailers()).await.unwrap().unwrap_or(head.headers)["grpc-status"].as_bytes())
}

#[tokio::test]
async fn http1_messages_pass_unchanged_from_outbound_alias() {
    let (node, listener) = Node::start(1, |_| {}).await;
    let head = keep_alive(
        "POST /a/../b?c",
        "traceparent: 1\r\nX-Forwarded-For: x\r\nTrailer: Sum\r\nTransfer-Encoding: chunked\r\n",
    );
    let (body, response) = (
        "1\r\nx\r\n0\r\nSum: 7\r\n\r\n",
        "HTTP/1.1 200 Fine\r\nx-ID: 1\r\nContent-Length: 1\r\n\r\n!",
    );
    let mut client = open(node.address, &head).await;
    let (mut server, seen) = answer(&listener, "").await;
    assert_eq!((seen, server.peer_addr().unwrap().ip()), (head, OUTBOUND.into()));
    skip(600).await;
    write(&mut client, body).await;
    assert_eq!(read_until(&mut server, "\r\n\r\n").await, body);
    write(&mut server, response).await;
    assert_eq!(read_until(&mut client, "!").await, response);
}

/// The calling task can be a reverse proxy that opens a connection for each of its own clients.
#[tokio::test]
async fn unread_body_never_precedes_request_of_another_connection() {
    let (node, listener) = Node::start(1, |_| {}).await;
    let mut first = open(
        node.address,
        &(keep_alive("POST /", "Content-Length: 10\r\n") + "GET /evil?"),
    )
    .await;
    let (mut poisoned, _) = answer(&listener, "").await;
    read_until(&mut poisoned, "GET /evil?").await;
    write(&mut poisoned, "HTTP/1.1 204 OK\r\n\r\n").await;
    read_until(&mut first, "\r\n\r\n").await;
    let second = open(node.address, &request("GET /", "")).await;
    answer(&listener, "HTTP/1.0 204 OK\r\n\r\n").await;
    assert_eq!(statuses(&rest(second).await), [204]);
}

#[tokio::test]
async fn half_closed_caller_gets_response_with_many_headers() {
    let (node, listener) = Node::start(1, |_| {}).await;
    let response = format!(
        "HTTP/1.1 200 OK\r\n{}Content-Length: 1\r\n\r\n",
        "Set-Cookie: a=b\r\n".repeat(200)
    );
    for head in ["GET / HTTP/1.0\r\n\r\n", &keep_alive("GET /", "")] {
        let mut client = open(node.address, head).await;
        client.shutdown().await.unwrap();
        let (mut server, seen) = answer(&listener, &response).await;
        assert_eq!(statuses(&read_until(&mut client, "\r\n\r\n").await), [200]);
        write(&mut server, "!").await;
        assert_eq!((&*seen, &*rest(client).await), (head, "!"));
    }
}

#[tokio::test]
async fn rejected_response_counts_as_failure() {
    let (node, listener) = Node::start(1, |_| {}).await;
    for head in ["200 OK\r\nTransfer-Encoding: gzip", "101 OK\r\nUpgrade: x"] {
        let client = open(node.address, &request("GET /", "")).await;
        let _server = answer(&listener, &format!("HTTP/1.1 {head}\r\n\r\n")).await;
        assert_eq!(
            (
                statuses(&rest(client).await),
                total(&node.report()).outcomes(true)
            ),
            (vec![502], (1, 1))
        );
    }
}

#[tokio::test]
async fn other_protocols_are_reported() {
    let (node, _listener) = Node::start(1, |_| {}).await;
    let _awaits_greeting = open(node.address, "").await;
    soon(async {
        while node.report().not_http.is_empty() {
            skip(1).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    send(node.address, "\x16\x03\x01").await;
    let report = node.report();
    assert_eq!(
        (report.not_http.len(), total(&report).outcomes(true)),
        (1, (1, 1))
    );
}

#[tokio::test]
async fn method_that_only_expires_is_named() {
    let mut channel = Channel::open(|_| {}).await;
    let (response, mut body) = channel.call("Cart/Slow", "60S");
    body.send_data("x".into(), true).unwrap();
    let (mut request, _silent) = channel.accept().await;
    request.body_mut().data().await.unwrap().unwrap();
    skip(60).await;
    assert_eq!(
        (
            &*status(response).await,
            &*channel.node.report().traffic[0].0.method
        ),
        ("4", "Cart/Slow")
    );
}

#[tokio::test]
async fn processed_post_is_repeated_only_under_listed_path() {
    let (node, listener) = Node::start(9, |it| {
        it.requests.retry = Retry::Paths(vec!["/safe".parse().unwrap()]);
    })
    .await;
    for (response, status) in [("", 502), (UNAVAILABLE, 503)] {
        for (path, retries) in [("/safe/x", 1), ("/safer", 0), ("/safe/../pay", 0)] {
            let client = open(node.address, &request(&format!("POST {path}"), "")).await;
            for _ in 0..=retries {
                answer(&listener, response).await;
            }
            assert_eq!(
                (statuses(&rest(client).await), total(&node.report()).retries),
                (vec![status], retries),
                "{path}"
            );
        }
    }
}

#[tokio::test]
async fn crashing_request_reaches_at_most_two_tasks() {
    for (retry, crashes) in [
        (Retry::Never, 1),
        (Retry::Idempotent, 2),
        (Retry::Paths(vec![Prefix::default()]), 2),
    ] {
        for refusals in [0, 1] {
            let (node, listener) = Node::start(4, |it| {
                it.requests.retry = retry.clone();
                it.backends[0].weight = 100;
                it.backends[..refusals]
                    .iter_mut()
                    .for_each(|it| it.address = OUTBOUND.into());
            })
            .await;
            let client = open(node.address, &request("GET /", "")).await;
            for _ in 0..crashes {
                answer(&listener, "").await;
            }
            let _survivors = Task::serve(listener);
            assert_eq!(statuses(&rest(client).await), [502], "{retry:?}");
            assert_eq!(total(&node.report()).retries, (refusals + crashes - 1) as u64);
        }
    }
}

#[tokio::test]
async fn outage_of_many_tasks_stays_within_retry_budget() {
    let ((node, _), started) = (Node::start(200, |_| {}).await, std::time::Instant::now());
    let responses = send(
        node.address,
        &(keep_alive("POST /", "").repeat(199) + &request("POST /", "")),
    )
    .await;
    let (retries, reserve) = (
        total(&node.report()).retries,
        30 * (1 + started.elapsed().as_secs() / 5),
    );
    assert!(
        statuses(&responses) == [502; 200] && (50..=40 + reserve).contains(&retries),
        "{retries}"
    );
}

#[tokio::test]
async fn last_working_task_gets_all_refused_requests() {
    let (node, listener) = Node::start(3, |it| {
        it.backends[1..]
            .iter_mut()
            .for_each(|it| it.address = OUTBOUND.into());
    })
    .await;
    let _task = Task::serve(listener);
    let responses = send(
        node.address,
        &(keep_alive("POST /", "").repeat(399) + &request("POST /", "")),
    )
    .await;
    assert_eq!(statuses(&responses), [200; 400]);
}

#[tokio::test]
async fn stream_limit_and_goaway_are_not_failures() {
    let (node, listener) = Node::start(1, |_| {}).await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let mut server = h2::server::Builder::new()
                .max_concurrent_streams(2)
                .handshake::<_, Bytes>(stream)
                .await
                .unwrap();
            tokio::spawn(async move {
                while let Some(Ok((_, mut response))) = server.accept().await {
                    response.send_response(Response::new(()), true).unwrap();
                    if response.stream_id().as_u32() > 50 {
                        server.graceful_shutdown();
                    }
                }
            });
        }
    });
    let (client, connection) = h2::client::handshake(open(node.address, "").await).await.unwrap();
    tokio::spawn(connection);
    let post = |_| {
        client
            .clone()
            .send_request(Request::post("http://api/").body(()).unwrap(), true)
            .unwrap()
            .0
    };
    for response in (0..60).map(post).collect::<Vec<_>>() {
        assert_eq!(soon(response).await.unwrap().status(), 200);
    }
    assert_eq!(total(&node.report()).outcomes(true), (60, 0));
}

#[tokio::test]
async fn timeout_covers_neither_upload_nor_download() {
    let (node, listener) = Node::start(1, |it| it.requests.timeout = Some(Duration::from_mins(1))).await;
    let mut stream = open(node.address, &request("POST /", "Content-Length: 1\r\n")).await;
    let (mut server, _) = answer(&listener, "").await;
    let (hung, _silent) = (
        open(node.address, &request("GET /", "")).await,
        answer(&listener, "").await,
    );
    skip(61).await;
    assert_eq!(statuses(&rest(hung).await), [504]);
    write(&mut stream, "x").await;
    write(&mut server, "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n").await;
    assert_eq!(statuses(&read_until(&mut stream, "\r\n\r\n").await), [200]);
    skip(61).await;
    write(&mut server, "late").await;
    assert_eq!(rest(stream).await, "late");
}

#[tokio::test]
async fn task_on_which_callers_give_up_is_ejected() {
    let (node, listener) = Node::start(2, |it| it.backends[0].weight = 100).await;
    for _ in 0..5 {
        let (client, (server, _)) = (
            open(node.address, &request("GET /", "")).await,
            answer(&listener, "").await,
        );
        skip(1).await;
        drop(client);
        rest(server).await;
    }
    assert_eq!(total(&node.report()).ejections, 1);
}

#[tokio::test]
async fn removed_frontend_finishes_requests_and_removed_caller_does_not() {
    let (mut node, listener) = Node::start(1, |_| {}).await;
    let (first, (mut server, _)) = (
        open(node.address, &keep_alive("POST /", "")).await,
        answer(&listener, "").await,
    );
    let (second, _silent) = (
        open(node.address, &keep_alive("POST /", "")).await,
        answer(&listener, "").await,
    );
    node.table.frontends.clear();
    node.proxy.configure(node.table.update(None));
    write(&mut server, "HTTP/1.1 204 OK\r\n\r\n").await;
    assert_has(&rest(first).await, &["204 OK", "Connection: close"]);
    node.proxy.configure(Table::default().update(None));
    assert_eq!((rest(second).await.as_str(), node.proxy.connections()), ("", 0));
}

#[tokio::test]
async fn events_omit_query_parameters_and_credentials() {
    let ((node, _), mut subscription) = (Node::start(0, |_| {}).await, None);
    node.proxy.measure(Query::Events, &mut subscription);
    for target in [
        "/cart?secret",
        "/cart;secret",
        "/cart#secret",
        "http://ann:secret@api/cart",
    ] {
        send(
            node.address,
            &request(&format!("GET {target}"), "Cookie: secret\r\n"),
        )
        .await;
        let Measurements::Events(events) = node.proxy.measure(Query::Events, &mut subscription) else {
            panic!()
        };
        let event = &events.requests[0];
        assert_eq!(
            (&*event.caller, &*event.path, event.status),
            ("web.1", "/cart", Some(503))
        );
    }
}

#[tokio::test]
async fn retried_call_gets_rest_of_deadline_and_expires() {
    let mut channel = Channel::open(|it| it.requests.retry = Retry::Paths(vec![Prefix::default()])).await;
    let (response, _body) = channel.call("Cart/Add", "60S");
    assert_eq!(channel.end(14).await["grpc-timeout"], "60S");
    let (retry, _silent) = channel.accept().await;
    let micros = lossy(retry.headers()["grpc-timeout"].as_bytes())
        .strip_suffix('u')
        .unwrap()
        .parse()
        .unwrap();
    assert!((20_000_000..60_000_000).contains(&micros), "{micros}");
    skip(60).await;
    assert_eq!(status(response).await, "4");
    assert_eq!(
        total(&channel.node.report()).grpc,
        [(GrpcStatus::UNAVAILABLE, 1)].into()
    );
}

#[tokio::test]
async fn stream_ends_with_trailers_cancellation_deadline_or_crash() {
    let mut channel = Channel::open(|_| {}).await;
    for code in [13, 1, 4, 14] {
        let (response, mut upload) = channel.call("Cart/Watch", "60S");
        let (mut request, mut server) = channel.accept().await;
        let mut download = server.send_response(Response::new(()), false).unwrap();
        let mut response = response.await.unwrap();
        assert!(response.headers().is_empty());
        match code {
            13 => {
                upload.send_trailers(trailers("sum", 7)).unwrap();
                assert_eq!(
                    soon(request.body_mut().trailers()).await.unwrap(),
                    Some(trailers("sum", 7))
                );
                download.send_trailers(trailers("grpc-status", 13)).unwrap();
            }
            1 => upload.send_reset(Reason::CANCEL),
            4 => skip(60).await,
            _ => channel.server.abort(),
        }
        if code == 1 {
            assert_eq!(
                soon(request.body_mut().trailers()).await.unwrap_err().reason(),
                Some(Reason::CANCEL)
            );
        } else {
            assert_eq!(
                soon(response.body_mut().trailers()).await.unwrap().unwrap()["grpc-status"],
                code.to_string()
            );
        }
        assert_eq!(total(&channel.node.report()).grpc, [(GrpcStatus(code), 1)].into());
    }
}

#[tokio::test]
async fn withheld_request_ejects_no_task() {
    let mut channel = Channel::open(|it| it.backends[0].weight = 100).await;
    for _ in 0..6 {
        let ((response, _body), _silent) = (channel.call("Cart/Add", "60S"), channel.accept().await);
        skip(60).await;
        assert_eq!(status(response).await, "4");
    }
    assert_eq!(total(&channel.node.report()).ejections, 0);
}

#[tokio::test]
async fn header_flood_closes_connection_and_names_caller() {
    let mut channel = Channel::open(|_| {}).await;
    let flood = (0..1500).fold(Request::get("http://api/"), |request, _| request.header("a", "b"));
    drop(
        channel
            .client
            .send_request(flood.body(()).unwrap(), true)
            .unwrap()
            .0
            .await,
    );
    assert_eq!(
        (channel.node.proxy.connections(), channel.node.report().limited),
        (0, vec!["web.1".to_owned()])
    );
}

#[tokio::test]
async fn truncated_http2_response_is_not_completed() {
    let mut channel = Channel::open(|_| {}).await;
    let (response, _) = channel
        .client
        .send_request(Request::get("http://api/").body(()).unwrap(), true)
        .unwrap();
    let mut download = channel
        .accept()
        .await
        .1
        .send_response(Response::new(()), false)
        .unwrap();
    let mut body = response.await.unwrap().into_body();
    download.send_reset(Reason::NO_ERROR);
    assert!(matches!(soon(body.data()).await, Some(Err(_))));
}

#[tokio::test]
async fn burst_of_calls_shares_connections_and_has_bounded_methods() {
    let mut channel = Channel::open(|_| {}).await;
    for (code, methods) in [(12, 1), (0, METHODS_MAX + 1)] {
        let calls: Vec<_> = (0..100)
            .map(|index| channel.call(&format!("Cart/M{index}"), "1H"))
            .collect();
        for _ in &calls {
            channel.end(code).await;
        }
        for (response, _body) in calls {
            assert_eq!(status(response).await, code.to_string());
        }
        let report = channel.node.report();
        let names: std::collections::BTreeSet<_> = report.traffic.iter().map(|(it, _)| &it.method).collect();
        assert!(
            names.len() == methods && total(&report).opened <= 2,
            "{names:?} {:?}",
            total(&report)
        );
    }
}

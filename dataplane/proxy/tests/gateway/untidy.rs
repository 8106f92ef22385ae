//! Applications that are untidy, or that serve one request at a time.

use std::net::SocketAddr;

use bytes::Bytes;
use h2::client::SendRequest;
use hyper::Request;
use mesh_route::{ForwardAuth, Options};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::net::TcpListener;

use crate::request_proxy::Node;
use crate::support::*;
use crate::third_party::{caddy, traefik};

/// Responses from their status onwards, each with a part of what the client must receive. `|` ends a line.
const HARMLESS: &[(&str, &str)] = &[
    ("200 OK|Expires : 0||body", "body"),
    ("200 OK|Last Modified: 0|A: 1||body", "|A: 1|"),
    ("200 OK|A: 1|\t2||body", "|A: 1 2|"),
    ("200 OK|A:é  |B:||body", "|A: é|"),
    ("200 OK\nA: 1\n\nbody", "|A: 1|"),
    ("200||body", "body"),
    ("999 é||body", "body"),
    ("200 OK|Content-Length : 4||body", "body"),
    ("200 OK|Content-Length: 4|Content-Length: 4||body", "||body"),
    ("200 OK|Content-Length: 04||body|", "||body"),
    (
        "200 OK|Content-Length: 1|Transfer-Encoding: Chunked||4 |body|0||",
        "body",
    ),
    ("204 OK|Content-Length: 4||body", ""),
    ("304 OK|Transfer-Encoding: chunked||0||", ""),
];

/// Returns a gateway and a request proxy, whose task is the listener.
async fn both_proxies() -> ([SocketAddr; 2], TcpListener, World) {
    let (node, listener) = Node::start(1, |it| it.requests.retry = mesh_route::Retry::Never).await;
    let mut world = World::new().await;
    world.route("web", HOST, listener.local_addr().unwrap(), Options::default());
    world.edit("web", |web| {
        web.upstream.requests.retry = mesh_route::Retry::Never;
    });
    ([world.http, node.address], listener, world)
}

async fn http2(proxy: SocketAddr) -> SendRequest<Bytes> {
    let (client, connection) = h2::client::handshake(open(proxy, "").await).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Responds to one request, closes the connection and returns the request.
async fn reply(task: &TcpListener, response: &str) -> String {
    let response = response
        .replace('|', "\r\n")
        .replacen('\n', "\nConnection: close\r\n", 1);
    answer(task, &format!("HTTP/1.1 {response}")).await.1
}

async fn fetch(proxy: SocketAddr, task: &TcpListener, method: &str, response: &str) -> String {
    let client = open(proxy, &request(&format!("{method} /"), "")).await;
    reply(task, response).await;
    rest(client).await.replace("\r\n", "|")
}

async fn assert_tolerant(proxy: SocketAddr, task: &TcpListener) {
    for (response, part) in HARMLESS {
        let status = format!("HTTP/1.1 {response:.3}");
        assert_has(&fetch(proxy, task, "GET", response).await, &[&status, part]);
        assert_has(&fetch(proxy, task, "HEAD", response).await, &[&status]);
    }
}

#[tokio::test]
async fn untidy_responses_pass_both_proxies() {
    let (proxies, task, _world) = both_proxies().await;
    for proxy in proxies {
        assert_tolerant(proxy, &task).await;
    }
}

#[tokio::test]
#[ignore = "needs Caddy and Traefik"]
async fn untidy_responses_pass_caddy_and_traefik() {
    let (task, address) = listen("127.0.0.1:0").await;
    for proxy in [caddy(address).await, traefik(address).await] {
        assert_tolerant(proxy.address, &task).await;
    }
}

#[tokio::test]
#[ignore = "needs curl with HTTP/2"]
async fn untidy_responses_satisfy_strict_http2_client() {
    let ([gateway, _], task, _world) = both_proxies().await;
    for (response, _) in HARMLESS {
        let arguments =
            format!("-sS --noproxy * --http2-prior-knowledge -w %{{http_code}} -H Host:{HOST} {gateway}");
        let curl = tokio::process::Command::new("curl")
            .args(arguments.split(' '))
            .output();
        let output = tokio::join!(soon(curl), reply(&task, response)).0.unwrap();
        assert!(
            output.status.success() && lossy(&output.stdout).ends_with(&response[..3]),
            "{response}: {output:?}"
        );
    }
}

#[tokio::test]
async fn untidy_framing_stays_unambiguous() {
    let (proxies, task, _world) = both_proxies().await;
    for proxy in proxies {
        for (headers, status) in [
            ("Content-Length: 1|Content-Length : 2", 502),
            ("Content-Length: 1| 2", 502),
            ("Transfer-Encoding: gzip,| chunked", 502),
            ("A: 1\rContent-Length: 1", 502),
            ("Content-Length: 1|Transfer-Encoding : chunked", 200),
            ("Content-Length: 1|Transfer-Encoding\x0b: chunked", 200),
        ] {
            let seen = fetch(
                proxy,
                &task,
                "GET",
                &format!("200 OK|{headers}||1|x|0||HTTP/1.1 201 OK||"),
            )
            .await;
            assert_eq!(statuses(&seen), [status], "{headers}");
            assert_ne!(
                seen.contains("Content-Length"),
                seen.contains("Transfer-Encoding"),
                "{seen}"
            );
        }
        for header in ["A : 1\r\n", "A: 1\r\n 2\r\n", "A B: 1\r\n"] {
            assert_eq!(statuses(&send(proxy, &request("GET /", header)).await), [400]);
        }
    }
}

#[tokio::test]
async fn header_names_keep_their_spelling() {
    let (proxies, task, _world) = both_proxies().await;
    for proxy in proxies {
        let client = open(proxy, &request("GET /", "SOAPAction: 1\r\n")).await;
        assert_has(&reply(&task, "200 OK|x-ID: 1||").await, &["SOAPAction: 1"]);
        assert_has(&rest(client).await, &["x-ID: 1"]);
    }
}

#[tokio::test]
async fn client_cannot_respell_headers_of_gateway() {
    let ([gateway, _], task, mut world) = both_proxies().await;
    world.edit("web", |web| {
        web.routing.routes[0].options.request_headers = vec![("x-a".into(), "1".into())];
    });
    for (sent, body, expected) in [
        ("content-length: 1\r\n", "x", "Content-Length: 1"),
        (
            "transfer-encoding: chunked\r\n",
            "1\r\nx\r\n0\r\n\r\n",
            "Transfer-Encoding: chunked",
        ),
        ("x-forwarded-for: 1\r\n", "", "X-Forwarded-For: 127.0.0.1"),
        ("x-a: 2\r\n", "", "X-A: 1"),
    ] {
        let _client = open(gateway, &(request("POST /", sent) + body)).await;
        assert_has(&reply(&task, "200 OK||").await, &[expected]);
    }
}

#[tokio::test]
async fn tag_of_compressed_response_works_in_conditions() {
    let ([gateway, _], task, mut world) = both_proxies().await;
    world.edit("web", |web| web.routing.routes[0].options.compress = true);
    for own in ["\"1\"", "W/\"1\"", "1"] {
        let client = open(gateway, &request("GET /", "Accept-Encoding: gzip\r\n")).await;
        reply(
            &task,
            &format!("200 OK|Content-Type: text/plain|ETag: {own}||body"),
        )
        .await;
        let page = rest(client).await;
        let tag = page.lines().find_map(|line| line.strip_prefix("ETag: ")).unwrap();
        for (name, expected) in [("If-Match", own), ("If-None-Match", own), ("If-Range", tag)] {
            let client = open(gateway, &request("GET /", &format!("{name}: {tag}\r\n"))).await;
            assert_has(
                &reply(&task, &format!("304 OK|ETag: {own}||")).await,
                &[&format!("{name}: {expected}\r")],
            );
            assert!(rest(client).await.contains(&format!("ETag: {tag}\r")) || name != "If-None-Match");
        }
    }
}

#[tokio::test]
async fn forward_auth_passes_renewed_cookies() {
    let (_, task, mut world) = both_proxies().await;
    let port = task.local_addr().unwrap().port();
    let auth = ForwardAuth {
        service: "web".into(),
        port,
        path: "/check".into(),
        headers: Vec::new(),
    };
    world.edit("web", |web| {
        web.routing.routes[0].options.forward_auth = Some(auth);
    });
    for (response, part) in [
        (
            "200 OK|CDN-Cache-Control: public|Set-Cookie: a=||",
            "b=2\r\nSet-Cookie: a=\r",
        ),
        ("broken", " 502 "),
    ] {
        let client = open(world.http, &request("GET /", "")).await;
        reply(&task, "200 OK|Set-Cookie: a=1|Set-Cookie: b=2||").await;
        reply(&task, response).await;
        let seen = rest(client).await;
        assert_has(&seen, &["Set-Cookie: a=1\r", "Cache-Control: private", part]);
        assert!(!seen.contains("public"), "{seen}");
    }
}

#[tokio::test]
async fn waiting_uploads_do_not_starve_running_upload() {
    let ([gateway, _], task, _world) = both_proxies().await;
    let mut client = http2(gateway).await;
    let body = Bytes::from(vec![0; 8 << 20]);
    let upload = |_| {
        let head = Request::put(format!("http://{HOST}/")).header("content-length", body.len());
        let (response, mut stream) = client.send_request(head.body(()).unwrap(), false).unwrap();
        stream.send_data(body.clone(), true).unwrap();
        response
    };
    let responses: Vec<_> = (0..12).map(upload).collect();
    for _ in &responses {
        let (mut worker, _) = answer(&task, "").await;
        soon(copy(&mut (&mut worker).take(body.len() as u64), &mut sink()))
            .await
            .unwrap();
        write(&mut worker, "HTTP/1.0 204 OK\r\n\r\n").await;
    }
    for response in responses {
        assert_eq!(soon(response).await.unwrap().status(), 204);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn early_response_to_unread_upload_reaches_client() {
    let (proxies, task, _world) = both_proxies().await;
    let body = vec![0; 4 << 20];
    for proxy in proxies.repeat(25) {
        let mut client = open(
            proxy,
            &request("POST /", &format!("Content-Length: {}\r\n", body.len())),
        )
        .await;
        let (mut reader, mut writer) = client.split();
        let (_, _, head) = tokio::join!(
            soon(writer.write_all(&body)),
            reply(&task, "413 Too Large|Content-Length: 0||"),
            read_until(&mut reader, "\r\n\r\n")
        );
        assert_eq!(statuses(&head), [413]);
    }
}

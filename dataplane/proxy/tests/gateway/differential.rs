//! Sends the same requests through the gateway, Caddy and `HAProxy`.

use std::net::SocketAddr;

use mesh_route::Options;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::support::*;
use crate::third_party::{caddy, haproxy};

/// Requests that all three proxies must treat alike. `|` ends a line, and `@` stands for the version and the host.
const ORDINARY: &[&str] = &[
    "GET /@|",
    "HEAD /@|",
    "DELETE /a?b=c&d=%20@|",
    "GET /a%2Fb%20c@|",
    "GET /a//b/@|",
    "PROPFIND /@X-A: 1||",
    "OPTIONS /a@|",
    "GET /@X-A: 1|X-A: 2|X-B:|Cookie: a=b; c=d|Range: bytes=0-1||",
    "GET /@X-A:   é\t||",
    "GET / HTTP/1.0|Host: a.example.test||",
    "POST /@|",
    "POST /@Content-Length: 3||abc",
    "GET /@Content-Length: 3||abc",
    "PUT /@Transfer-Encoding: chunked||1|a|2;x=y|bc|0||",
    "GET /@Transfer-Encoding: Chunked||3|abc|0||",
    "POST /@Expect: 100-continue|Content-Length: 3||abc",
];

/// Requests that the gateway must refuse, or treat like one of the other proxies.
const UNUSUAL: &[&str] = &[
    "GET http://a.example.test/a@|",
    "GET http://b.example.test/a@|",
    "GET a@|",
    "GET /a b@|",
    "GET /%zz@|",
    "GET /\0@|",
    "OPTIONS *@|",
    "CONNECT a.example.test:80@|",
    "get /@|",
    "|GET /@|",
    "GET /||",
    "GET / HTTP/1.1||",
    "GET / HTTP/1.2|Host: a.example.test||",
    "GET / HTTP/1.1\nHost: a.example.test\n\n",
    "GET /@Host: b.example.test||",
    "GET / HTTP/1.1|Host: a.example.test:x||",
    "GET /@X-A : 1||",
    "GET /@X-A: 1| 2||",
    "GET /@: 1||",
    "GET /@X-A: 1\r2||",
    "GET /@X-A: \0||",
    "GET /@Connection: X-A|X-A: 1||",
    "GET /@Connection: Upgrade|Upgrade: websocket||",
    "POST /@Content-Length: 3|Content-Length: 3||abc",
    "POST /@Content-Length: 3|Content-Length: 2||abc",
    "POST /@Content-Length: 3, 3||abc",
    "POST /@Content-Length: +3||abc",
    "POST /@Content-Length: 003||abc",
    "POST /@Content-Length: -1||",
    "POST /@Content-Length:||",
    "POST /@Content-Length: 18446744073709551619||abc",
    "POST /@Content-Length: 3|Transfer-Encoding: chunked||1|a|0||",
    "POST /@Transfer-Encoding: gzip, chunked||0||",
    "POST /@Transfer-Encoding: chunked, chunked||0||",
    "POST /@Transfer-Encoding: identity||",
    "POST /@Transfer-Encoding: \x0bchunked||0||",
    "POST / HTTP/1.0|Host: a.example.test|Transfer-Encoding: chunked||0||",
    "POST /@Transfer-Encoding: chunked||0x1|a|0||",
    "POST /@Transfer-Encoding: chunked||1|abc|0||",
    "POST /@Transfer-Encoding: chunked||1\na|0||",
    "POST /@Transfer-Encoding: chunked||1;x\ny|a|0||",
    "POST /@Transfer-Encoding: chunked||10000000000000001|a|0||",
    "POST /@Transfer-Encoding: chunked|Trailer: X-A||1|a|0|X-A: 1||",
];

/// The client's final statuses, its numbers of intact bodies and entity tags, and the requests that the task received.
type Outcome = (Vec<u16>, [usize; 2], Vec<String>);

/// Sends `case`, followed by a request that closes the connection.
async fn outcome(proxy: SocketAddr, task: &Task, case: &str) -> Outcome {
    let text = case
        .replace('@', " HTTP/1.1|Host: a.example.test|")
        .replace('|', "\r\n")
        + &request("GET /last", "");
    let mut stream = TcpStream::connect(proxy).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    let (response, seen) = (rest(stream).await, task.take());
    let bodies = seen.iter().filter(|request| response.contains(*request)).count();
    let is_compared = |line: &&str| {
        line.split_once(": ")
            .is_none_or(|(name, _)| ["host", "x-a", "x-b", "cookie", "range"].contains(&name))
    };
    (
        statuses(&response)
            .into_iter()
            .filter(|status| *status != 100)
            .collect(),
        [bodies, response.to_lowercase().matches("etag: \"1\"").count()],
        seen.iter()
            .map(|request| request.lines().filter(is_compared).collect::<Vec<_>>().join("|"))
            .collect(),
    )
}

#[tokio::test]
#[ignore = "needs Caddy and HAProxy"]
async fn gateway_agrees_with_caddy_and_haproxy() {
    let (world, task) = World::with_task(Options::default()).await;
    let caddy = caddy(task.address).await;
    let haproxy = haproxy("http", &task.address.to_string()).await;
    let mut differences = Vec::new();
    for case in ORDINARY.iter().chain(UNUSUAL) {
        let own = outcome(world.http, &task, case).await;
        let others = [
            outcome(caddy.address, &task, case).await,
            outcome(haproxy.address, &task, case).await,
        ];
        let is_refused = own.0[0] >= 400 && own.2.iter().all(|request| request.starts_with("GET /last"));
        let agrees = if ORDINARY.contains(case) {
            own.0[0] == 200 && others.iter().all(|it| *it == own)
        } else {
            is_refused || others.contains(&own)
        };
        println!("{:?} {:?} {:?} {case:?}", own.0, others[0].0, others[1].0);
        if !agrees {
            differences.push(format!("{case:?}\n  gateway {own:?}\n  others {others:?}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

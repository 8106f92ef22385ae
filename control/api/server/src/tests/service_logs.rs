//! Logs of tasks on other nodes, which may break off.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::Request;
use futures_util::{StreamExt, stream};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use mesh_agent::samples;
use mesh_api::engine::frames::{Decoder, FrameKind, encode};
use mesh_core::id::NodeId;
use mesh_core::object::{Task, TaskState};
use mesh_manager::node_clients::NodeClients;

use super::double::{Client, Parts, Standing};

/// What comes of an answer: lines, and how it ends.
#[derive(Clone, Copy)]
enum End {
    Whole,
    Broken,
    Stuck,
}

fn log(line: &str, end: End) -> Body {
    let line = format!("2026-01-01T00:00:00.000000000Z {line}\n");
    let line = stream::iter([Ok(Bytes::from(encode(FrameKind::Stdout, line.as_bytes())))]);
    let cut = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Err(io::Error::other("cut"))
    };
    match end {
        End::Whole => Body::from_stream(line),
        End::Broken => Body::from_stream(line.chain(stream::once(cut))),
        End::Stuck => Body::from_stream(line.chain(stream::pending::<io::Result<Bytes>>())),
    }
}

/// A manager, and a node that answers one request after the other so; the last answer stays.
async fn manager(answers: &'static [(&'static str, End)]) -> (Client, Task) {
    let (nodes, asked) = (NodeClients::default(), Arc::<AtomicUsize>::default());
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let node = NodeId::from_bits(samples::HERE);
    tokio::spawn(nodes.clone().serve(node, ours));
    let answer = async move |request: Request<Body>| {
        if request.uri().path() == "/" {
            return Body::empty();
        }
        let (line, end) = answers[asked.fetch_add(1, Ordering::SeqCst).min(answers.len() - 1)];
        log(line, end)
    };
    let router = TowerToHyperService::new(Router::new().fallback(answer));
    let serving = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(theirs), router);
    tokio::spawn(serving);
    while nodes.send(node, Request::get("/").body(Body::empty()).unwrap()).await.is_err() {
        tokio::task::yield_now().await;
    }
    let client = Client::with_parts(Standing::Manager, Parts { nodes: Some(nodes), ..Parts::default() });
    client
        .post(
            "/services/create",
            r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"mesh/whoami:1"}}}"#,
        )
        .await;
    let mut task = samples::task(1, 1);
    task.status.state = TaskState::Complete;
    let task = client.add_task(task);
    (client, task)
}

/// The lines of an answer, and the failure at its end.
async fn read(client: &Client, path: &str) -> (Vec<String>, Option<String>) {
    let answer = client.send("GET", path, "").await;
    let text = axum::body::to_bytes(answer.into_body(), usize::MAX).await.unwrap();
    let (mut decoder, mut lines) = (Decoder::default(), Vec::new());
    decoder.push(&text);
    while let Some((kind, text)) = decoder.next_frame().unwrap() {
        let text = String::from_utf8(text).unwrap();
        if kind == FrameKind::Error {
            return (lines, Some(text));
        }
        lines.push(text.trim().to_owned());
    }
    (lines, None)
}

#[tokio::test(start_paused = true)]
async fn a_log_that_is_not_whole_says_so() {
    for (answers, reason) in [
        (&[("a", End::Broken)][..], "node n1: "),
        (&[("a", End::Stuck)], "it stopped in the middle of a log"),
    ] {
        let (client, _) = manager(answers).await;
        let (lines, failure) = read(&client, "/services/web/logs?stdout=1").await;
        let failure = failure.expect("a warning");
        assert_eq!(lines, ["a"]);
        assert!(
            failure.starts_with("warning: incomplete log stream") && failure.contains(reason),
            "{failure}"
        );
    }
    let (client, _) = manager(&[("a", End::Whole)]).await;
    assert_eq!(read(&client, "/services/web/logs?stdout=1").await, (vec!["a".to_owned()], None));
}

#[tokio::test(start_paused = true)]
async fn the_rest_of_a_followed_log_is_asked_for_again_when_it_broke_off() {
    let (client, task) = manager(&[("a", End::Broken), ("b", End::Broken), ("c", End::Whole)]).await;
    let path = format!("/tasks/{}/logs?stdout=1&follow=1", task.id);
    let (lines, failure) = read(&client, &path).await;
    assert_eq!((lines.join(" "), failure), ("a b c".to_owned(), None));
    let (client, task) = manager(&[("a", End::Whole), ("b", End::Broken)]).await;
    let path = format!("/tasks/{}/logs?stdout=1&follow=1", task.id);
    let (lines, failure) = read(&client, &path).await;
    assert_eq!((lines.join(" "), failure.is_some()), ("a b b".to_owned(), true), "in vain");
}

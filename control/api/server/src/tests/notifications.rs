//! Tests the setup of notifications against receivers on loopback.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use mesh_raft::StoreAccess;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::fake_daemon::Client;

const NOTIFICATIONS: &str = "/mesh/v1/notifications";
const WEBHOOK: &str = "/mesh/v1/notifications/webhook";

/// The bodies that a receiver has got.
type Bodies = Arc<Mutex<Vec<Value>>>;

/// Starts a receiver, and returns its URL. `respond` gets the number of earlier requests, and the request's body.
async fn receiver(respond: fn(usize, &Value, &Uri) -> Response) -> (String, Bodies) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/hippocrepiform", listener.local_addr().unwrap());
    let bodies = Bodies::default();
    let seen = bodies.clone();
    let handler = move |uri: Uri, body: String| async move {
        let body = serde_json::from_str(&body).unwrap_or_default();
        let mut seen = seen.lock().unwrap();
        let response = respond(seen.len(), &body, &uri);
        seen.push(body);
        response
    };
    tokio::spawn(axum::serve(listener, Router::new().fallback(handler)).into_future());
    (url, bodies)
}

fn request(url: &str, webhook_type: &str) -> String {
    json!({"URL": url, "Type": webhook_type}).to_string()
}

#[tokio::test]
async fn strict_receiver_keeps_the_body_that_it_has_accepted() {
    let client = Client::manager();
    let (url, bodies) = receiver(|_, body, _| match body.as_object().unwrap().len() {
        1 => StatusCode::OK.into_response(),
        _ => (StatusCode::BAD_REQUEST, "unknown field").into_response(),
    })
    .await;
    client.post(WEBHOOK, &request(&url, "")).await;
    assert_eq!(client.get(NOTIFICATIONS).await[0]["Type"], "text");
    client.post(&format!("{WEBHOOK}/test"), "").await;
    assert_eq!(bodies.lock().unwrap().len(), 3);

    let (_, message) = client.refusal("POST", WEBHOOK, &request(&url, "teams")).await;
    assert!(message.contains("400 Bad Request: unknown field"), "{message}");
    assert_eq!(
        bodies.lock().unwrap().len(),
        4,
        "a given type is the only one to try"
    );
}

#[tokio::test]
async fn generic_receiver_needs_no_newer_cluster_version() {
    let client = Client::manager();
    let (url, bodies) = receiver(|_, _, _| StatusCode::NO_CONTENT.into_response()).await;
    client.post(WEBHOOK, &json!({"URL": url}).to_string()).await;
    let body = bodies.lock().unwrap().remove(0);
    assert!(
        body["text"].is_string() && body["text"] == body["content"],
        "{body}"
    );
    let stored = mesh_encoding::encode(&client.replicated.store().cluster().unwrap().monitoring);
    assert_eq!(
        mesh_encoding::required_version(&stored),
        Ok(mesh_encoding::FIRST_VERSION)
    );
}

#[tokio::test]
async fn refusal_has_the_receivers_reason_without_the_url() {
    let client = Client::manager();
    let (url, bodies) =
        receiver(|_, _, uri| (StatusCode::NOT_FOUND, format!("Cannot POST {uri}")).into_response()).await;
    let (_, message) = client.refusal("POST", WEBHOOK, &request(&url, "")).await;
    assert!(message.ends_with("404 Not Found: Cannot POST /***"), "{message}");
    assert_eq!(bodies.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn unknown_check_is_not_stored() {
    let client = Client::manager();
    let (url, _) = receiver(|_, _, _| "OK (not found)".into_response()).await;
    let (_, message) = client
        .refusal("POST", &format!("{NOTIFICATIONS}/heartbeat"), &request(&url, ""))
        .await;
    assert!(message.contains("has no check with this URL"), "{message}");
    assert_eq!(client.get(NOTIFICATIONS).await, json!([]));
}

#[tokio::test]
async fn setup_waits_for_a_short_pause_and_reports_a_long_one() {
    let client = Client::manager();
    let (url, _) = receiver(|earlier, _, _| match earlier {
        0 => (StatusCode::TOO_MANY_REQUESTS, r#"{"retry_after": 0.01}"#).into_response(),
        1 => StatusCode::OK.into_response(),
        _ => (
            StatusCode::TOO_MANY_REQUESTS,
            [("retry-after", "Fri, 31 Dec 9999 23:59:59 GMT")],
        )
            .into_response(),
    })
    .await;
    client.post(WEBHOOK, &request(&url, "")).await;
    let (_, message) = client.refusal("POST", WEBHOOK, &request(&url, "")).await;
    assert!(message.ends_with("(retry after 3600 s)"), "{message}");
}

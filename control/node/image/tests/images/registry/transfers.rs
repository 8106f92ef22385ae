//! Tests of the requests that the client sends: lookups, redirects, rate limits and resumed downloads.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::response::Redirect;

use super::*;

#[tokio::test]
async fn tag_is_resolved_with_head() {
    let server = Server::start(|_| public_image()).await;
    assert_eq!(
        server.open("app:1", None).resolve().await.unwrap(),
        Digest::of(manifest().as_bytes())
    );
    assert_eq!(server.requests(), ["HEAD /v2/app/manifests/1"]);
}

#[tokio::test]
async fn tag_is_resolved_with_get_if_head_has_no_digest_or_reason() {
    let server = Server::start(image).await;
    let resolve = async |image| server.open(image, Some(login("secret"))).resolve().await;
    assert_eq!(resolve("app:1").await.unwrap(), Digest::of(manifest().as_bytes()));
    assert!(
        resolve("app:2")
            .await
            .unwrap_err()
            .to_string()
            .ends_with("manifest unknown")
    );
}

/// The other origin redirects within itself, and then demands a login from its own token server.
#[tokio::test]
async fn credentials_do_not_follow_redirect_to_another_origin() {
    let other = Server::start(|host| {
        let challenge = [(
            "www-authenticate",
            format!("Bearer realm=\"http://{host}/token\""),
        )];
        let store = async move |headers: HeaderMap| match headers.get("authorization") {
            Some(_) => manifest().into_response(),
            None => (StatusCode::UNAUTHORIZED, challenge).into_response(),
        };
        Router::new()
            .route("/edge", get(async || Redirect::temporary("/store")))
            .route("/store", get(store))
            .route("/token", get(async || r#"{"token":"anonymous"}"#))
    })
    .await;
    let edge = other.url("/edge");
    let server = Server::start(|_| {
        Router::new().fallback(
            async move |headers: HeaderMap| match headers.get("authorization") {
                Some(_) => Redirect::temporary(&edge).into_response(),
                None => (StatusCode::UNAUTHORIZED, [("www-authenticate", "Basic")]).into_response(),
            },
        )
    })
    .await;
    server
        .open("app:1", Some(login("secret")))
        .manifests()
        .await
        .unwrap();
    assert_eq!(
        other.requests(),
        [
            "GET /edge",
            "GET /store",
            "GET /token",
            "GET /store Bearer anonymous"
        ]
    );
}

#[tokio::test]
async fn refresh_token_does_not_follow_redirect_from_token_realm() {
    let other = Server::start(|_| Router::new()).await;
    let elsewhere = other.url("/token");
    let server = Server::start(|host| {
        let challenge = [(
            "www-authenticate",
            format!("Bearer realm=\"http://{host}/token\""),
        )];
        Router::new()
            .route(
                "/token",
                axum::routing::any(async move || Redirect::temporary(&elsewhere)),
            )
            .fallback(async move || (StatusCode::UNAUTHORIZED, challenge))
    })
    .await;
    for secret in [
        login("secret"),
        Login {
            identity_token: "secret".into(),
            ..Login::default()
        },
    ] {
        server.refusal("app:1", Some(secret)).await;
    }
    assert_eq!(other.requests(), ["GET /token"; 2]);
}

#[tokio::test]
async fn retry_after_applies_to_all_clients_of_the_node() {
    let limited = async || (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "3600")]);
    let server = Server::start(|_| Router::new().fallback(limited)).await;
    for image in ["app:1", "app:1", "other:2"] {
        let error = server.refusal(image, None).await;
        assert!(
            matches!(error, RegistryError::Limited { wait, .. } if wait.as_secs() > 3000),
            "{error}"
        );
    }
    assert!(server.open("app:1", None).check_holds().is_err());
    assert_eq!(server.requests(), ["GET /v2/app/manifests/1"]);
    server.open("app:1", Some(login("secret"))).check_holds().unwrap();
}

#[tokio::test]
async fn short_retry_after_is_awaited() {
    let count = Arc::new(AtomicUsize::new(0));
    let serve = async move || match count.fetch_add(1, Ordering::Relaxed) {
        0 => (StatusCode::SERVICE_UNAVAILABLE, [("retry-after", "1")]).into_response(),
        _ => manifest().into_response(),
    };
    let server = Server::start(|_| Router::new().fallback(serve)).await;
    server.open("app:1", None).manifests().await.unwrap();
}

/// Returns a registry whose connections each break after the offset that `cut` returns for the attempt's number.
async fn breaking(supports_ranges: bool, cut: fn(usize) -> usize) -> Server {
    let attempts = Arc::new(AtomicUsize::new(0));
    let serve = async move |headers: HeaderMap| {
        let range = headers
            .get("range")
            .filter(|_| supports_ranges)
            .map(|it| it.to_str().unwrap());
        let start: usize = range.map_or(0, |it| {
            it.trim_matches(|it: char| !it.is_numeric()).parse().unwrap()
        });
        let end = cut(attempts.fetch_add(1, Ordering::Relaxed)).clamp(start, LAYER.len());
        // The body has no length, so the client sees a response that ends early.
        let body = Body::from_stream(stream::iter([Ok::<_, std::io::Error>(&LAYER[start..end])]));
        let status = if range.is_some() {
            StatusCode::PARTIAL_CONTENT
        } else {
            StatusCode::OK
        };
        (status, [("content-range", format!("bytes {start}-6/7"))], body)
    };
    Server::start(|_| Router::new().fallback(serve)).await
}

fn layer() -> Descriptor {
    serde_json::from_value(json!({"digest": Digest::of(LAYER), "size": LAYER.len()})).unwrap()
}

#[tokio::test]
async fn broken_layer_is_resumed() {
    for supports_ranges in [true, false] {
        let server = breaking(supports_ranges, |attempt| 3 * (attempt + 1)).await;
        assert_eq!(
            download(&server.open("app:1", None), &layer()).await.unwrap(),
            LAYER
        );
        assert_eq!(server.requests().len(), 3);
    }
}

#[tokio::test]
async fn download_without_progress_ends_after_five_attempts() {
    let server = breaking(true, |_| 0).await;
    let error = download(&server.open("app:1", None), &layer()).await.unwrap_err();
    assert!(error.to_string().contains("was interrupted"), "{error}");
    assert_eq!(server.requests().len(), 5);
}

//! Tests the dashboard's access control and HTML escaping. `tests/lab/observability/dashboard.rs` tests the pages in a browser.

use futures_util::FutureExt;
use http_body_util::BodyExt;

use super::*;

const HOSTILE: &str = "<img src=x onerror=alert(1)>";

/// Returns a site whose daemon fails every request with a message that contains HTML.
async fn site() -> Arc<Site> {
    let daemon = Daemon::new(|_| async { Err(HOSTILE.to_owned()) }.boxed());
    Dashboard::bind(daemon, HOSTILE.to_owned(), 0).await.unwrap().site
}

async fn send(site: &Site, method: Method, host: &str, path: &str) -> Response<Full<Bytes>> {
    let response = site
        .respond(
            &Request::builder()
                .method(method)
                .uri(path)
                .header(HOST, host)
                .body(())
                .unwrap(),
        )
        .await;
    assert!(
        response.headers()["content-security-policy"]
            .to_str()
            .unwrap()
            .starts_with("default-src 'none'")
    );
    response
}

#[tokio::test]
async fn requests_need_the_token_and_a_loopback_host() {
    let site = site().await;
    let (token, once) = (&site.token, &site.single_use_token);
    for (method, host, path, status) in [
        (Method::GET, "127.0.0.1:8000", format!("/{token}/"), 200),
        (Method::GET, "localhost:9", format!("/{token}/app.js"), 200),
        (Method::GET, "[::1]", format!("/{token}"), 303),
        (
            Method::GET,
            "localhost",
            format!("/{token}/region/../../etc/passwd"),
            404,
        ),
        (Method::POST, "localhost", format!("/{token}/"), 405),
        (Method::GET, "localhost.example.com", format!("/{token}/"), 403),
        (Method::GET, "localhost:80.example.com", format!("/{token}/"), 403),
        (Method::GET, "", format!("/{token}/"), 403),
        (Method::GET, "localhost", "/".to_owned(), 403),
        (Method::GET, "localhost", "//app.js".to_owned(), 403),
        (
            Method::GET,
            "localhost",
            format!("/{}/region/nodes", &token[..31]),
            403,
        ),
        (Method::GET, "localhost", format!("/{once}/"), 303),
        (Method::GET, "localhost", format!("/{once}/"), 403),
    ] {
        assert_eq!(
            send(&site, method, host, &path).await.status(),
            status,
            "{host} {path}"
        );
    }
}

#[tokio::test]
async fn parameters_and_errors_are_escaped() {
    let site = site().await;
    let hostile = mesh_api::percent_encode(&format!("service:\">{HOSTILE}"));
    for page in [
        "",
        "service",
        "edge",
        "region/overview",
        "region/logs",
        "region/all-flows",
        "region/volumes",
    ] {
        let path = format!(
            "/{}/{page}?name={hostile}&from={hostile}&to={hostile}&protocol={hostile}",
            site.token
        );
        let body = send(&site, Method::GET, "localhost", &path)
            .await
            .into_body()
            .collect()
            .await
            .unwrap()
            .to_bytes();
        let body = String::from_utf8_lossy(&body);
        assert!(
            body.contains("&lt;img src=x") && !body.contains("<img src=x"),
            "{body}"
        );
    }
}

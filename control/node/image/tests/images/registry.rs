//! Tests of the registry client against correct and faulty local registries.

mod settings;
mod transfers;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query, Request};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream;
use mesh_image::registry::{ImageName, Registry, RegistryError};
use mesh_image::{Descriptor, Digest, ImageError};
use mesh_login::Login;
use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::TcpListener;

/// A registry on loopback that uses plain HTTP, together with a directory for Docker's settings.
struct Server {
    host: String,
    settings: TempDir,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(routes: impl FnOnce(&str) -> Router) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Self::at(listener.local_addr().unwrap().to_string());
        let requests = Arc::clone(&server.requests);
        let record = move |request: Request, next: Next| {
            let authorization = request
                .headers()
                .get("authorization")
                .map_or("", |it| it.to_str().unwrap());
            let line = format!("{} {} {authorization}", request.method(), request.uri().path());
            requests.lock().push(line.trim_end().to_owned());
            next.run(request)
        };
        let routes = Router::new()
            .fallback_service(routes(&server.host))
            .layer(from_fn(record));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        server
    }

    fn at(host: String) -> Self {
        Self {
            host,
            settings: tempfile::tempdir().unwrap(),
            requests: Arc::default(),
        }
    }

    fn configure(&self, settings: &serde_json::Value) {
        std::fs::write(self.settings.path().join("daemon.json"), settings.to_string()).unwrap();
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.host)
    }

    /// Returns the method, the path and the `Authorization` header of each request so far.
    fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }

    fn open(&self, image: &str, login: Option<Login>) -> Registry {
        let name = ImageName::parse(&format!("{}/{image}", self.host)).unwrap();
        Registry::open(name, login, self.settings.path()).unwrap()
    }

    async fn refusal(&self, image: &str, login: Option<Login>) -> RegistryError {
        self.open(image, login).manifests().await.unwrap_err()
    }
}

async fn download(registry: &Registry, layer: &Descriptor) -> Result<Vec<u8>, RegistryError> {
    let mut download = registry.layer(layer);
    let mut whole = Vec::new();
    while let Some(part) = download.next().await? {
        whole.extend(part);
    }
    Ok(whole)
}

fn login(password: &str) -> Login {
    Login {
        username: "ann".into(),
        password: password.into(),
        ..Login::default()
    }
}

const LAYER: &[u8] = b"a layer";
const CONFIG: &[u8] = b"{}";

fn manifest() -> String {
    let described = |blob: &[u8]| json!({"digest": Digest::of(blob), "size": blob.len()});
    json!({"schemaVersion": 2, "config": described(CONFIG), "layers": [described(LAYER)]}).to_string()
}

/// Returns the HTTP routes of a fake registry that serves the same image under every name, without a login.
fn public_image() -> Router {
    let serve = async |Path(path): Path<String>| {
        let digest = [(
            "docker-content-digest",
            Digest::of(manifest().as_bytes()).to_string(),
        )];
        if path.contains("/manifests/") {
            (digest, manifest()).into_response()
        } else {
            LAYER.into_response()
        }
    };
    Router::new().route("/v2/{*path}", get(serve))
}

/// Returns the HTTP routes of a fake registry that serves one image. The registry requires a valid bearer token.
fn image(host: &str) -> Router {
    let realm =
        format!("Bearer realm=\"http://{host}/token\",service=\"here\",scope=\"repository:app:pull\"");
    let serve = async move |Path(path): Path<String>, headers: HeaderMap| -> Response {
        if headers
            .get("authorization")
            .is_none_or(|value| value != "Bearer good")
        {
            return (StatusCode::UNAUTHORIZED, [("www-authenticate", realm)]).into_response();
        }
        match path.as_str() {
            "app/manifests/1" => manifest().into_response(),
            path if path == format!("app/blobs/{}", Digest::of(CONFIG)) => CONFIG.into_response(),
            path if path == format!("app/blobs/{}", Digest::of(LAYER)) => LAYER.into_response(),
            _ => {
                let error = json!({"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]});
                (StatusCode::NOT_FOUND, error.to_string()).into_response()
            }
        }
    };
    let token = async |Query(query): Query<Vec<(String, String)>>, headers: HeaderMap| -> Response {
        let known = format!("Basic {}", STANDARD.encode("ann:secret"));
        let scope = ("scope".to_owned(), "repository:app:pull".to_owned());
        if headers.get("authorization").is_none_or(|value| *value != known) || !query.contains(&scope) {
            return (
                StatusCode::UNAUTHORIZED,
                r#"{"details":"incorrect username or password"}"#,
            )
                .into_response();
        }
        r#"{"token":"good"}"#.into_response()
    };
    Router::new()
        .route("/v2/{*path}", get(serve))
        .route("/token", get(token))
}

#[tokio::test]
async fn pull_requires_valid_credentials() {
    let server = Server::start(image).await;
    let registry = server.open("app:1", Some(login("secret")));
    let chain = registry.manifests().await.unwrap();
    assert_eq!(chain.digest(), Digest::of(manifest().as_bytes()));
    assert_eq!(registry.config(chain.config()).await.unwrap(), CONFIG);
    assert_eq!(download(&registry, &chain.layers()[0]).await.unwrap(), LAYER);

    // Request the image as `TAG@IMAGE_ID`. A registry cannot look up an image by ID. The client therefore fetches the
    // manifest by tag and then verifies the image ID.
    let by_id = |id: &[u8]| format!("app:1@{}", Digest::of(id));
    let found = server
        .open(&by_id(CONFIG), Some(login("secret")))
        .manifests()
        .await
        .unwrap();
    assert_eq!(found, chain);
    let other = server.refusal(&by_id(b"other"), Some(login("secret"))).await;
    assert!(
        matches!(other, RegistryError::Image(ImageError::Digest { .. })),
        "{other}"
    );

    for wrong in [None, Some(login("guess"))] {
        let denied = server.refusal("app:1", wrong).await;
        assert!(
            matches!(&denied, RegistryError::Denied { reason, .. } if reason.contains("password")),
            "{denied}"
        );
    }
    let missing = server.refusal("app:2", Some(login("secret"))).await;
    assert!(
        missing
            .to_string()
            .ends_with("app:2 not found: manifest unknown: manifest unknown"),
        "{missing}"
    );
}

#[tokio::test]
async fn invalid_and_oversized_manifests_are_rejected() {
    let endless = || {
        Body::from_stream(stream::repeat_with(|| {
            Ok::<_, std::io::Error>(Bytes::from(vec![b' '; 1 << 16]))
        }))
    };
    let server = Server::start(move |_| {
        let manifests = async move |Path(tag): Path<String>| match tag.as_str() {
            "endless" => endless().into_response(),
            "page" => "<html>".into_response(),
            "busy" => (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "60")]).into_response(),
            _ => manifest().into_response(),
        };
        Router::new().route("/v2/app/manifests/{tag}", get(manifests))
    })
    .await;
    for (image, expected_text) in [
        ("app:endless", "the document is larger than"),
        ("app:page", "invalid manifest"),
        (&format!("app@{}", Digest::of(b"other")), "digest mismatch"),
        ("app:busy", "status 429"),
    ] {
        let refused = server.refusal(image, None).await.to_string();
        assert!(refused.contains(expected_text), "{image}: {refused}");
    }
}

#[tokio::test]
async fn hung_or_stopped_registry_is_reported_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = Server::at(listener.local_addr().unwrap().to_string());
    let hangs = server.open("app", None);
    tokio::time::pause();
    let begun = tokio::time::Instant::now();
    assert!(matches!(
        hangs.manifests().await,
        Err(RegistryError::Unreachable { .. })
    ));
    assert!(begun.elapsed() <= Duration::from_mins(1));
    tokio::time::resume();
    drop(listener);
    let away = server.refusal("app", None).await.to_string();
    assert!(
        away.starts_with(&format!("registry {} is unreachable: ", server.host)),
        "{away}"
    );
}

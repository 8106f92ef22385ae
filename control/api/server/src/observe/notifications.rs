//! The receivers of notifications: their handlers and the requests to them. `monitor.rs` decides when to send one.
//!
//! A receiver's URL is a secret, so no response, error or log line contains more of it than the host.

use std::fmt;
use std::time::Duration;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use mesh_api::status::{Receiver, ReceiverRequest};
use mesh_core::object::Monitoring;
use mesh_core::secret::SecretString;
use reqwest::Url;
use serde_json::json;

use super::ObserveApi;
use super::diagnostics::monitoring;
use super::monitor::replacement;
use crate::cluster::change::commit;
use crate::error::ApiError;
use crate::http::extract::{Json, Path};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a URL in bytes.
const URL_MAX: usize = 2048;
const TEST_MESSAGE: &str =
    "This is a test. You will get a message here when a problem lasts, and when it ends.";

/// The purpose of a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReceiverKind {
    Webhook,
    Heartbeat,
}

impl fmt::Display for ReceiverKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Webhook => "webhook",
            Self::Heartbeat => "heartbeat",
        })
    }
}

impl ReceiverKind {
    const ALL: [Self; 2] = [Self::Webhook, Self::Heartbeat];

    fn parse(text: &str) -> Result<Self, ApiError> {
        let found = Self::ALL.into_iter().find(|it| it.to_string() == text);
        found.ok_or_else(|| ApiError::field("kind", "expected webhook or heartbeat"))
    }

    pub fn url(self, monitoring: &mut Monitoring) -> &mut Option<SecretString> {
        match self {
            Self::Webhook => &mut monitoring.webhook,
            Self::Heartbeat => &mut monitoring.heartbeat,
        }
    }

    /// Posts `text` to a webhook, or gets a heartbeat URL. `leader` is this node's hostname. Fails with a message for
    /// users unless the response has a 2xx status.
    pub async fn send(self, url: &SecretString, leader: &str, text: &str) -> Result<(), String> {
        let describe = |error: reqwest::Error| {
            if error.is_timeout() {
                return format!("{} did not respond within {} s", host(url), REQUEST_TIMEOUT.as_secs());
            }
            let error = error.without_url();
            let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |it| it.source());
            format!(
                "cannot reach {}: {}",
                host(url),
                causes.last().map(ToString::to_string).unwrap_or_default()
            )
        };
        mesh_identity::tls::install_crypto_provider();
        // A redirect would turn the POST into a GET, whose success proves nothing.
        let mut client = reqwest::Client::builder()
            .timeout(REQUEST_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("meshd/", env!("CARGO_PKG_VERSION")));
        if url.expose().starts_with("http:") {
            // Loading the system's roots fails on a host that has none.
            client = client.tls_certs_only([]);
        }
        let client = client.build().map_err(describe)?;
        let request = match self {
            Self::Heartbeat => client.get(url.expose()),
            Self::Webhook => client
                .post(url.expose())
                .header(CONTENT_TYPE, "application/json")
                .header("x-template", "yes")
                .header("x-message", "{{.content}}")
                .body(body(&format!("[mesh on {leader}] {text}"))),
        };
        let status = request.send().await.map_err(describe)?.status();
        if status.is_success() {
            Ok(())
        } else {
            Err(format!("{} responded with status {status}", host(url)))
        }
    }
}

/// Returns one JSON body for all receivers. Slack reads `text`, and Discord reads `content`. ntfy reads `content` too,
/// because of the request's headers (<https://docs.ntfy.sh/publish/#message-templating>). No text can mention anyone, or
/// disguise a link.
fn body(text: &str) -> String {
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let unlinked = text.replace("](", "] (");
    json!({"text": escaped, "content": unlinked, "allowed_mentions": {"parse": []}}).to_string()
}

fn host(url: &SecretString) -> String {
    Url::parse(url.expose()).ok().and_then(|it| Some(it.host_str()?.to_owned())).unwrap_or_default()
}

fn parse_url(text: &str) -> Result<SecretString, ApiError> {
    let url =
        Url::parse(text).ok().filter(|it| matches!(it.scheme(), "http" | "https") && text.len() <= URL_MAX);
    let reason = || format!("expected an http:// or https:// URL of at most {URL_MAX} bytes");
    url.map(SecretString::new).ok_or_else(|| ApiError::field("URL", reason()))
}

fn not_set(kind: ReceiverKind) -> ApiError {
    let message = format!("no {kind} is set; run `meshctl notify set {kind}`");
    ApiError::Refused { status: StatusCode::CONFLICT, message }
}

async fn send_test(
    api: &ObserveApi,
    kind: ReceiverKind,
    url: &SecretString,
    effect: &str,
) -> Result<(), ApiError> {
    let sent = kind.send(url, &api.cluster.info().hostname, TEST_MESSAGE).await;
    let message = |error| format!("the test of the {kind} has failed{effect}: {error}");
    sent.map_err(|error| ApiError::Refused { status: StatusCode::BAD_GATEWAY, message: message(error) })
}

/// Stores or removes the URL of a receiver. A new webhook is notified of the open incidents.
async fn replace(
    api: &ObserveApi,
    kind: ReceiverKind,
    url: Option<SecretString>,
) -> Result<StatusCode, ApiError> {
    commit(api.cluster.manager()?.as_ref(), |store, _| {
        let cluster = store.cluster().ok_or(ApiError::NoCluster)?;
        let mut next = cluster.monitoring.clone();
        let old = std::mem::replace(kind.url(&mut next), url.clone());
        if old.is_none() && url.is_none() {
            return Err(not_set(kind));
        }
        if kind == ReceiverKind::Webhook && old != url {
            next.incidents.iter_mut().for_each(|it| it.is_reported = false);
        }
        Ok(((), replacement(cluster, next)))
    })
    .await?;
    api.backend.monitor().set_error(kind, None);
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `GET /mesh/v1/notifications`.
///
/// Returns an array with one `Receiver` for each URL that is set.
pub(crate) async fn list(State(api): State<ObserveApi>) -> Result<JsonResponse<Vec<Receiver>>, ApiError> {
    let mut stored = monitoring(&api.cluster.manager()?.read().await?);
    let describe = |kind: ReceiverKind| {
        let host = host(kind.url(&mut stored).as_ref()?);
        Some(Receiver {
            kind: kind.to_string(),
            host,
            error: api.backend.monitor().error(kind).unwrap_or_default(),
        })
    };
    Ok(JsonResponse(ReceiverKind::ALL.into_iter().filter_map(describe).collect()))
}

/// Handles `POST /mesh/v1/notifications/{kind}`.
///
/// Sends a test to the URL in the body, which is a `ReceiverRequest`, and stores the URL if the test succeeds. The kind is
/// `webhook` or `heartbeat`.
pub(crate) async fn set(
    State(api): State<ObserveApi>,
    Path(kind): Path,
    Json(request): Json<ReceiverRequest>,
) -> Result<StatusCode, ApiError> {
    let (kind, url) = (ReceiverKind::parse(&kind)?, parse_url(&request.url)?);
    api.cluster.manager()?;
    send_test(&api, kind, &url, ", so the URL was not stored").await?;
    replace(&api, kind, Some(url)).await
}

/// Handles `POST /mesh/v1/notifications/{kind}/test`.
///
/// Sends a test to the stored URL.
pub(crate) async fn test(State(api): State<ObserveApi>, Path(kind): Path) -> Result<StatusCode, ApiError> {
    let (kind, mut stored) = (ReceiverKind::parse(&kind)?, monitoring(&api.cluster.manager()?.read().await?));
    send_test(&api, kind, kind.url(&mut stored).as_ref().ok_or_else(|| not_set(kind))?, "").await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `DELETE /mesh/v1/notifications/{kind}`.
///
/// Removes the stored URL.
pub(crate) async fn remove(State(api): State<ObserveApi>, Path(kind): Path) -> Result<StatusCode, ApiError> {
    replace(&api, ReceiverKind::parse(&kind)?, None).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_cannot_mention_anyone() {
        let sent: serde_json::Value = serde_json::from_str(&body("a -> b <!channel> @everyone")).unwrap();
        assert_eq!(sent["text"], "a -&gt; b &lt;!channel&gt; @everyone");
        assert_eq!(sent["allowed_mentions"], json!({"parse": []}));
    }

    #[test]
    fn invalid_url_is_rejected_without_being_quoted() {
        for url in ["ftp://a/hunter2", "hunter2", "", &format!("https://a/hunter2{}", "x".repeat(URL_MAX))] {
            assert!(!parse_url(url).unwrap_err().to_string().contains("hunter2"));
        }
        assert_eq!(host(&parse_url("HTTPS://me:hunter2@Example.com:8/hunter2").unwrap()), "example.com");
    }
}

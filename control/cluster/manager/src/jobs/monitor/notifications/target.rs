//! Sends requests to a webhook or a heartbeat URL.

use std::time::{Duration, SystemTime};

use mesh_model::object::{Monitoring, WebhookType};
use mesh_model::secret::SecretString;
use reqwest::header::RETRY_AFTER;
use reqwest::{Client, Url};
use tokio::time::sleep;

use super::ReceiverKind;
use super::message::{Post, implied_type, post};
use super::response::{Failure, Response};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a test waits because of `Retry-After`, before its one repetition.
const TEST_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Number of bytes of a response's body after which the rest is not read.
const BODY_MAX: usize = 16 << 10;
const TEST_MESSAGE: &str =
    "This is a test. You will get a message here when a problem lasts, and when it ends.";

/// A receiver of requests. It does not implement `Debug`, because its URL is a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Target {
    pub url: Url,
    /// The type of the webhook, or `None` for a heartbeat URL.
    pub webhook_type: Option<WebhookType>,
}

impl Target {
    /// Returns the stored receiver of the given `kind`.
    pub fn stored(kind: ReceiverKind, monitoring: &Monitoring) -> Option<Self> {
        let parse = |url: Option<&SecretString>| Url::parse(url?.expose()).ok();
        match kind {
            ReceiverKind::Heartbeat => Some(Self {
                url: parse(monitoring.heartbeat.as_ref())?,
                webhook_type: None,
            }),
            ReceiverKind::Webhook => {
                let url = parse(monitoring.webhook.as_ref())?;
                let webhook_type = monitoring.webhook_type.or(Some(implied_type(&url)));
                Some(Self { url, webhook_type })
            }
        }
    }

    /// Replaces the receiver of the given `kind` in `monitoring`. An implied type is not stored, so that such a webhook
    /// can be set during an upgrade.
    pub fn store(target: Option<&Self>, kind: ReceiverKind, monitoring: &mut Monitoring) {
        let url = target.map(|it| SecretString::new(it.url.as_str()));
        match kind {
            ReceiverKind::Heartbeat => monitoring.heartbeat = url,
            ReceiverKind::Webhook => {
                monitoring.webhook = url;
                monitoring.webhook_type =
                    target.and_then(|it| it.webhook_type.filter(|given| *given != implied_type(&it.url)));
            }
        }
    }

    pub fn host(&self) -> &str {
        self.url.host_str().unwrap_or_default()
    }

    /// Posts `text` to a webhook, or gets a heartbeat URL. `leader` is this node's hostname.
    pub async fn send(&self, leader: &str, text: &str) -> Result<(), Failure> {
        let response = self.exchange(&format!("[mesh on {leader}] {text}")).await;
        response
            .map_err(|error| self.unreachable(error))?
            .judge(&self.url)
    }

    /// Sends a test, and repeats it once if the receiver requests a short pause.
    pub async fn test(&self, leader: &str) -> Result<(), Failure> {
        match self.send(leader, TEST_MESSAGE).await {
            Err(Failure {
                pause: Some(pause), ..
            }) if pause <= TEST_PAUSE_MAX => {
                sleep(pause).await;
                self.send(leader, TEST_MESSAGE).await
            }
            outcome => outcome,
        }
    }

    async fn exchange(&self, text: &str) -> reqwest::Result<Response> {
        let client = self.client()?;
        let request = match self.webhook_type.map(|kind| post(kind, &self.url, text)) {
            None => client.get(self.url.clone()),
            Some(Post { url, headers, body }) => {
                let request = client.post(url).body(body);
                headers
                    .iter()
                    .fold(request, |request, (name, value)| request.header(*name, *value))
            }
        };
        let mut response = request.send().await?;
        let header = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|it| it.to_str().ok());
        let retry_after = header.and_then(|it| mesh_retry::retry_after(it, SystemTime::now()));
        // The status counts even if the body breaks off, or the receiver would get the message again and again.
        let mut body = Vec::new();
        while body.len() < BODY_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
        body.truncate(BODY_MAX);
        Ok(Response {
            status: response.status(),
            retry_after,
            body: String::from_utf8_lossy(&body).into(),
        })
    }

    fn client(&self) -> reqwest::Result<Client> {
        mesh_tls::install_provider();
        // A redirect would turn the POST into a GET, whose success proves nothing.
        let mut client = Client::builder()
            .timeout(REQUEST_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("meshd/", env!("CARGO_PKG_VERSION")));
        if self.url.scheme() == "http" {
            // Loading the system's roots fails on a host that has none.
            client = client.tls_certs_only([]);
        }
        client.build()
    }

    fn unreachable(&self, error: reqwest::Error) -> Failure {
        let error = error.without_url();
        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |it| it.source());
        let summary = if error.is_timeout() {
            format!(
                "{} did not respond within {} s",
                self.host(),
                REQUEST_TIMEOUT.as_secs()
            )
        } else {
            format!(
                "cannot reach {}: {}",
                self.host(),
                causes.last().unwrap_or(&error)
            )
        };
        Failure {
            summary,
            ..Failure::default()
        }
    }
}

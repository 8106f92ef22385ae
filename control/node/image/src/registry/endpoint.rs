//! Requests to one registry or mirror, including redirects, authentication and rate limits.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use mesh_login::Login;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue, RETRY_AFTER};
use reqwest::{Method, Response, StatusCode, Url};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::auth::{self, Outcome};
use super::error::RegistryError;
use super::holds::{Holds, Quota};
use super::image_name::ImageName;
use super::transport::{REDIRECTS_MAX, Transport};

/// Maximum total time that a request waits for the end of holds. After a longer hold, the caller tries again.
const SHORT_HOLDS_MAX: Duration = Duration::from_secs(4);
/// Maximum number of bytes read from an error response.
const REASON_MAX: usize = 4 << 10;
/// Maximum number of origins for which a token is kept.
const ORIGINS_MAX: usize = 16;

/// The body of a registry's error response.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Errors {
    errors: Vec<ErrorEntry>,
    /// Error message in the format that token servers use.
    details: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ErrorEntry {
    code: String,
    message: String,
}

/// A registry or mirror, as the source of one image.
#[derive(Debug)]
pub struct Endpoint {
    pub transport: Transport,
    image: ImageName,
    /// The credentials, which only the origin of the transport's base URL and its token realm may get.
    login: Option<Login>,
    /// The value of the `Authorization` header for each origin that has sent a challenge.
    authorizations: Mutex<BTreeMap<String, HeaderValue>>,
}

/// Returns the quota of the requests with `method` that `login` sends to `registry`.
pub fn quota(registry: &str, login: Option<&Login>, method: &Method) -> Quota {
    Quota {
        registry: registry.to_owned(),
        account: login.map(|login| login.username.clone()),
        is_head: method == Method::HEAD,
    }
}

impl Endpoint {
    pub fn new(transport: Transport, image: ImageName, login: Option<Login>) -> Self {
        Self {
            transport,
            image,
            login,
            authorizations: Mutex::default(),
        }
    }

    /// Requests `/v2/PATH`, and returns a successful response. Fails without sending anything while the registry's
    /// `Retry-After` is in force, unless that ends within seconds.
    pub async fn request(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Response, RegistryError> {
        let quota = quota(&self.transport.name, self.login.as_ref(), method);
        let url = format!("{}/v2/{path}", self.transport.base.as_str().trim_end_matches('/'));
        let url = Url::parse(&url).map_err(|error| self.transport.broken(error.to_string()))?;
        let mut waited = Duration::ZERO;
        loop {
            let allowed = Holds::of_node().check(&quota, Instant::now());
            match allowed {
                Err(RegistryError::Limited { wait, .. }) if waited + wait <= SHORT_HOLDS_MAX => {
                    sleep(wait).await;
                    waited += wait;
                }
                allowed => allowed?,
            }
            let response = self.follow(method, url.clone(), headers).await?;
            let status = response.status();
            if status.is_success() {
                Holds::of_node().release(&quota, Instant::now());
                return Ok(response);
            }
            let requested = retry_after(&response);
            let reason = read_reason(response).await;
            if status != StatusCode::TOO_MANY_REQUESTS && !(status.is_server_error() && requested.is_some()) {
                return Err(self.refusal(status, reason));
            }
            Holds::of_node().add(quota.clone(), status.as_u16(), reason, requested, Instant::now());
        }
    }

    /// Sends a request and follows its redirects.
    async fn follow(
        &self,
        method: &Method,
        mut url: Url,
        headers: &HeaderMap,
    ) -> Result<Response, RegistryError> {
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send_authorized(method, &url, headers).await?;
            match self.transport.redirect(&response)? {
                Some(next) => url = next,
                None => return Ok(response),
            }
        }
        Err(self
            .transport
            .broken(format!("more than {REDIRECTS_MAX} redirects")))
    }

    /// Sends a request with the token of its origin. After a 401 response, authenticates and retries once.
    async fn send_authorized(
        &self,
        method: &Method,
        url: &Url,
        headers: &HeaderMap,
    ) -> Result<Response, RegistryError> {
        let origin = url.origin().ascii_serialization();
        let send = |authorization: Option<HeaderValue>| {
            let mut headers = headers.clone();
            headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
            self.transport.send(
                self.transport
                    .request(method.clone(), url.clone())
                    .headers(headers),
            )
        };
        let known = self.authorizations.lock().get(&origin).cloned();
        let response = send(known).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        let is_registry = url.origin() == self.transport.base.origin();
        let login = if is_registry { self.login.as_ref() } else { None };
        match auth::authorize(&self.transport, response, login).await? {
            Outcome::Granted(value) => {
                self.remember(origin, value.clone());
                send(Some(value)).await
            }
            Outcome::Refused(response) => Ok(response),
        }
    }

    fn remember(&self, origin: String, value: HeaderValue) {
        let mut authorizations = self.authorizations.lock();
        if authorizations.len() == ORIGINS_MAX {
            authorizations.clear();
        }
        authorizations.insert(origin, value);
    }

    /// Returns the error for an unsuccessful response.
    fn refusal(&self, status: StatusCode, reason: String) -> RegistryError {
        let ImageName {
            registry,
            repository,
            tag,
            digest,
        } = &self.image;
        let tag = tag
            .as_ref()
            .filter(|_| digest.is_none())
            .map(|tag| format!(":{tag}"));
        let digest = digest.map(|digest| format!("@{digest}"));
        let image = format!("{registry}/{repository}{}", tag.or(digest).unwrap_or_default());
        let registry = self.transport.name.clone();
        match status {
            StatusCode::NOT_FOUND => RegistryError::NotFound { image, reason },
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => RegistryError::Denied {
                image,
                registry,
                reason,
            },
            _ => RegistryError::Refused {
                registry,
                status: status.as_u16(),
                reason,
            },
        }
    }
}

fn retry_after(response: &Response) -> Option<Duration> {
    mesh_retry::retry_after(
        response.headers().get(RETRY_AFTER)?.to_str().ok()?,
        SystemTime::now(),
    )
}

/// Returns the message in an error response, or its status if it has none.
async fn read_reason(mut response: Response) -> String {
    let mut text = Vec::new();
    while text.len() < REASON_MAX
        && let Ok(Some(part)) = response.chunk().await
    {
        text.extend_from_slice(&part[..part.len().min(REASON_MAX - text.len())]);
    }
    let errors: Errors = serde_json::from_slice(&text).unwrap_or_default();
    let explanation = errors.errors.into_iter().next().map(|error| {
        let code = error.code.to_lowercase().replace('_', " ");
        if error.message.is_empty() {
            code
        } else {
            format!("{code}: {}", error.message)
        }
    });
    let explanation = explanation.or(Some(errors.details).filter(|details| !details.is_empty()));
    let reason = explanation.unwrap_or_else(|| response.status().to_string());
    reason
        .chars()
        .map(|it| if it.is_control() { ' ' } else { it })
        .take(256)
        .collect()
}

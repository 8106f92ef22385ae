//! The HTTP client for one registry or mirror. It sends single requests, and follows no redirect by itself.

use std::net::SocketAddr;
use std::time::Duration;

use reqwest::header::LOCATION;
use reqwest::redirect::Policy;
use reqwest::{Client, Method, RequestBuilder, Response, Url};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::error::{RegistryError, cause};
use super::settings::{DOCKER_DIR, Settings};
use super::tls;

/// Maximum number of redirects for one request. Go's HTTP client has the same limit.
pub const REDIRECTS_MAX: usize = 10;

/// Timeout for connecting to a registry.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time without data while reading a response.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for finding out whether a registry's name leads to an insecure network. Behind a proxy, DNS may not respond.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a manifest, configuration or token response, in bytes.
const DOCUMENT_MAX: usize = 8 << 20;

/// The address of a registry or mirror, before Docker's settings have been applied.
#[derive(Debug, Clone)]
pub struct Location {
    /// The name in messages, such as `docker.io`.
    pub name: String,
    /// Host and optional port.
    pub host: String,
    /// The URL that precedes `/v2/`, if the settings specify it. Otherwise the scheme depends on the host.
    pub base: Option<Url>,
}

/// A client with the TLS and proxy settings of one [`Location`].
#[derive(Debug)]
pub struct Transport {
    client: Client,
    /// The registry's name in messages.
    pub name: String,
    /// The URL that precedes `/v2/`.
    pub base: Url,
}

impl Transport {
    /// Builds the client, and tries whether an insecure registry uses TLS. Fails if Docker's settings are invalid.
    pub async fn connect(location: &Location, settings: &Settings) -> Result<Self, RegistryError> {
        let Location { name, host, base } = location;
        let unreachable = |reason: String| RegistryError::Unreachable {
            registry: name.clone(),
            reason,
        };
        let secure =
            Url::parse(&format!("https://{host}")).map_err(|error| unreachable(error.to_string()))?;
        let url = base.clone().unwrap_or(secure);
        let port = url.port_or_known_default().unwrap_or_default();
        mesh_tls::install_provider();
        let mut builder = Client::builder()
            .user_agent(concat!("meshd/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .redirect(Policy::none())
            .no_proxy();
        builder = settings
            .proxies(port)?
            .into_iter()
            .fold(builder, reqwest::ClientBuilder::proxy);
        let mut is_insecure = settings.lists_insecure(host);
        if !is_insecure && name != mesh_login::HUB {
            let addresses = insecure_addresses(&url, settings).await;
            is_insecure = !addresses.is_empty();
            // A second DNS response must not lead an unverified connection to another address.
            if let Some(domain) = url.domain().filter(|_| is_insecure) {
                builder = builder.resolve_to_addrs(domain, &addresses);
            }
        }
        builder = if is_insecure {
            builder.tls_danger_accept_invalid_certs(true)
        } else {
            builder.tls_backend_preconfigured(tls::client_config(&settings.certificate_dir(host))?)
        };
        // Never send credentials in plain text, even after a redirect, unless the settings allow plain HTTP.
        builder = builder.https_only(!is_insecure && url.scheme() == "https");
        let client = builder.build().map_err(|error| unreachable(cause(&error)))?;
        let mut transport = Self {
            client,
            name: name.clone(),
            base: url,
        };
        if is_insecure && base.is_none() && !transport.speaks_tls().await {
            let plain = Url::parse(&format!("http://{host}"));
            transport.base = plain.map_err(|error| unreachable(error.to_string()))?;
        }
        Ok(transport)
    }

    async fn speaks_tls(&self) -> bool {
        let request = self.client.head(format!("{}v2/", self.base)).send();
        timeout(CONNECT_TIMEOUT, request)
            .await
            .is_ok_and(|response| response.is_ok())
    }

    pub fn request(&self, method: Method, url: Url) -> RequestBuilder {
        self.client.request(method, url)
    }

    /// Sends a request. Fails if no response arrives.
    pub async fn send(&self, request: RequestBuilder) -> Result<Response, RegistryError> {
        request.send().await.map_err(|error| self.unreachable(&error))
    }

    /// Returns the URL to which `response` redirects, if it is a redirect. Fails if the URL is missing or invalid.
    pub fn redirect(&self, response: &Response) -> Result<Option<Url>, RegistryError> {
        if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
            return Ok(None);
        }
        let location = response
            .headers()
            .get(LOCATION)
            .and_then(|value| value.to_str().ok());
        let url = location.and_then(|location| response.url().join(location).ok());
        url.map(Some)
            .ok_or_else(|| self.broken("a redirect has no valid location"))
    }

    /// Reads a whole document. Fails if the connection breaks or the document exceeds `DOCUMENT_MAX`.
    pub async fn read(&self, mut response: Response) -> Result<Vec<u8>, RegistryError> {
        let mut whole = Vec::new();
        while let Some(part) = response.chunk().await.map_err(|error| self.unreachable(&error))? {
            if whole.len() + part.len() > DOCUMENT_MAX {
                return Err(self.broken(format!("the document is larger than {DOCUMENT_MAX} bytes")));
            }
            whole.extend_from_slice(&part);
        }
        Ok(whole)
    }

    /// Returns the error for an invalid response.
    pub fn broken(&self, reason: impl Into<String>) -> RegistryError {
        RegistryError::Broken {
            registry: self.name.clone(),
            reason: reason.into(),
        }
    }

    /// Returns the error for a failed connection, with the remedy if a setting is missing.
    pub fn unreachable(&self, error: &reqwest::Error) -> RegistryError {
        let registry = self.name.clone();
        let dir = format!("{DOCKER_DIR}/certs.d/{registry}");
        let reason = match cause(error) {
            reason if reason.contains("not valid for") => {
                format!("{reason} (the certificate needs the registry's host as a subject alternative name)")
            }
            reason if reason.starts_with("invalid peer certificate") => {
                let reason = reason.replace("Other(OtherError(CaUsedAsEndEntity))", "it is self-signed");
                format!(
                    "{reason} (to trust the registry, save its CA certificate as {dir}/ca.crt on every node)"
                )
            }
            reason if reason.contains("CertificateRequired") => {
                format!("it requires a client certificate (save one as {dir}/client.cert, with client.key)")
            }
            // rustls reports `InvalidContentType` if the response is not TLS.
            reason if reason.contains("InvalidContentType") => format!(
                "the registry does not use TLS (to allow plain HTTP, add the registry to insecure-registries in \
                 {DOCKER_DIR}/daemon.json)"
            ),
            reason => reason,
        };
        RegistryError::Unreachable { registry, reason }
    }
}

/// Returns those addresses of the host in `url` that are in an insecure network.
async fn insecure_addresses(url: &Url, settings: &Settings) -> Vec<SocketAddr> {
    let host = format!(
        "{}:{}",
        url.host_str().unwrap_or_default(),
        url.port_or_known_default().unwrap_or_default()
    );
    let Ok(Ok(addresses)) = timeout(LOOKUP_TIMEOUT, lookup_host(host)).await else {
        return Vec::new();
    };
    addresses
        .filter(|address| settings.is_insecure(address.ip()))
        .collect()
}

//! What is asked of a registry.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::{Descriptor, Digest, Followed, ImageError, ManifestChain};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt};
use mesh_login::Login;
use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Client, Response, StatusCode};
use serde::Deserialize;
use tokio::time::timeout;

use super::challenge::Challenge;
use super::connect::{DOCKER_DIR, connect};
use super::error::{RegistryError, cause};
use super::image_name::ImageName;

/// Documents that name an image's configuration and layers: of one platform, or of several.
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
                         application/vnd.docker.distribution.manifest.list.v2+json, \
                         application/vnd.docker.distribution.manifest.v2+json";

/// Largest document, in bytes; Docker's bound for manifests is 4 MiB.
const DOCUMENT_MAX: usize = 8 << 20;
/// How long one may take, or the beginning of a layer.
const ANSWER_TIME: Duration = Duration::from_secs(30);
/// Largest part of an error that is read and shown.
const REASON_MAX: usize = 4 << 10;

/// A registry, asked for one image.
#[derive(Debug)]
pub struct Registry {
    client: Client,
    /// `https://HOST`
    address: String,
    name: ImageName,
    login: Option<Login>,
    /// What the registry has accepted last.
    authorization: Mutex<Option<HeaderValue>>,
}

/// The registry's words on what went wrong.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Errors {
    errors: Vec<ErrorEntry>,
    /// Servers of tokens have this one.
    details: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ErrorEntry {
    code: String,
    message: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Token {
    token: String,
    access_token: String,
}

impl Registry {
    /// The registry of this image, with the settings for registries below `docker_dir`.
    pub async fn open(
        name: ImageName,
        login: Option<Login>,
        docker_dir: &Path,
    ) -> Result<Self, RegistryError> {
        let (client, scheme) = connect(name.host(), docker_dir).await?;
        let address = format!("{scheme}://{}", name.host());
        Ok(Self { client, address, name, login, authorization: Mutex::default() })
    }

    /// The image that it is asked for.
    pub fn name(&self) -> &ImageName {
        &self.name
    }

    /// Whether the login is good there.
    pub async fn check_login(&self) -> Result<(), RegistryError> {
        match self.in_time(self.get("", "*/*")).await {
            Err(RegistryError::Denied { registry, reason, .. }) => {
                Err(RegistryError::Login { registry, reason })
            }
            other => other.map(drop),
        }
    }

    /// The image's manifest, with what leads to it from the name or digest that was asked for. A digest may also be the
    /// image's id: registries do not know images by that, so it has to be what the tag means.
    pub async fn manifests(&self) -> Result<ManifestChain, RegistryError> {
        let by_tag = self.name.tag.as_deref().unwrap_or("latest");
        let Some(digest) = self.name.digest else { return self.follow(by_tag, None).await };
        match self.follow(&digest.to_string(), Some(digest)).await {
            Err(RegistryError::NotFound { .. }) if self.name.tag.is_some() => {
                let chain = self.follow(by_tag, None).await?;
                let found = chain.config().digest;
                if found == digest {
                    Ok(chain)
                } else {
                    Err(ImageError::Digest { expected: digest, found }.into())
                }
            }
            other => other,
        }
    }

    async fn follow(&self, first: &str, digest: Option<Digest>) -> Result<ManifestChain, RegistryError> {
        let manifest = async |reference: &str| {
            let path = format!("{}/manifests/{reference}", self.name.repository);
            let document = self.document(&path, MANIFESTS).await?;
            String::from_utf8(document).map_err(|_| self.broken("a manifest that is no text"))
        };
        let mut documents = vec![manifest(first).await?];
        loop {
            match ManifestChain::read(&documents, digest)? {
                Followed::Whole(chain) => return Ok(chain),
                Followed::Next(next) => documents.push(manifest(&next.to_string()).await?),
            }
        }
    }

    /// The configuration of an image, which has the digest that its manifest says.
    pub async fn config(&self, wanted: &Descriptor) -> Result<Vec<u8>, RegistryError> {
        let path = format!("{}/blobs/{}", self.name.repository, wanted.digest);
        let config = self.document(&path, "*/*").await?;
        let found = Digest::of(&config);
        if found != wanted.digest {
            return Err(ImageError::Digest { expected: wanted.digest, found }.into());
        }
        Ok(config)
    }

    /// A layer as it is kept there, unchecked: it may be another one, and have no end.
    pub async fn layer(
        &self,
        digest: Digest,
    ) -> Result<BoxStream<'static, Result<Bytes, RegistryError>>, RegistryError> {
        let path = format!("{}/blobs/{digest}", self.name.repository);
        let response = self.in_time(self.get(&path, "*/*")).await?;
        let registry = self.name.registry.clone();
        let lost = move |error: reqwest::Error| unreachable(&registry, &error);
        Ok(response.bytes_stream().map(move |part| part.map_err(&lost)).boxed())
    }

    async fn document(&self, path: &str, accept: &str) -> Result<Vec<u8>, RegistryError> {
        self.in_time(async { self.read(self.get(path, accept).await?, DOCUMENT_MAX).await }).await
    }

    /// Gives up what takes too long, however busy the registry looks.
    async fn in_time<T>(
        &self,
        answer: impl Future<Output = Result<T, RegistryError>>,
    ) -> Result<T, RegistryError> {
        timeout(ANSWER_TIME, answer).await.unwrap_or_else(|_| {
            let reason = format!("nothing whole has come for {} s", ANSWER_TIME.as_secs());
            Err(RegistryError::Unreachable { registry: self.name.registry.clone(), reason })
        })
    }

    async fn read(&self, mut response: Response, limit: usize) -> Result<Vec<u8>, RegistryError> {
        let mut whole = Vec::new();
        while let Some(part) = response.chunk().await.map_err(|error| self.lost(&error))? {
            if whole.len() + part.len() > limit {
                return Err(self.broken(format!("a document of more than {limit} bytes")));
            }
            whole.extend_from_slice(&part);
        }
        Ok(whole)
    }

    /// Sends a request, once more when the registry wants to know who asks.
    async fn get(&self, path: &str, accept: &str) -> Result<Response, RegistryError> {
        let url = format!("{}/v2/{path}", self.address);
        let mut is_known = false;
        loop {
            let mut request = self.client.get(&url).header(ACCEPT, accept);
            let authorization = self.authorization.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if let Some(value) = authorization {
                request = request.header(AUTHORIZATION, value);
            }
            let response = request.send().await.map_err(|error| self.lost(&error))?;
            match response.status() {
                StatusCode::OK => return Ok(response),
                StatusCode::UNAUTHORIZED if !is_known => self.authorize(response).await?,
                _ => return Err(self.refusal(response).await),
            }
            is_known = true;
        }
    }

    /// Gets what the registry wants to see.
    async fn authorize(&self, response: Response) -> Result<(), RegistryError> {
        let challenges = response.headers().get_all(WWW_AUTHENTICATE);
        let challenge = challenges.iter().find_map(|value| Challenge::read(value.to_str().ok()?));
        let basic = |login: &Login| format!("{}:{}", login.username, login.password);
        let text = match (challenge, &self.login) {
            (Some(_), Some(login)) if !login.registry_token.is_empty() => {
                format!("Bearer {}", login.registry_token)
            }
            (Some(Challenge::Basic), Some(login)) => format!("Basic {}", STANDARD.encode(basic(login))),
            (Some(Challenge::Bearer { realm, service, scope }), _) => {
                format!("Bearer {}", self.token(&realm, &service, &scope).await?)
            }
            (Some(Challenge::Basic) | None, _) => return Err(self.refusal(response).await),
        };
        let mut value =
            HeaderValue::try_from(text).map_err(|_| self.broken("a token with odd characters"))?;
        value.set_sensitive(true);
        *self.authorization.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
        Ok(())
    }

    /// Asks the registry's server of tokens; without a login for what everybody may have.
    async fn token(&self, realm: &str, service: &str, scope: &str) -> Result<String, RegistryError> {
        let mut query = vec![("service", service)];
        query.extend((!scope.is_empty()).then_some(("scope", scope)));
        let request = match &self.login {
            Some(login) if !login.identity_token.is_empty() => {
                let grant = [("grant_type", "refresh_token"), ("client_id", "meshd")];
                let proof = ("refresh_token", login.identity_token.as_str());
                self.client
                    .post(realm)
                    .form(&query.into_iter().chain(grant).chain([proof]).collect::<Vec<_>>())
            }
            Some(login) => {
                self.client.get(realm).query(&query).basic_auth(&login.username, Some(&login.password))
            }
            None => self.client.get(realm).query(&query),
        };
        let response = request.send().await.map_err(|error| self.lost(&error))?;
        if response.status() != StatusCode::OK {
            return Err(self.refusal(response).await);
        }
        let answer = self.read(response, DOCUMENT_MAX).await?;
        let token: Token = serde_json::from_slice(&answer).map_err(|_| self.broken("no token"))?;
        Ok(if token.token.is_empty() { token.access_token } else { token.token })
    }

    /// What a status other than success means.
    async fn refusal(&self, mut response: Response) -> RegistryError {
        let (status, mut text) = (response.status(), Vec::new());
        while text.len() < REASON_MAX
            && let Ok(Some(part)) = response.chunk().await
        {
            text.extend_from_slice(&part[..part.len().min(REASON_MAX - text.len())]);
        }
        let errors: Errors = serde_json::from_slice(&text).unwrap_or_default();
        let said = errors.errors.into_iter().next().map(|error| {
            let code = error.code.to_lowercase().replace('_', " ");
            if error.message.is_empty() { code } else { format!("{code}: {}", error.message) }
        });
        let said = said.or(Some(errors.details).filter(|details| !details.is_empty()));
        let reason: String = said.unwrap_or_else(|| status.to_string()).chars().take(256).collect();
        let ImageName { registry, repository, tag, digest } = &self.name;
        let tag = tag.as_ref().filter(|_| digest.is_none()).map(|tag| format!(":{tag}"));
        let digest = digest.map(|digest| format!("@{digest}"));
        let image = format!("{registry}/{repository}{}", tag.or(digest).unwrap_or_default());
        let registry = registry.clone();
        match status {
            StatusCode::NOT_FOUND => RegistryError::NotFound { image, reason },
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                RegistryError::Denied { image, registry, reason }
            }
            _ => RegistryError::Refused { registry, status: status.as_u16(), reason },
        }
    }

    fn lost(&self, error: &reqwest::Error) -> RegistryError {
        unreachable(&self.name.registry, error)
    }

    fn broken(&self, reason: impl Into<String>) -> RegistryError {
        RegistryError::Broken { registry: self.name.registry.clone(), reason: reason.into() }
    }
}

fn unreachable(registry: &str, error: &reqwest::Error) -> RegistryError {
    let reason = match cause(error) {
        reason if reason.starts_with("invalid peer certificate") => {
            format!("{reason} (to trust it: {DOCKER_DIR}/certs.d/{registry}/ca.crt)")
        }
        // The first byte of its answer is none of TLS.
        reason if reason.contains("InvalidContentType") => {
            format!("it speaks no TLS (to allow that: insecure-registries in {DOCKER_DIR}/daemon.json)")
        }
        reason => reason,
    };
    RegistryError::Unreachable { registry: registry.to_owned(), reason }
}

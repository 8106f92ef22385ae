//! The operations on one image in a registry.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mesh_login::{HUB, Login};
use reqwest::header::{ACCEPT, HeaderMap, HeaderValue};
use reqwest::{Method, Response, Url};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::download::Download;
use super::endpoint::{Endpoint, quota};
use super::error::RegistryError;
use super::holds::Holds;
use super::image_name::ImageName;
use super::settings::Settings;
use super::transport::{Location, Transport};
use crate::{Descriptor, Digest, Followed, ImageError, ManifestChain, manifest_chain};

/// Value of the `Accept` header for manifests: the OCI and Docker media types for single-platform and multi-platform
/// images.
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
                         application/vnd.docker.distribution.manifest.list.v2+json, \
                         application/vnd.docker.distribution.manifest.v2+json";

/// Timeout for downloading a manifest or image configuration from one endpoint. For a layer, it applies only until the
/// response headers arrive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a mirror to resolve a tag. A deployment waits ten seconds, and Docker Hub needs the rest of them.
const MIRROR_LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);

/// A registry client for one image.
#[derive(Debug)]
pub struct Registry {
    name: ImageName,
    settings: Settings,
    mirrors: Vec<Candidate>,
    home: Candidate,
    /// Number of mirrors that have failed, which later requests for this image skip.
    failed_mirrors: AtomicUsize,
}

/// An endpoint that is connected when it is first needed.
#[derive(Debug)]
struct Candidate {
    location: Location,
    login: Option<Login>,
    endpoint: OnceCell<Endpoint>,
}

impl Candidate {
    /// Returns the candidate for a mirror, which gets no login.
    fn mirror(url: &Url) -> Self {
        let location = Location {
            name: url.authority().to_owned(),
            host: url.authority().to_owned(),
            base: Some(url.clone()),
        };
        Self {
            location,
            login: None,
            endpoint: OnceCell::new(),
        }
    }
}

impl Registry {
    /// Creates a client for the registry of `name`, using the Docker settings in `docker_dir`. Fails if the settings
    /// are unreadable or invalid.
    pub fn open(name: ImageName, login: Option<Login>, docker_dir: &Path) -> Result<Self, RegistryError> {
        let settings = Settings::read(docker_dir)?;
        let mirrors = settings
            .mirrors
            .iter()
            .filter(|_| name.registry == HUB)
            .map(Candidate::mirror)
            .collect();
        let location = Location {
            name: name.registry.clone(),
            host: name.host().to_owned(),
            base: None,
        };
        let home = Candidate {
            location,
            login,
            endpoint: OnceCell::new(),
        };
        Ok(Self {
            name,
            settings,
            mirrors,
            home,
            failed_mirrors: AtomicUsize::new(0),
        })
    }

    /// Returns the name of the image that this client pulls.
    pub fn name(&self) -> &ImageName {
        &self.name
    }

    /// Fails if the registry and all of its mirrors require this node to wait before its next pull.
    pub fn check_holds(&self) -> Result<(), RegistryError> {
        let holds = Holds::of_node();
        let check = |it: &Candidate| {
            holds.check(
                &quota(&it.location.name, it.login.as_ref(), &Method::GET),
                Instant::now(),
            )
        };
        if self.mirrors.iter().any(|mirror| check(mirror).is_ok()) {
            return Ok(());
        }
        check(&self.home)
    }

    /// Verifies the credentials. Fails with `RegistryError::Login` if the registry rejects them.
    pub async fn check_login(&self) -> Result<(), RegistryError> {
        match self.send(&self.home, &Request::get("", &HeaderMap::new())).await {
            Err(RegistryError::Denied { registry, reason, .. }) => {
                Err(RegistryError::Login { registry, reason })
            }
            other => other.map(drop),
        }
    }

    /// Returns the image's registry digest. Fails if the image is missing, access is denied, or a response is invalid.
    ///
    /// A HEAD request normally suffices, which Docker Hub does not count as a pull.
    pub async fn resolve(&self) -> Result<Digest, RegistryError> {
        let reference = self
            .name
            .digest
            .map_or_else(|| self.tag().to_owned(), |digest| digest.to_string());
        let path = self.manifest_path(&reference);
        let headers = accept_manifests();
        let request = Request {
            method: Method::HEAD,
            ..Request::get(&path, &headers)
        };
        match self.send_to_any(&request).await {
            Ok(Reply { response, .. }) => {
                let reported = response.headers().get("docker-content-digest");
                if let Some(digest) = self.name.digest.or_else(|| reported?.to_str().ok()?.parse().ok()) {
                    return Ok(digest);
                }
            }
            // A response to HEAD has no body, so only a GET request yields the registry's reason.
            Err(
                RegistryError::NotFound { .. } | RegistryError::Denied { .. } | RegistryError::Refused { .. },
            ) => {}
            Err(error) => return Err(error),
        }
        match self.name.digest {
            Some(_) => Ok(self.manifests().await?.digest()),
            None => Ok(Digest::of(self.manifest(&reference).await?.as_bytes())),
        }
    }

    /// Downloads the document with the registry digest `digest`, and returns the operating system and architecture of
    /// each manifest in it. The list is empty if the image has no index.
    pub async fn platforms(&self, digest: Digest) -> Result<Vec<(String, String)>, RegistryError> {
        let document = self.manifest(&digest.to_string()).await?;
        verify(document.as_bytes(), digest)?;
        Ok(manifest_chain::platforms(&document))
    }

    /// Downloads the image's manifest and the OCI image indexes that refer to it. Fails if the image is missing, access
    /// is denied, or a response is invalid.
    ///
    /// In a reference `NAME:TAG@DIGEST`, the digest may be an image ID, which registries cannot look up. If the
    /// registry does not know `DIGEST`, this method fetches `TAG` instead. The ID of the fetched image must then equal
    /// `DIGEST`.
    pub async fn manifests(&self) -> Result<ManifestChain, RegistryError> {
        let Some(digest) = self.name.digest else {
            return self.follow(self.tag(), None).await;
        };
        match self.follow(&digest.to_string(), Some(digest)).await {
            Err(RegistryError::NotFound { .. }) if self.name.tag.is_some() => {
                let chain = self.follow(self.tag(), None).await?;
                let found = chain.config().digest;
                if found == digest {
                    Ok(chain)
                } else {
                    Err(ImageError::Digest {
                        expected: digest,
                        found,
                    }
                    .into())
                }
            }
            other => other,
        }
    }

    /// Downloads an image configuration. Fails if the request fails or the content does not match the digest in
    /// `wanted`.
    pub async fn config(&self, wanted: &Descriptor) -> Result<Vec<u8>, RegistryError> {
        let config = self
            .document(&self.blob_path(wanted.digest), &HeaderMap::new())
            .await?;
        verify(&config, wanted.digest)?;
        Ok(config)
    }

    /// Prepares the download of a layer.
    pub fn layer(&self, layer: &Descriptor) -> Download<'_> {
        Download::new(self, layer.clone())
    }

    /// Requests a blob, and returns the response as soon as its headers have arrived.
    pub(super) async fn blob(&self, digest: Digest, headers: &HeaderMap) -> Result<Response, RegistryError> {
        Ok(self
            .send_to_any(&Request::get(&self.blob_path(digest), headers))
            .await?
            .response)
    }

    fn tag(&self) -> &str {
        self.name.tag.as_deref().unwrap_or("latest")
    }

    fn manifest_path(&self, reference: &str) -> String {
        format!("{}/manifests/{reference}", self.name.repository)
    }

    fn blob_path(&self, digest: Digest) -> String {
        format!("{}/blobs/{digest}", self.name.repository)
    }

    async fn follow(&self, first: &str, digest: Option<Digest>) -> Result<ManifestChain, RegistryError> {
        let mut documents = vec![self.manifest(first).await?];
        loop {
            match ManifestChain::read(&documents, digest)? {
                Followed::Complete(chain) => return Ok(chain),
                Followed::Next(next) => documents.push(self.manifest(&next.to_string()).await?),
            }
        }
    }

    async fn manifest(&self, reference: &str) -> Result<String, RegistryError> {
        let document = self
            .document(&self.manifest_path(reference), &accept_manifests())
            .await?;
        String::from_utf8(document).map_err(|_| RegistryError::Broken {
            registry: self.name.registry.clone(),
            reason: "the manifest is not valid UTF-8".to_owned(),
        })
    }

    async fn document(&self, path: &str, headers: &HeaderMap) -> Result<Vec<u8>, RegistryError> {
        let Reply { transport, response } = self.send_to_any(&Request::get(path, headers)).await?;
        within(RESPONSE_TIMEOUT, &transport.name, transport.read(response)).await
    }

    /// Sends a request to each mirror and then to the registry, until one succeeds. Returns the registry's error.
    async fn send_to_any(&self, request: &Request<'_>) -> Result<Reply<'_>, RegistryError> {
        let limit = if request.method == Method::HEAD {
            MIRROR_LOOKUP_TIMEOUT
        } else {
            RESPONSE_TIMEOUT
        };
        for (index, mirror) in self
            .mirrors
            .iter()
            .enumerate()
            .skip(self.failed_mirrors.load(Ordering::Relaxed))
        {
            match within(limit, &mirror.location.name, self.send(mirror, request)).await {
                Ok(reply) => return Ok(reply),
                Err(error) => {
                    tracing::info!(mirror = mirror.location.name, %error, "a registry mirror has failed");
                }
            }
            self.failed_mirrors.fetch_max(index + 1, Ordering::Relaxed);
        }
        let reply = self.send(&self.home, request).await;
        // If the registry fails too, the next request starts with the mirrors again.
        if reply.is_err() {
            self.failed_mirrors.store(0, Ordering::Relaxed);
        }
        reply
    }

    async fn send<'a>(&self, to: &'a Candidate, request: &Request<'_>) -> Result<Reply<'a>, RegistryError> {
        let connect = || async {
            let transport = Transport::connect(&to.location, &self.settings).await?;
            Ok::<_, RegistryError>(Endpoint::new(transport, self.name.clone(), to.login.clone()))
        };
        let exchange = async {
            let endpoint = to.endpoint.get_or_try_init(connect).await?;
            let response = endpoint
                .request(&request.method, request.path, request.headers)
                .await?;
            Ok(Reply {
                transport: &endpoint.transport,
                response,
            })
        };
        within(RESPONSE_TIMEOUT, &to.location.name, exchange).await
    }
}

struct Request<'a> {
    method: Method,
    /// The path after `/v2/`.
    path: &'a str,
    headers: &'a HeaderMap,
}

impl<'a> Request<'a> {
    fn get(path: &'a str, headers: &'a HeaderMap) -> Self {
        Self {
            method: Method::GET,
            path,
            headers,
        }
    }
}

/// A successful response, and the transport on which it has arrived.
struct Reply<'a> {
    transport: &'a Transport,
    response: Response,
}

fn accept_manifests() -> HeaderMap {
    HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(MANIFESTS))])
}

fn verify(content: &[u8], expected: Digest) -> Result<(), ImageError> {
    let found = Digest::of(content);
    if found == expected {
        Ok(())
    } else {
        Err(ImageError::Digest { expected, found })
    }
}

/// Limits an exchange with `registry` to `limit` in total, even if the registry keeps sending data.
async fn within<T>(
    limit: Duration,
    registry: &str,
    pending: impl Future<Output = Result<T, RegistryError>>,
) -> Result<T, RegistryError> {
    timeout(limit, pending).await.unwrap_or_else(|_| {
        let reason = format!("no complete response within {} s", limit.as_secs());
        Err(RegistryError::Unreachable {
            registry: registry.to_owned(),
            reason,
        })
    })
}

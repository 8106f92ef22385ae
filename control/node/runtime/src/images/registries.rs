//! Access to image registries, using Docker's settings (`/etc/docker`) and credentials (`~/.docker/config.json`).

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use mesh_image::Digest;
pub use mesh_image::registry::RegistryError;
use mesh_image::registry::{DOCKER_DIR, ImageName, Registry};
use mesh_login::{ConfigFile, HUB, host_of, registry_of};
pub use mesh_login::{HEADER, Login};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::blocking::blocking;
use crate::error::RuntimeError;

/// Maximum number of images whose platforms are cached.
const CACHED_PLATFORMS_MAX: usize = 256;
/// Maximum number of platforms that are kept for one image.
const PLATFORMS_MAX: usize = 64;

/// The operating systems and architectures that an image supports. Empty if its registry does not list them.
pub type Platforms = Vec<(String, String)>;

/// The platforms of the images that were looked up last, by registry digest.
static CACHED_PLATFORMS: Mutex<VecDeque<(Digest, Platforms)>> = Mutex::new(VecDeque::new());

/// A channel for the progress messages of an image pull. The receiver may be dropped. The channel is unbounded because
/// a pull sends few messages.
pub type Steps = mpsc::UnboundedSender<PullStep>;

/// One progress line of `docker pull`. A later step with the same `id` replaces the line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullStep {
    /// The subject of this progress message: a layer's short digest or the image's tag. Empty if the message is about
    /// the whole image.
    pub id: String,
    /// Status text in Docker's wording.
    pub status: String,
    /// Number of bytes transferred so far.
    pub current: u64,
    /// Total number of bytes, or 0 if the step has no progress counter.
    pub total: u64,
}

/// Resolves a reference to its current digest, which costs no pull. Fails if the registry returns an error or takes
/// longer than `limit`.
pub async fn look_up(reference: &str, login: Option<Login>, limit: Duration) -> Result<Digest, RuntimeError> {
    within(
        limit,
        reference,
        with_logins(reference, login, |login| resolve(reference, login)),
    )
    .await
}

/// Works like [`look_up`], but uses no credentials at all.
pub async fn look_up_anonymously(reference: &str, limit: Duration) -> Result<Digest, RuntimeError> {
    within(limit, reference, resolve(reference, None)).await
}

async fn resolve(reference: &str, login: Option<Login>) -> Result<Digest, RuntimeError> {
    Ok(open(reference, login).await?.resolve().await?)
}

/// Returns the platforms of the image with the registry digest `digest` in the repository of `reference`. Downloads
/// them only once, because a registry may count that as a pull. Fails as [`look_up`] does.
pub async fn platforms(
    reference: &str,
    digest: Digest,
    login: Option<Login>,
    limit: Duration,
) -> Result<Platforms, RuntimeError> {
    if let Some((_, platforms)) = CACHED_PLATFORMS.lock().iter().find(|(known, _)| *known == digest) {
        return Ok(platforms.clone());
    }
    let download = |login| async move { Ok(open(reference, login).await?.platforms(digest).await?) };
    let mut platforms = within(limit, reference, with_logins(reference, login, download)).await?;
    platforms.retain(|(os, architecture)| os.len() + architecture.len() <= 64);
    platforms.truncate(PLATFORMS_MAX);
    let mut cached = CACHED_PLATFORMS.lock();
    cached.push_front((digest, platforms.clone()));
    cached.truncate(CACHED_PLATFORMS_MAX);
    Ok(platforms)
}

/// Returns the paths at which an image declares volumes. Downloads its manifest and its configuration. Fails as
/// [`look_up`] does.
pub async fn volumes(
    reference: &str,
    login: Option<Login>,
    limit: Duration,
) -> Result<Vec<String>, RuntimeError> {
    let download = |login| async move {
        let registry = open(reference, login).await?;
        let chain = registry.manifests().await?;
        Ok(registry.config(chain.config()).await?)
    };
    let document = within(limit, reference, with_logins(reference, login, download)).await?;
    Ok(declared_volumes(
        &serde_json::from_slice(&document).unwrap_or_default(),
    ))
}

/// Returns the paths of the volumes in an image's configuration `document`.
pub fn declared_volumes(document: &serde_json::Value) -> Vec<String> {
    document["config"]["Volumes"]
        .as_object()
        .into_iter()
        .flat_map(|it| it.keys().cloned())
        .collect()
}

async fn within<T>(
    limit: Duration,
    reference: &str,
    pending: impl Future<Output = Result<T, RuntimeError>>,
) -> Result<T, RuntimeError> {
    timeout(limit, Box::pin(pending))
        .await
        .map_err(|_| RegistryError::Unreachable {
            registry: registry_of(reference).to_owned(),
            reason: format!("no response within {limit:?}"),
        })?
}

/// Returns whether `reference` may name a local image, which was loaded directly onto nodes and is in no registry.
/// `error` is the result of looking the image up in its registry.
///
/// Returns `true` if the registry does not have the image. For Docker Hub and `localhost`, also returns `true` if the
/// registry denies access or is unreachable.
///
/// The name of a local image usually includes no registry, so the lookup goes to Docker Hub by default. Docker Hub
/// responds to an unknown image by denying access. In addition, many clusters cannot reach Docker Hub.
pub fn may_be_local(reference: &str, error: &RegistryError) -> bool {
    match error {
        RegistryError::NotFound { .. } => true,
        RegistryError::Denied { .. } | RegistryError::Unreachable { .. } => {
            matches!(registry_of(reference), HUB | "localhost")
        }
        _ => false,
    }
}

/// Checks credentials against their registry. Fails if the address is invalid or the registry does not accept them.
pub async fn check_login(login: Login) -> Result<(), RuntimeError> {
    let host = Some(host_of(&login.registry))
        .filter(|host| !host.is_empty())
        .unwrap_or(HUB);
    // Build an image reference to identify the registry. The repository name `login` is a placeholder and is never
    // requested.
    let image = format!("{host}/login");
    if !login.is_for(&image) {
        let reason =
            format!("{host:?} is not a registry host: it must contain a dot or a port, or be localhost");
        return Err(RuntimeError::Invalid {
            field: "address",
            reason,
        });
    }
    Ok(open(&image, Some(login)).await?.check_login().await?)
}

/// Opens a client for the registry of `reference`, which uses exactly this `login`.
pub(crate) async fn open(reference: &str, login: Option<Login>) -> Result<Registry, RuntimeError> {
    let name = ImageName::parse(reference).map_err(mesh_image::ImageError::from)?;
    blocking(move || Ok(Registry::open(name, login, Path::new(DOCKER_DIR))?)).await
}

/// Runs `attempt` with the `given` login, if that belongs to the registry of `reference`.
///
/// Without such a login, or after a denial, runs `attempt` with the login in the Docker configuration of the daemon's
/// user, or else with none. A stored login may have expired, while a node's credential helper always has a valid one.
pub(crate) async fn with_logins<T, F: Future<Output = Result<T, RuntimeError>>>(
    reference: &str,
    given: Option<Login>,
    attempt: impl Fn(Option<Login>) -> F,
) -> Result<T, RuntimeError> {
    let mut first_denial = None;
    if let Some(login) = given.filter(|login| login.is_for(reference)) {
        match Box::pin(attempt(Some(login))).await {
            Err(error) if is_denial(&error) => first_denial = Some(error),
            done => return done,
        }
    }
    let image = reference.to_owned();
    let own = blocking(move || Ok(ConfigFile::of_user().find(&image))).await?;
    let (own, problem) = match own {
        Ok(own) => (own, None),
        Err(error) => {
            tracing::warn!(%error, "cannot read this node's registry login; continuing without it");
            (None, Some(error))
        }
    };
    let mut error = match Box::pin(attempt(own)).await {
        Err(error) if is_denial(&error) => first_denial.unwrap_or(error),
        done => return done,
    };
    if let Some(problem) = problem
        && let RuntimeError::Registry(RegistryError::Denied { reason, .. } | RegistryError::Engine { reason }) =
            &mut error
    {
        *reason = format!("{reason} (the node's own login is unusable: {problem})");
    }
    Err(error)
}

/// Returns whether another login might avoid `error`. A Docker Engine does not tell a denial from a missing image.
fn is_denial(error: &RuntimeError) -> bool {
    matches!(
        error,
        RuntimeError::Registry(RegistryError::Denied { .. } | RegistryError::Engine { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_for_unreachable_registry_includes_host_and_cause() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let registry = listener.local_addr().unwrap();
        let lookup_error = async |limit| {
            let lookup = look_up(&format!("{registry}/app:1"), None, limit).await;
            lookup.unwrap_err().to_string()
        };
        assert_eq!(
            lookup_error(Duration::from_millis(50)).await,
            format!("registry {registry} is unreachable: no response within 50ms")
        );
        drop(listener);
        let refused = lookup_error(Duration::from_secs(30)).await;
        assert!(
            refused.starts_with(&format!("registry {registry} is unreachable: Connection refused")),
            "{refused}"
        );
    }

    #[tokio::test]
    async fn denied_login_is_followed_by_one_attempt_without_it() {
        let expired = Login {
            password: "expired".into(),
            registry: "denies.test".into(),
            ..Login::default()
        };
        let attempt = async |login: Option<Login>| match login {
            Some(_) => Err(RegistryError::Engine {
                reason: "denied".into(),
            }
            .into()),
            None => Ok("public"),
        };
        assert_eq!(
            with_logins("denies.test/app:1", Some(expired), attempt)
                .await
                .unwrap(),
            "public"
        );
    }

    #[test]
    fn only_docker_hub_and_localhost_errors_allow_fallback_to_local_image() {
        let (registry, reason) = (String::new(), String::new());
        let denied = RegistryError::Denied {
            image: String::new(),
            registry: registry.clone(),
            reason,
        };
        let away = RegistryError::Unreachable {
            registry: registry.clone(),
            reason: String::new(),
        };
        let busy = RegistryError::Refused {
            registry,
            status: 429,
            reason: String::new(),
        };
        for (reference, local) in [
            ("me/app:1", true),
            ("localhost/app:1", true),
            ("reg.example/app:1", false),
        ] {
            assert_eq!(
                [&denied, &away].map(|error| may_be_local(reference, error)),
                [local; 2],
                "{reference}"
            );
            assert!(!may_be_local(reference, &busy), "{reference}");
        }
    }

    /// The login must reject a registry host that has neither a dot nor a port. Such a host would be parsed as part of
    /// a Docker Hub repository name, and the credentials would be sent to Docker Hub.
    #[tokio::test]
    async fn login_rejects_invalid_registry_host() {
        let login = Login {
            password: "x".into(),
            registry: "registry".into(),
            ..Login::default()
        };
        let refused = check_login(login).await.unwrap_err();
        assert!(matches!(refused, RuntimeError::Invalid { .. }), "{refused}");
    }
}

//! Access to image registries, using Docker's settings (`/etc/docker`) and credentials (`~/.docker/config.json`).

use std::path::Path;
use std::time::Duration;

use mesh_image::Digest;
pub use mesh_image::registry::RegistryError;
use mesh_image::registry::{DOCKER_DIR, ImageName, Registry};
use mesh_login::{ConfigFile, HUB, host_of, registry_of};
pub use mesh_login::{HEADER, Login};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::blocking::blocking;
use crate::error::RuntimeError;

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

/// The description of an image in a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteImage {
    /// The manifest digest, which identifies the image permanently.
    pub digest: Digest,
    /// The supported operating systems and architectures. Empty if the registry does not list them.
    pub platforms: Vec<(String, String)>,
}

/// Resolves a reference to its current digest and platforms. Fails if the registry returns an error or takes longer
/// than `limit`.
pub async fn look_up(
    reference: &str,
    login: Option<Login>,
    limit: Duration,
) -> Result<RemoteImage, RuntimeError> {
    let lookup = async { Ok::<_, RuntimeError>(open(reference, login).await?.manifests().await?) };
    let timed_out = |_| {
        let reason = format!("no response within {limit:?}");
        RegistryError::Unreachable { registry: registry_of(reference).to_owned(), reason }
    };
    let chain = timeout(limit, lookup).await.map_err(timed_out)??;
    Ok(RemoteImage { digest: chain.digest(), platforms: chain.platforms() })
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
    let host = Some(host_of(&login.registry)).filter(|host| !host.is_empty()).unwrap_or(HUB);
    // Build an image reference to identify the registry. The repository name `login` is a placeholder and is never
    // requested.
    let image = format!("{host}/login");
    if !login.is_for(&image) {
        let reason =
            format!("{host:?} is not a registry host: it must contain a dot or a port, or be localhost");
        return Err(RuntimeError::Invalid { field: "address", reason });
    }
    let name = ImageName::parse(&image).map_err(mesh_image::ImageError::from)?;
    Ok(Registry::open(name, Some(login), Path::new(DOCKER_DIR)).await?.check_login().await?)
}

/// Opens a client for the registry of `reference`, with the credentials from `login_for`.
pub(crate) async fn open(reference: &str, login: Option<Login>) -> Result<Registry, RuntimeError> {
    let name = ImageName::parse(reference).map_err(mesh_image::ImageError::from)?;
    let login = login_for(reference, login).await?;
    Ok(Registry::open(name, login, Path::new(DOCKER_DIR)).await?)
}

/// Returns the credentials for the registry of `reference`. Uses `given` if it belongs to that registry. Otherwise
/// looks in the Docker configuration of the daemon's user.
pub(crate) async fn login_for(reference: &str, given: Option<Login>) -> Result<Option<Login>, RuntimeError> {
    if let Some(login) = given.filter(|login| login.is_for(reference)) {
        return Ok(Some(login));
    }
    let reference = reference.to_owned();
    blocking(move || Ok(ConfigFile::of_user().find(&reference))).await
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

    #[test]
    fn only_docker_hub_and_localhost_errors_allow_fallback_to_local_image() {
        let (registry, reason) = (String::new(), String::new());
        let denied = RegistryError::Denied { image: String::new(), registry: registry.clone(), reason };
        let away = RegistryError::Unreachable { registry: registry.clone(), reason: String::new() };
        let busy = RegistryError::Refused { registry, status: 429, reason: String::new() };
        for (reference, local) in
            [("me/app:1", true), ("localhost/app:1", true), ("reg.example/app:1", false)]
        {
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
        let login = Login { password: "x".into(), registry: "registry".into(), ..Login::default() };
        let refused = check_login(login).await.unwrap_err();
        assert!(matches!(refused, RuntimeError::Invalid { .. }), "{refused}");
    }
}

//! Registries, as every node asks them: with Docker's settings (`/etc/docker`) and logins (`~/.docker/config.json`).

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

/// Where the steps of a pull are told; nobody need listen. They are few, so that none waits.
pub type Steps = mpsc::UnboundedSender<PullStep>;

/// A line of what `docker pull` shows; a later one of the same layer takes its place.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullStep {
    /// The layer, or the tag that is pulled; empty for the whole image.
    pub id: String,
    /// What is done, in Docker's words.
    pub status: String,
    /// Bytes that are here,
    pub current: u64,
    /// of so many; 0 when they are not counted.
    pub total: u64,
}

/// An image as a registry has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteImage {
    /// By what it can be named for ever.
    pub digest: Digest,
    /// Operating systems and processors that there are images for; empty: nobody says.
    pub platforms: Vec<(String, String)>,
}

/// Asks the registry of a reference what that means now, for as long as `limit`.
pub async fn look_up(
    reference: &str,
    login: Option<Login>,
    limit: Duration,
) -> Result<RemoteImage, RuntimeError> {
    let asked = async { Ok::<_, RuntimeError>(open(reference, login).await?.manifests().await?) };
    let silent = |_| {
        let reason = format!("nothing has come within {limit:?}");
        RegistryError::Unreachable { registry: registry_of(reference).to_owned(), reason }
    };
    let chain = timeout(limit, asked).await.map_err(silent)??;
    Ok(RemoteImage { digest: chain.digest(), platforms: chain.platforms() })
}

/// Whether a name may mean an image that is on nodes alone, when its registry answers with this error. A name without a
/// registry means Docker's hub, which denies what it does not know, and which many clusters never reach.
pub fn may_be_local(reference: &str, error: &RegistryError) -> bool {
    match error {
        RegistryError::NotFound { .. } => true,
        RegistryError::Denied { .. } | RegistryError::Unreachable { .. } => {
            matches!(registry_of(reference), HUB | "localhost")
        }
        _ => false,
    }
}

/// Tries a login at its registry.
pub async fn check_login(login: Login) -> Result<(), RuntimeError> {
    let host = Some(host_of(&login.registry)).filter(|host| !host.is_empty()).unwrap_or(HUB);
    // Any name will do: it is not looked for.
    let image = format!("{host}/login");
    if !login.is_for(&image) {
        let reason = format!("{host:?} is no registry's: that has a dot or a port, or is localhost");
        return Err(RuntimeError::Invalid { field: "address", reason });
    }
    let name = ImageName::parse(&image).map_err(mesh_image::ImageError::from)?;
    Ok(Registry::open(name, Some(login), Path::new(DOCKER_DIR)).await?.check_login().await?)
}

/// The registry of a reference, with a login that is for it.
pub(crate) async fn open(reference: &str, login: Option<Login>) -> Result<Registry, RuntimeError> {
    let name = ImageName::parse(reference).map_err(mesh_image::ImageError::from)?;
    let login = login_for(reference, login).await?;
    Ok(Registry::open(name, login, Path::new(DOCKER_DIR)).await?)
}

/// The login that was given, or else root's own.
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
    async fn a_registry_that_does_not_answer_is_named_and_so_is_what_happened() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let registry = listener.local_addr().unwrap();
        let ask = async |limit| {
            let asked = look_up(&format!("{registry}/app:1"), None, limit).await;
            asked.unwrap_err().to_string()
        };
        assert_eq!(
            ask(Duration::from_millis(50)).await,
            format!("registry {registry} does not answer: nothing has come within 50ms")
        );
        drop(listener);
        let refused = ask(Duration::from_secs(30)).await;
        assert!(
            refused.starts_with(&format!("registry {registry} does not answer: Connection refused")),
            "{refused}"
        );
    }

    #[test]
    fn a_name_is_its_registrys_unless_that_does_not_know_it() {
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

    /// Docker's hub would be asked for an image of that name.
    #[tokio::test]
    async fn a_login_for_a_name_that_is_no_registrys_is_sent_nowhere() {
        let login = Login { password: "x".into(), registry: "registry".into(), ..Login::default() };
        let refused = check_login(login).await.unwrap_err();
        assert!(matches!(refused, RuntimeError::Invalid { .. }), "{refused}");
    }
}

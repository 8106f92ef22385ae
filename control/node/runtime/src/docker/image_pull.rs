//! Pulls images through the Docker Engine.

use std::time::Duration;

use bollard::Docker;
use bollard::auth::DockerCredentials;
use bollard::models::CreateImageInfo;
use bollard::query_parameters::CreateImageOptions;
use futures_util::StreamExt;
use mesh_image::registry::Registry;
use mesh_image::with_digest;
use mesh_login::registry_of;
use tokio::time::timeout;

use super::engine::{Engine, is_engine_shortage};
use super::image_records::ImageRecord;
use super::image_summary::{bytes, details};
use super::images::image_id;
use crate::error::{Origin, RuntimeError};
use crate::images::registries::{self, Login, PullStep, RegistryError, Steps};

/// Maximum time between two progress messages of a pull.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// Pulls `reference` with exactly this `login`. Reports progress to `steps`. Fails unless the engine then has the image.
pub async fn pull(
    engine: &Engine,
    reference: &str,
    login: Option<Login>,
    steps: &Steps,
) -> Result<(), RuntimeError> {
    // The engine may use other settings than the default file, so an error in that file must not stop the pull.
    let registry = registries::open(reference, login.clone()).await.ok();
    registry.as_ref().map(Registry::check_holds).transpose()?;
    if let Err(error) = request(engine, reference, login.clone(), steps).await {
        let error = explain(reference, error, registry.as_ref()).await;
        match (error, reference.split_once('@')) {
            // The digest may be an image ID, which registries cannot look up.
            (RuntimeError::Registry(RegistryError::Engine { .. }), Some((name, _))) => {
                let pulled = request(engine, name, login.clone(), steps).await;
                pulled.map_err(|error| into_registry_error(reference, error))?;
            }
            (error, _) => return Err(error),
        }
    }
    if needs_record(engine, reference, login.is_some()).await?
        && let Err(error) = record_manifests(engine, reference, login).await
    {
        tracing::info!(image = reference, %error, "cannot record the manifests of a pulled image");
    }
    if engine.image(reference).await?.is_none() {
        let reason =
            format!("the registry no longer has {reference}, and its tag has moved to another image");
        return Err(RegistryError::Engine { reason }.into());
    }
    Ok(())
}

/// Converts the engine's error for a pull, and finds out whether the `registry` limits this node.
///
/// The engine passes on neither `Retry-After` nor, with the containerd image store, the status. A request of this node's
/// own gets both, and starts the wait.
async fn explain(reference: &str, error: RuntimeError, registry: Option<&Registry>) -> RuntimeError {
    let error = into_registry_error(reference, error);
    if let RuntimeError::Registry(RegistryError::Engine { .. } | RegistryError::Refused { .. }) = error
        && let Some(registry) = registry
        && let Err(limited @ RegistryError::Limited { .. }) = registry.manifests().await
    {
        return limited.into();
    }
    error
}

/// Returns whether the manifests of a pulled image are worth a further request to the registry.
///
/// The containerd image store finds an image by the ID of its configuration only with a record. A private image needs
/// one too, because its spare copy must be verifiable after the login has expired.
async fn needs_record(engine: &Engine, reference: &str, is_private: bool) -> Result<bool, RuntimeError> {
    let Some(image) = engine.image(reference).await? else {
        return Ok(true);
    };
    Ok(is_private
        && !details(image, &engine.records.all().await?)?
            .summary
            .unproven
            .is_empty())
}

/// Downloads and records the manifests of an image that the engine has pulled, and returns their JSON text. Fails if
/// the registry refuses them, or if the engine does not have the image to which they lead.
pub async fn record_manifests(
    engine: &Engine,
    reference: &str,
    login: Option<Login>,
) -> Result<Vec<String>, RuntimeError> {
    let chain = registries::open(reference, login).await?.manifests().await?;
    let name = with_digest(reference, chain.digest())?;
    let image = engine
        .image(&name)
        .await?
        .ok_or(mesh_image::ImageError::NoSuchImage { name: name.clone() })?;
    let record = ImageRecord {
        engine_id: image_id(image.id.as_ref())?,
        id: chain.config().digest,
        name: Some(name),
        manifests: chain.documents().to_vec(),
    };
    engine.records.add(record).await?;
    Ok(chain.documents().to_vec())
}

async fn request(
    engine: &Engine,
    reference: &str,
    login: Option<Login>,
    steps: &Steps,
) -> Result<(), RuntimeError> {
    let options = CreateImageOptions {
        from_image: Some(reference.to_owned()),
        ..Default::default()
    };
    let request = async |docker: Docker| {
        let mut progress = docker.create_image(Some(options), None, login.map(credentials));
        while let Some(step) = timeout(IDLE_TIMEOUT, progress.next())
            .await
            .map_err(|_| idle_timeout_error())?
        {
            // Ignore a send error, which only means that the progress receiver was dropped.
            let _ = steps.send(pull_step(step?));
        }
        Ok(())
    };
    engine.call(request).await
}

/// Converts an engine error from a pull into a registry error, unless the engine is unavailable or out of resources.
fn into_registry_error(reference: &str, error: RuntimeError) -> RuntimeError {
    match error {
        RuntimeError::Engine {
            status,
            reason,
            origin,
        } if !is_engine_shortage(status, &reason) => {
            let registry = registry_of(reference).to_owned();
            match (refusal_status(&reason), origin) {
                (Some(status), _) => RegistryError::Refused {
                    registry,
                    status,
                    reason,
                }
                .into(),
                (None, Origin::Node) => RegistryError::Unreachable { registry, reason }.into(),
                (None, Origin::Spec | Origin::Task) => RegistryError::Engine { reason }.into(),
            }
        }
        other => other,
    }
}

/// Returns the HTTP status for a temporary registry failure, based on the Docker Engine's error message `reason`. The
/// status is 429 for a rate limit and 503 for a server error. Returns `None` for other errors.
pub fn refusal_status(reason: &str) -> Option<u16> {
    // The first text of each list is the classic image store's. The containerd image store quotes the status line.
    const LIMITED: [&str; 2] = ["toomanyrequests", "429 too many requests"];
    const FAILED: [&str; 5] = [
        "unexpected http status: 5",
        "500 internal server error",
        "502 bad gateway",
        "503 service unavailable",
        "504 gateway time",
    ];
    let reason = reason.to_lowercase();
    let has_any = |texts: &[&str]| texts.iter().any(|text| reason.contains(text));
    has_any(&LIMITED)
        .then_some(429)
        .or_else(|| has_any(&FAILED).then_some(503))
}

/// Converts a login into the engine's credentials type.
fn credentials(login: Login) -> DockerCredentials {
    DockerCredentials {
        username: Some(login.username),
        password: Some(login.password),
        serveraddress: Some(login.registry),
        identitytoken: Some(login.identity_token).filter(|token| !token.is_empty()),
        registrytoken: Some(login.registry_token).filter(|token| !token.is_empty()),
        ..DockerCredentials::default()
    }
}

fn pull_step(step: CreateImageInfo) -> PullStep {
    let detail = step.progress_detail.unwrap_or_default();
    PullStep {
        id: step.id.unwrap_or_default(),
        status: step.status.unwrap_or_default(),
        current: bytes(detail.current),
        total: bytes(detail.total),
    }
}

fn idle_timeout_error() -> bollard::errors::Error {
    let error = format!(
        "the pull made no progress for {} s: i/o timeout",
        IDLE_TIMEOUT.as_secs()
    );
    bollard::errors::Error::DockerStreamError { error }
}

//! Finds out which container options the Docker Engine supports.

use bollard::query_parameters::ListPluginsOptions;
use mesh_model::runtime_support::{Feature, RuntimeSupport};
use mesh_model::spec::ContainerOptions;

use super::config::DockerConfig;
use super::engine::Engine;
use crate::blocking::blocking;
use crate::error::RuntimeError;

/// The first API version with `VolumeOptions.Subpath`. Older engines ignore the field and mount the whole volume.
const SUBPATH_API: (u32, u32) = (1, 45);

/// Returns the Docker Engine's drivers and the features that it lacks. Fails if the engine does not respond.
pub async fn query(config: &DockerConfig) -> Result<RuntimeSupport, RuntimeError> {
    let engine = Engine::new(config);
    let query = async |docker: bollard::Docker| {
        tokio::try_join!(
            docker.version(),
            docker.info(),
            docker.list_plugins(None::<ListPluginsOptions>)
        )
    };
    let (version, info, plugins) = engine.call(query).await?;
    let builtin = info.plugins.unwrap_or_default();
    let drivers = |builtin: Option<Vec<String>>, interface: &str| {
        let enabled = plugins.iter().filter(|plugin| plugin.enabled);
        let matching = enabled.filter(|it| {
            it.config
                .interface
                .types
                .iter()
                .any(|it| it.starts_with(interface))
        });
        builtin
            .into_iter()
            .flatten()
            .chain(matching.map(|plugin| plugin.name.clone()))
            .collect::<Vec<_>>()
    };
    let api = version
        .api_version
        .as_deref()
        .and_then(|version| version.split_once('.'));
    let api = api.and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
    let features = [
        (Feature::VolumeSubpath, api >= Some(SUBPATH_API)),
        (
            Feature::HostNetwork,
            blocking(move || Ok(engine.shares_namespace("net"))).await?,
        ),
        (
            Feature::AppArmor,
            info.security_options
                .iter()
                .flatten()
                .any(|it| it.starts_with("name=apparmor")),
        ),
    ];
    let log = [drivers(builtin.log, "docker.logdriver/"), vec!["none".to_owned()]].concat();
    Ok(RuntimeSupport::new(
        &log,
        &drivers(builtin.volume, "docker.volumedriver/"),
        &features,
    ))
}

/// Fails if the Docker Engine would silently ignore one of `options`. The scheduler normally avoids nodes that lack a
/// feature that the task needs. However, it may have placed the task before this node reported its features.
pub(super) async fn check(config: &DockerConfig, options: &ContainerOptions) -> Result<(), RuntimeError> {
    let ignorable = [Feature::VolumeSubpath, Feature::HostNetwork, Feature::AppArmor];
    if !ignorable.iter().any(|feature| feature.is_needed(options)) {
        return Ok(());
    }
    match query(config).await?.missing_feature(options) {
        Some(feature) => Err(RuntimeError::Invalid {
            field: "option",
            reason: feature.reason().to_owned(),
        }),
        None => Ok(()),
    }
}

//! Flags for the secrets and configs of a service: `--secret` and `--config` for `service create`, and their `-add` and
//! `-rm` forms for `service update`.

use std::collections::BTreeMap;

use clap::Args;
use mesh_api::engine::content::{ConfigReference, FileTarget, SecretReference};
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::ServiceSpec;

use crate::client::{Client, ContentKind};
use crate::error::CliError;
use crate::parse::secret_config::{config, secret};

/// The `service create` flags for secrets and configs.
#[derive(Debug, Default, Args)]
pub struct SecretConfigFlags {
    /// Specify a secret to expose to the service, as NAME or source=NAME,target=FILE,uid=0,gid=0,mode=0444
    #[arg(long = "secret", value_name = "SECRET", value_parser = secret)]
    secrets: Vec<SecretReference>,
    /// Specify a config to expose to the service, as NAME or source=NAME,target=FILE,uid=0,gid=0,mode=0444
    #[arg(long = "config", value_name = "CONFIG", value_parser = config)]
    configs: Vec<ConfigReference>,
}

/// The `service update` flags for secrets and configs.
#[derive(Debug, Default, Args)]
pub struct SecretConfigUpdateFlags {
    /// Add a secret, as NAME or source=NAME,target=FILE,uid=0,gid=0,mode=0444
    #[arg(long = "secret-add", value_name = "SECRET", value_parser = secret)]
    secrets_added: Vec<SecretReference>,
    /// Remove a secret
    #[arg(long = "secret-rm", value_name = "NAME")]
    secrets_removed: Vec<String>,
    /// Add a config, as NAME or source=NAME,target=FILE,uid=0,gid=0,mode=0444
    #[arg(long = "config-add", value_name = "CONFIG", value_parser = config)]
    configs_added: Vec<ConfigReference>,
    /// Remove a config
    #[arg(long = "config-rm", value_name = "NAME")]
    configs_removed: Vec<String>,
}

impl SecretConfigFlags {
    /// Adds the secrets and configs to the spec and resolves their names to IDs. Fails if a name is unknown or a target
    /// file is used twice.
    pub async fn apply(&self, spec: &mut ServiceSpec, client: &Client) -> Result<(), CliError> {
        add(spec, &self.secrets, client).await?;
        add(spec, &self.configs, client).await
    }
}

impl SecretConfigUpdateFlags {
    /// Removes the secrets and configs in the `-rm` flags from the service spec, then adds those in the `-add` flags.
    pub async fn apply(&self, spec: &mut ServiceSpec, client: &Client) -> Result<(), CliError> {
        remove::<SecretReference>(spec, &self.secrets_removed);
        remove::<ConfigReference>(spec, &self.configs_removed);
        add(spec, &self.secrets_added, client).await?;
        add(spec, &self.configs_added, client).await
    }
}

/// A service's reference to a secret or config.
pub trait ContentReference: Clone {
    /// Whether this type refers to a secret or to a config.
    const KIND: ContentKind;
    /// Returns the service spec's list of secret references or config references, depending on `Self`.
    fn list(spec: &mut ServiceSpec) -> &mut Option<Vec<Self>>;
    /// Returns the ID of the referenced secret or config.
    fn id(&self) -> &str;
    /// Returns the name of the referenced secret or config.
    fn name(&self) -> &str;
    /// Returns the path, owner and mode of the file in the container.
    fn file(&self) -> Option<&FileTarget>;
    /// Points the reference at another secret or config, keeping the target file.
    fn set(&mut self, id: &str, name: &str);
}

impl ContentReference for SecretReference {
    const KIND: ContentKind = ContentKind::Secret;
    fn list(spec: &mut ServiceSpec) -> &mut Option<Vec<Self>> {
        &mut spec.task_template.container_spec.get_or_insert_default().secrets
    }
    fn id(&self) -> &str {
        &self.secret_id
    }
    fn name(&self) -> &str {
        &self.secret_name
    }
    fn file(&self) -> Option<&FileTarget> {
        self.file.as_ref()
    }
    fn set(&mut self, id: &str, name: &str) {
        id.clone_into(&mut self.secret_id);
        name.clone_into(&mut self.secret_name);
    }
}

impl ContentReference for ConfigReference {
    const KIND: ContentKind = ContentKind::Config;
    fn list(spec: &mut ServiceSpec) -> &mut Option<Vec<Self>> {
        &mut spec.task_template.container_spec.get_or_insert_default().configs
    }
    fn id(&self) -> &str {
        &self.config_id
    }
    fn name(&self) -> &str {
        &self.config_name
    }
    fn file(&self) -> Option<&FileTarget> {
        self.file.as_ref()
    }
    fn set(&mut self, id: &str, name: &str) {
        id.clone_into(&mut self.config_id);
        name.clone_into(&mut self.config_name);
    }
}

fn remove<R: ContentReference>(spec: &mut ServiceSpec, names: &[String]) {
    if let Some(list) = R::list(spec) {
        list.retain(|reference| !names.iter().any(|name| name == reference.name()));
    }
}

async fn add<R: ContentReference>(
    spec: &mut ServiceSpec,
    added: &[R],
    client: &Client,
) -> Result<(), CliError> {
    if added.is_empty() {
        return Ok(());
    }
    let kind = R::KIND.name();
    for (at, reference) in added.iter().enumerate() {
        let target = |reference: &R| reference.file().map(|file| file.name.clone());
        if added[..at].iter().any(|other| target(other) == target(reference)) {
            let reason = format!("duplicate {kind} target for {} not allowed", reference.name());
            return Err(CliError::Usage(reason));
        }
    }
    R::list(spec)
        .get_or_insert_default()
        .extend(added.iter().cloned());
    find_ids::<R>(spec, client).await
}

/// Fills in the ID of each secret or config that `spec` refers to only by name. Fails if a name does not exist.
pub async fn find_ids<R: ContentReference>(spec: &mut ServiceSpec, client: &Client) -> Result<(), CliError> {
    let references = R::list(spec).iter_mut().flatten();
    let named: Vec<&mut R> = references.filter(|reference| reference.id().is_empty()).collect();
    if named.is_empty() {
        return Ok(());
    }
    let ids = ids(R::KIND, named.iter().map(|reference| reference.name()), client).await?;
    for reference in named {
        let name = reference.name().to_owned();
        let missing = || CliError::Failed(format!("{} not found: {name}", R::KIND.name()));
        reference.set(ids.get(&name).ok_or_else(missing)?, &name);
    }
    Ok(())
}

/// Returns a map from name to ID for the secrets or configs in `names` that exist.
async fn ids(
    kind: ContentKind,
    names: impl Iterator<Item = &str>,
    client: &Client,
) -> Result<BTreeMap<String, String>, CliError> {
    let mut filters = Filters::default();
    names.for_each(|name| filters.add("names", name));
    let found = client.contents(kind, &filters).await?;
    Ok(found
        .into_iter()
        .map(|content| (content.spec.name, content.id))
        .collect())
}

//! The `meshctl secret rotate` and `meshctl config rotate` commands. They create a new version and update every service
//! that uses an older version. The file's path inside the tasks does not change.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use mesh_api::engine::content::{Base64, ConfigReference, Content, ContentSpec, SecretReference};
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_compose::NAMESPACE_LABEL;

use super::create::read_data;
use super::version::{keep_advice, split_version};
use crate::client::{Client, ContentKind, ImageOptions, Rotate};
use crate::commands::service::flags::WaitFlags;
use crate::commands::service::flags::secret_config::ContentReference;
use crate::commands::service::wait::{ServiceChange, wait_for_services};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl secret rotate` and `meshctl config rotate`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl secret rotate db.password ./new-password.txt\n  meshctl config rotate site.conf - < site.conf"
)]
pub struct RotateArgs {
    /// Name of any existing version, such as key or key.v2
    #[arg(value_name = "NAME")]
    name: String,
    /// File to read the new content from, or '-' to read from STDIN
    #[arg(value_name = "FILE|-")]
    file: String,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Creates a new version of a secret or config and prints the version's name. Then updates the services to use the new
/// version.
pub async fn run(
    kind: ContentKind,
    args: RotateArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let data = read_data(&args.file).map_err(|source| CliError::File {
        path: args.file,
        source,
    })?;
    let existing = client.contents(kind, &Filters::default()).await?;
    let versions = versions(&args.name, existing);
    let newest = versions.last_key_value();
    let (number, newest) = newest.ok_or(CliError::NoSuch {
        kind: kind.name(),
        name: args.name.clone(),
    })?;
    let next = number.checked_add(1).ok_or_else(|| {
        CliError::Failed(format!(
            "cannot create a new version: {} already has the highest possible version number",
            newest.spec.name
        ))
    })?;
    let spec = ContentSpec {
        name: format!("{}.v{next}", split_version(&args.name).0),
        labels: newest.spec.labels.clone(),
        data: Some(Base64(STANDARD.encode(data))),
        templating: newest.spec.templating.clone(),
        ..ContentSpec::default()
    };
    let id = client.create_content(kind, &spec).await?;
    output.line(&spec.name)?;
    let is_used_by_acme =
        matches!(kind, ContentKind::Secret) && rotate_dns_secret(&spec.name, client, output).await?;
    let old: Vec<String> = versions.into_values().map(|version| version.id).collect();
    roll_out(
        kind,
        &Replacement {
            old,
            id,
            name: spec.name,
            is_used_by_acme,
        },
        args.wait,
        client,
        output,
    )
    .await
}

/// Makes ACME use the secret `name`, if it uses another version of that secret. Returns whether it does.
async fn rotate_dns_secret(name: &str, client: &Client, output: &mut Output) -> Result<bool, CliError> {
    let mut swarm = client.swarm().await?;
    if let Some(used) = swarm.spec.labels.get_mut(mesh_api::label::ACME_DNS_SECRET)
        && split_version(used).0.eq_ignore_ascii_case(split_version(name).0)
    {
        name.clone_into(used);
        client
            .update_swarm(swarm.version.index, &swarm.spec, Rotate::default())
            .await?;
        output.note(&format!("ACME now uses the DNS credentials in {name}."));
        return Ok(true);
    }
    Ok(false)
}

/// Returns all versions of a secret or config, keyed by version number. `name` can be the name of any version.
fn versions(name: &str, contents: Vec<Content>) -> BTreeMap<u64, Content> {
    let first = split_version(name).0;
    let of = |content: Content| match split_version(&content.spec.name) {
        (base, number) if base == first => Some((number, content)),
        _ => None,
    };
    contents.into_iter().filter_map(of).collect()
}

/// A new version of a secret or config, and the older versions that it replaces.
struct Replacement {
    /// The IDs of all older versions of the secret or config.
    old: Vec<String>,
    id: String,
    name: String,
    is_used_by_acme: bool,
}

impl Replacement {
    /// Makes the routes of `spec` use the new version of the secret. Returns whether `spec` changed.
    fn replace_in_routes(&self, spec: &mut ServiceSpec) -> bool {
        let mut found = false;
        for name in spec
            .route_secrets()
            .filter(|name| split_version(name).0 == split_version(&self.name).0)
        {
            name.clone_from(&self.name);
            found = true;
        }
        found
    }

    /// Updates `spec` to use the new version of the secret or config instead of any older version. Returns whether
    /// `spec` changed.
    fn replace<R: ContentReference>(&self, spec: &mut ServiceSpec) -> bool {
        let list = R::list(spec).iter_mut().flatten();
        let older: Vec<_> = list
            .filter(|reference| self.old.iter().any(|id| id == reference.id()))
            .collect();
        let found = !older.is_empty();
        for reference in older {
            reference.set(&self.id, &self.name);
        }
        found
    }
}

/// Updates every service that uses an older version of the secret or config, and then waits for the updates. If an
/// update is rejected, prints the error, continues with the other services and fails at the end.
async fn roll_out(
    kind: ContentKind,
    new: &Replacement,
    flags: WaitFlags,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut changed: Vec<Service> = Vec::new();
    let mut failed = false;
    for service in client.services(&Filters::default()).await? {
        let mut spec = service.spec.clone();
        let replaced = match kind {
            ContentKind::Secret => {
                new.replace::<SecretReference>(&mut spec) | new.replace_in_routes(&mut spec)
            }
            ContentKind::Config => new.replace::<ConfigReference>(&mut spec),
        };
        if !replaced {
            continue;
        }
        match client
            .update_service(
                &service.id,
                service.version.index,
                &spec,
                &ImageOptions::default(),
            )
            .await
        {
            Ok(warnings) => {
                for warning in warnings {
                    output.note(&warning);
                }
                changed.push(service);
            }
            Err(error) => {
                output.note(&format!("{}: {error}", service.spec.name));
                failed = true;
            }
        }
    }
    if failed && changed.is_empty() && !new.is_used_by_acme {
        client.remove_content(kind, &new.id).await?;
        return Err(CliError::Failed(format!(
            "removed {}, because no service accepted it",
            new.name
        )));
    }
    for service in &changed {
        output.note(&format!("updating {} to {}", service.spec.name, new.name));
    }
    warn_about_compose_files(kind, &new.name, &changed, output);
    let awaited: Vec<_> = changed
        .iter()
        .map(|service| ServiceChange::of(service, &service.spec.name))
        .collect();
    wait_for_services(&awaited, flags, client, output).await?;
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

/// Prints a warning for each stack that has a service in `changed`. The warning tells the user how to keep the new
/// version in the next deployment.
fn warn_about_compose_files(kind: ContentKind, name: &str, changed: &[Service], output: &mut Output) {
    let stacks = changed
        .iter()
        .filter_map(|service| service.spec.labels.get(NAMESPACE_LABEL));
    for stack in stacks.collect::<BTreeSet<_>>() {
        output.note(&format!(
            "the next `stack deploy` of {stack} will revert this {}; {}",
            kind.name(),
            keep_advice(name)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(name: &str) -> Content {
        let spec = ContentSpec {
            name: name.to_owned(),
            ..ContentSpec::default()
        };
        Content {
            id: format!("{name}-id"),
            spec,
            ..Content::default()
        }
    }

    #[test]
    fn versions_of_secret_or_config_are_ordered_by_numeric_suffix() {
        let known = ["key", "key.v10", "key.v9", "keys", "key.v", "other.v3"].map(content);
        let found = versions("key.v9", known.to_vec());
        let found: Vec<_> = found
            .iter()
            .map(|(number, it)| (*number, it.spec.name.as_str()))
            .collect();
        assert_eq!(found, [(1, "key"), (9, "key.v9"), (10, "key.v10")]);
        assert!(versions("nope", known.to_vec()).is_empty());
    }
}

//! The `meshctl secret rotate` and `meshctl config rotate` commands. They create a new version and update every service
//! that uses an older version. The file's path inside the tasks does not change.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use mesh_api::engine::content::{Base64, ContentSpec};
use mesh_api::engine::service::Service;
use mesh_api::mesh::Rotated;
use mesh_api::percent_encode;
use mesh_compose::NAMESPACE_LABEL;

use super::create::read_data;
use super::version::keep_advice;
use crate::client::{Client, ContentKind};
use crate::commands::service::flags::WaitFlags;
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

/// Creates a new version of a secret or config and gives it to the services in one transaction. Prints the version's name,
/// and waits for the updates.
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
    let spec = ContentSpec {
        data: Some(Base64(STANDARD.encode(data))),
        ..ContentSpec::default()
    };
    let path = format!("/mesh/v1/{}s/{}/rotate", kind.name(), percent_encode(&args.name));
    let Rotated {
        name,
        services,
        is_used_by_acme,
        warnings,
    } = client.http().post(&path, &spec).await?;
    output.line(&name)?;
    if is_used_by_acme {
        output.note(&format!("ACME now uses the DNS credentials in {name}."));
    }
    for warning in &warnings {
        output.note(warning);
    }
    for service in &services {
        output.note(&format!("updating {} to {name}", service.spec.name));
    }
    warn_about_compose_files(kind, &name, &services, output);
    let awaited: Vec<_> = services
        .iter()
        .map(|it| ServiceChange::of(it, &it.spec.name))
        .collect();
    wait_for_services(&awaited, args.wait, client, output).await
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

//! The `meshctl inspect` command, and the shared implementation of the `inspect` subcommand of each object type.

use clap::Args;
use mesh_api::engine::{container, content, image, network, node, service, task, volume};
use serde_json::Value;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::template::Template;

/// The object types and their API collections, in the order in which `inspect` searches them for a name.
const TYPES: [(&str, &str); 9] = [
    ("container", "containers"),
    ("image", "images"),
    ("network", "networks"),
    ("volume", "volumes"),
    ("service", "services"),
    ("task", "tasks"),
    ("node", "nodes"),
    ("secret", "secrets"),
    ("config", "configs"),
];

/// Arguments of `meshctl inspect`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl inspect web.1\n  meshctl inspect --type volume data --format '{{.Mountpoint}}'"
)]
pub struct InspectArgs {
    /// Object names or IDs
    #[arg(required = true, value_name = "NAME|ID")]
    objects: Vec<String>,
    /// Format output as 'json' or using a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Only return objects of this type
    #[arg(long = "type", value_name = "TYPE", value_parser = TYPES.map(|(name, _)| name))]
    kind: Option<String>,
}

/// Looks up each name in the collections of [`TYPES`] and prints the first match.
pub async fn run(args: &InspectArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let is_wanted = |kind: &str| args.kind.as_ref().is_none_or(|wanted| wanted == kind);
    let collections: Vec<_> = TYPES
        .iter()
        .filter(|(kind, _)| is_wanted(kind))
        .map(|(_, it)| *it)
        .collect();
    let find = async |reference: &str| {
        for collection in &collections {
            match client.inspect(collection, reference).await {
                Err(error) if error.is_not_found() => {}
                // A worker node returns 503 for cluster objects such as services. Unless the user specified an object
                // type, ignore the error and try the next type.
                Err(CliError::Daemon { status: 503, .. }) if args.kind.is_none() => {}
                found => return Ok((*collection, found?)),
            }
        }
        Err(CliError::NoSuch {
            kind: "object",
            name: reference.to_owned(),
        })
    };
    show(&args.objects, args.format.as_deref(), find, output).await
}

/// Prints the objects named by `references` from one API collection. `kind` is the singular noun for "no such …"
/// errors.
pub async fn inspect(
    collection: &str,
    kind: &'static str,
    references: &[String],
    format: Option<&str>,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let find = async |reference: &str| {
        let found = client.inspect(collection, reference).await;
        // For the objects of one node, Docker's CLI prints the daemon's error.
        let is_local = matches!(kind, "container" | "image" | "volume");
        Ok((
            collection,
            found.map_err(|error| {
                if is_local {
                    error
                } else {
                    error.or_no_such(kind, reference)
                }
            })?,
        ))
    };
    show(references, format, find, output).await
}

/// Looks up each reference with `find`, and prints the objects as a JSON array or according to `format`. If an object
/// does not exist, prints an error, continues and fails at the end.
async fn show<'a>(
    references: &[String],
    format: Option<&str>,
    find: impl AsyncFn(&str) -> Result<(&'a str, Value), CliError>,
    output: &mut Output,
) -> Result<(), CliError> {
    let template = format
        .filter(|format| *format != "json")
        .map(Template::parse)
        .transpose()?;
    let mut found = Vec::new();
    let mut failed = false;
    for reference in references {
        match find(reference).await {
            Ok(value) => found.push(value),
            Err(error) if error.is_not_found() || matches!(error, CliError::NoSuch { .. }) => {
                output.note(&error.to_string());
                failed = true;
            }
            Err(error) => return Err(error),
        }
    }
    match (format, template) {
        (_, Some(template)) => {
            for (collection, value) in &found {
                output.line(&render(&template, collection, value)?)?;
            }
        }
        (Some(_), None) => {
            for (_, value) in &found {
                output.line(&value.to_string())?;
            }
        }
        (None, None) => output.json(&found.into_iter().map(|(_, value)| value).collect())?,
    }
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

/// Renders `object` with `template`. `collection`, such as `containers` or `images`, determines the object's API type.
fn render(template: &Template, collection: &str, object: &Value) -> Result<String, CliError> {
    match collection {
        "containers" => template.render_as::<container::Container>(object),
        "images" => template.render_as::<image::ImageInspect>(object),
        "networks" => template.render_as::<network::Network>(object),
        "volumes" => template.render_as::<volume::Volume>(object),
        "services" => template.render_as::<service::Service>(object),
        "tasks" => template.render_as::<task::Task>(object),
        "nodes" => template.render_as::<node::Node>(object),
        _ => template.render_as::<content::Content>(object),
    }
}

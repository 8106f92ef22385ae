//! `meshctl inspect`, and `inspect` of each kind of object: JSON as the daemon returns it.

use clap::Args;
use mesh_api::engine::{container, content, image, network, node, service, task, volume};
use serde_json::Value;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::template::Template;

/// Types of objects in the order in which a name is looked up, with their collections in the API.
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

/// `meshctl inspect`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl inspect web.1\n  meshctl inspect --type volume data --format '{{.Mountpoint}}'"
)]
pub struct InspectArgs {
    /// Names or IDs
    #[arg(required = true, value_name = "NAME|ID")]
    objects: Vec<String>,
    /// Format output: 'json' or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Only return objects of this type
    #[arg(long = "type", value_name = "TYPE", value_parser = TYPES.map(|(name, _)| name))]
    kind: Option<String>,
}

/// Prints each object, of the first type that has one of the name.
pub async fn run(args: &InspectArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let is_wanted = |kind: &str| args.kind.as_ref().is_none_or(|wanted| wanted == kind);
    let collections: Vec<_> = TYPES.iter().filter(|(kind, _)| is_wanted(kind)).map(|(_, it)| *it).collect();
    let find = async |reference: &str| {
        for collection in &collections {
            match client.inspect(collection, reference).await {
                Err(error) if error.is_not_found() => {}
                // A worker has no services.
                Err(CliError::Daemon { status: 503, .. }) if args.kind.is_none() => {}
                found => return Ok((*collection, found?)),
            }
        }
        Err(CliError::NoSuch { kind: "object", name: reference.to_owned() })
    };
    show(&args.objects, args.format.as_deref(), find, output).await
}

/// Prints objects of a collection.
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
        Ok((collection, found.map_err(|error| error.or_no_such(kind, reference))?))
    };
    show(references, format, find, output).await
}

/// Prints what `find` gives as a JSON array, or each object through the template `format`. For an object that does not exist
/// it prints an error and goes on.
async fn show<'a>(
    references: &[String],
    format: Option<&str>,
    find: impl AsyncFn(&str) -> Result<(&'a str, Value), CliError>,
    output: &mut Output,
) -> Result<(), CliError> {
    let template = format.filter(|format| *format != "json").map(Template::parse).transpose()?;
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
    if failed { Err(CliError::AlreadyReported) } else { Ok(()) }
}

/// Renders an object with the type that the objects of `collection` have.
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

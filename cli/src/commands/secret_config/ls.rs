//! The `meshctl secret ls` and `meshctl config ls` commands.

use clap::Args;
use jiff::Timestamp;
use mesh_api::engine::content::Content;

use crate::client::{Client, ContentKind};
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::natural_order::natural_order;
use crate::output::text::since;

/// Arguments of `meshctl secret ls` and `meshctl config ls`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl secret ls\n  meshctl config ls --filter label=tier=front -q")]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

const FIELDS: &[(&str, &str)] = &[
    ("ID", "ID"),
    ("Name", "NAME"),
    ("Driver", "DRIVER"),
    ("CreatedAt", "CREATED"),
    ("UpdatedAt", "UPDATED"),
    ("Labels", "LABELS"),
];

/// Lists secrets or configs, sorted by name.
pub async fn run(
    kind: ContentKind,
    args: &LsArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut found = client.contents(kind, &args.list.filters()).await?;
    found.sort_by(|one, other| natural_order(&one.spec.name, &other.spec.name));
    let now = Timestamp::now();
    let rows = found.into_iter().map(|content| row(content, now)).collect();
    let columns: &[&str] = match kind {
        ContentKind::Secret => &["ID", "Name", "Driver", "CreatedAt", "UpdatedAt"],
        ContentKind::Config => &["ID", "Name", "CreatedAt", "UpdatedAt"],
    };
    Listing {
        fields: FIELDS,
        columns,
        rows,
    }
    .show(&args.list, output)
}

fn row(content: Content, now: Timestamp) -> Row {
    let labels: Vec<_> = content
        .spec
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    Row::new(
        FIELDS,
        [
            content.id,
            content.spec.name,
            String::new(),
            since(&content.created_at, now),
            since(&content.updated_at, now),
            labels.join(","),
        ],
    )
    .with_labels(content.spec.labels)
}

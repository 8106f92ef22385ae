//! The `meshctl image ls` and `meshctl images` commands.

use clap::Args;
use jiff::Timestamp;
use mesh_api::engine::image::ImageSummary;
use mesh_api::human::human_duration;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::{decimal_size, short_id};

/// Arguments of `meshctl image ls`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl image ls\n  meshctl image ls app\n  meshctl image ls --filter dangling=true -q"
)]
pub struct LsArgs {
    /// Show only images that match this name; '*' is a wildcard
    #[arg(value_name = "REPOSITORY[:TAG]")]
    name: Option<String>,
    /// Accepted for Docker compatibility and ignored, because no images are hidden
    #[arg(short, long, hide = true)]
    all: bool,
    #[command(flatten)]
    list: ListArgs,
}

const FIELDS: &[(&str, &str)] = &[
    ("ID", "IMAGE ID"),
    ("Repository", "REPOSITORY"),
    ("Tag", "TAG"),
    ("CreatedSince", "CREATED"),
    ("CreatedAt", "CREATED AT"),
    ("Size", "SIZE"),
];

/// The placeholder that Docker shows for a missing repository or tag.
const NONE: &str = "<none>";

/// Lists the images on the node, newest first.
pub async fn run(args: &LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut filters = args.list.filters();
    if let Some(name) = &args.name {
        filters.add("reference", name);
    }
    let images = client.images(&filters).await?;
    let now = Timestamp::now();
    let rows = images
        .iter()
        .flat_map(|image| rows(image, now, &args.list))
        .collect();
    let columns = &["Repository", "Tag", "ID", "CreatedSince", "Size"];
    Listing {
        fields: FIELDS,
        columns,
        rows,
    }
    .show(&args.list, output)
}

/// Returns one row per tag of the image. An untagged image gets one row per repository digest, or a single row if it
/// has no digest. With `--quiet`, always returns a single row.
fn rows(image: &ImageSummary, now: Timestamp, args: &ListArgs) -> Vec<Row> {
    let mut tags: Vec<_> = image
        .repo_tags
        .iter()
        .filter_map(|tag| tag.rsplit_once(':'))
        .collect();
    if tags.is_empty() {
        tags = image
            .repo_digests
            .iter()
            .filter_map(|it| Some((it.split_once('@')?.0, NONE)))
            .collect();
    }
    if tags.is_empty() || args.quiet {
        tags = vec![(NONE, NONE)];
    }
    let id = image.id.strip_prefix("sha256:").unwrap_or(&image.id);
    let id = if args.no_trunc {
        image.id.clone()
    } else {
        short_id(id)
    };
    let created = Timestamp::from_second(image.created).unwrap_or_default();
    let row = |(repository, tag): (&str, &str)| {
        Row::new(
            FIELDS,
            [
                id.clone(),
                repository.to_owned(),
                tag.to_owned(),
                format!("{} ago", human_duration(now.as_second() - image.created)),
                created.strftime("%Y-%m-%d %H:%M:%S +0000 UTC").to_string(),
                decimal_size(image.size),
            ],
        )
    };
    tags.into_iter().map(row).collect()
}

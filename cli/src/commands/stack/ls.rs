//! The `meshctl stack ls` command.

use std::collections::BTreeMap;

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_compose::NAMESPACE_LABEL;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::natural_order::natural_order;

/// Arguments of `meshctl stack ls`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl stack ls\n  meshctl stack ls --format '{{.Name}}'")]
pub struct LsArgs {
    /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.Name}}: {{.Services}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

const FIELDS: &[(&str, &str)] = &[("Name", "NAME"), ("Services", "SERVICES")];

/// Lists stacks with their service counts, sorted by name.
pub async fn run(args: LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut filters = Filters::default();
    filters.add("label", NAMESPACE_LABEL);
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for mut service in client.services(&filters).await? {
        *counts
            .entry(service.spec.labels.remove(NAMESPACE_LABEL).unwrap_or_default())
            .or_default() += 1;
    }
    let mut stacks: Vec<_> = counts.into_iter().collect();
    stacks.sort_by(|(one, _), (other, _)| natural_order(one, other));
    let rows = stacks
        .into_iter()
        .map(|(name, count)| Row::new(FIELDS, [name, count.to_string()]))
        .collect();
    let list = ListArgs {
        format: args.format,
        ..ListArgs::default()
    };
    Listing {
        fields: FIELDS,
        columns: &["Name", "Services"],
        rows,
    }
    .show(&list, output)
}

//! The `meshctl secret inspect` and `meshctl config inspect` commands.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use mesh_api::engine::content::Content;

use crate::client::{Client, ContentKind};
use crate::commands::inspect::inspect;
use crate::error::CliError;
use crate::output::Output;
use crate::output::text::go_time;

/// Arguments of `meshctl secret inspect` and `meshctl config inspect`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl secret inspect db.password\n  meshctl config inspect --pretty site.conf\n  meshctl config inspect --format '{{.Spec.Data}}' site.conf | base64 -d"
)]
pub struct InspectArgs {
    /// Names or IDs of the secrets or configs
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Format output as 'json' or using a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
}

/// Prints the details of each secret or config as JSON, with a template, or as text with `--pretty`.
pub async fn run(
    kind: ContentKind,
    args: &InspectArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    if !args.pretty {
        let format = args.format.as_deref();
        return inspect(
            kind.collection(),
            kind.name(),
            &args.names,
            format,
            client,
            output,
        )
        .await;
    }
    let mut failed = false;
    for name in &args.names {
        match client.content(kind, name).await {
            Ok(found) => output.raw(&pretty(kind, &found))?,
            Err(error) if error.is_not_found() => {
                output.note(&error.or_no_such(kind.name(), name).to_string());
                failed = true;
            }
            Err(error) => return Err(error),
        }
    }
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

/// Formats a secret or config in the layout of Docker's `inspect --pretty`.
fn pretty(kind: ContentKind, content: &Content) -> String {
    let times = [&content.created_at, &content.updated_at].map(|time| go_time(time));
    let labels = content
        .spec
        .labels
        .iter()
        .map(|(key, value)| match value.as_str() {
            "" => format!(" - {key}\n"),
            value => format!(" - {key}={value}\n"),
        });
    let labels: String = labels.collect();
    let labels = if labels.is_empty() {
        labels
    } else {
        format!("Labels:\n{labels}")
    };
    let (id, name, [created, updated]) = (&content.id, &content.spec.name, times);
    match kind {
        ContentKind::Secret => format!(
            "ID:              {id}\nName:              {name}\n{labels}Driver:            \nCreated at:        \
             {created}\nUpdated at:        {updated}\n"
        ),
        ContentKind::Config => format!(
            "ID:\t\t\t{id}\nName:\t\t\t{name}\n{labels}Created at:            \t{created}\nUpdated at:            \
             \t{updated}\nData:\n{}\n",
            text(content)
        ),
    }
}

/// Decodes a config's base64 data as UTF-8, replacing invalid sequences.
fn text(content: &Content) -> String {
    let data = content.spec.data.as_ref().map_or_default(|data| data.0.as_str());
    let bytes = STANDARD.decode(data).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    #[test]
    fn pretty_output_for_secrets_and_configs_matches_docker() {
        let text = r#"{"ID":"id1","CreatedAt":"2026-01-01T00:00:05.5Z","UpdatedAt":"2026-01-01T00:00:06Z","Spec":
            {"Name":"app","Labels":{"a":"1","b":""},"Data":"YT0xCg=="}}"#;
        let content: Content = decode(text.as_bytes()).unwrap();
        assert_eq!(
            pretty(ContentKind::Config, &content),
            "ID:\t\t\tid1\nName:\t\t\tapp\nLabels:\n - a=1\n - b\nCreated at:            \t2026-01-01 00:00:05.5 \
             +0000 utc\nUpdated at:            \t2026-01-01 00:00:06 +0000 utc\nData:\na=1\n\n"
        );
        let text = r#"{"ID":"id1","CreatedAt":"2026-01-01T00:00:05Z","UpdatedAt":"2026-01-01T00:00:06Z","Spec":
            {"Name":"key","Labels":{}}}"#;
        let content: Content = decode(text.as_bytes()).unwrap();
        assert_eq!(
            pretty(ContentKind::Secret, &content),
            "ID:              id1\nName:              key\nDriver:            \nCreated at:        2026-01-01 \
             00:00:05 +0000 utc\nUpdated at:        2026-01-01 00:00:06 +0000 utc\n"
        );
    }
}

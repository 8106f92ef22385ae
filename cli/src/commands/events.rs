//! The `meshctl events` command, which streams cluster events.

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use mesh_api::engine::event::Event;
use mesh_api::engine::filter::Filters;
use serde_json::Value;

use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::key_value;
use crate::output::template::Template;
use crate::output::text::printable;
use crate::parse::time::timestamp;

/// Arguments of `meshctl events`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl events\n  meshctl events --filter type=service --filter event=update\n  meshctl events --filter type=task --filter service=web\n  meshctl events --filter type=audit --since 24h --until 0s\n  meshctl events --filter event=task_failed --since 1h --until 0s\n  meshctl events --since 10m --until 0s\n  meshctl events --format '{{.Type}} {{.Action}} {{.Actor.Attributes.name}}'"
)]
pub struct EventsArgs {
    /// Filter output by type (such as container, node, service, network, task or audit), event (such as create or
    /// die), container, service, node, network, label or scope. Task events are shown only with type=task
    #[arg(short, long = "filter", value_name = "KEY=VALUE", value_parser = key_value)]
    filters: Vec<(String, String)>,
    /// Format output as 'json' or using a Go template, such as '{{.Type}} {{.Action}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Show events since a timestamp (such as 2026-01-31T12:00:00Z or a Unix time in seconds) or a relative time (such
    /// as 10m)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Stream events until this time (same formats as --since)
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

/// Prints events until Ctrl-C or the `--until` time. Without `--until`, the end of the stream is an error.
pub async fn run(args: &EventsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let zone = TimeZone::system();
    let format = Format::parse(args.format.as_deref(), &zone)?;
    let mut lines = client
        .http()
        .json_lines(&path(args, Timestamp::now(), &zone)?)
        .await?;
    let mut ctrl_c = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let event = tokio::select! {
            event = lines.next::<Event>() => event?,
            interrupted = &mut ctrl_c => return Ok(interrupted?),
        };
        match event {
            Some(event) if event.kind == "history" => {
                let end = Timestamp::from_second(event.time.saturating_add(1)).unwrap_or_default();
                output.note(&format!(
                    "WARNING: some events before {end} may be missing from this manager's history"
                ));
            }
            Some(event) => output.raw(&(format.show(&event)? + "\n"))?,
            None if args.until.is_some() => return Ok(()),
            None => {
                let host = client.http().host().to_owned();
                return Err(CliError::ConnectionLost {
                    host,
                    reason: "the event stream ended; meshd may have stopped, or the node may no longer be a \
                         manager"
                        .to_owned(),
                });
            }
        }
    }
}

fn path(args: &EventsArgs, now: Timestamp, zone: &TimeZone) -> Result<String, CliError> {
    let mut filters = Filters::default();
    for (name, value) in &args.filters {
        filters.add(name, value);
    }
    let mut path = format!("/events?audit=1&filters={}", percent_encode(&filters.to_json()));
    for (name, text) in [("since", &args.since), ("until", &args.until)] {
        if let Some(text) = text {
            let time =
                timestamp(text, now, zone).map_err(|why| CliError::Usage(format!("--{name}: {why}")))?;
            path.extend(["&", name, "=", &time]);
        }
    }
    Ok(path)
}

/// The output format selected by `--format`.
enum Format<'a> {
    Line(&'a TimeZone),
    Json,
    Template(Box<Template>),
}

impl<'a> Format<'a> {
    fn parse(format: Option<&str>, zone: &'a TimeZone) -> Result<Self, CliError> {
        match format {
            None | Some("") => Ok(Self::Line(zone)),
            Some("json") => Ok(Self::Json),
            Some(template) => Ok(Self::Template(Box::new(Template::parse(template)?))),
        }
    }

    fn show(&self, event: &Event) -> Result<String, CliError> {
        match self {
            Self::Line(zone) => Ok(line(event, zone)),
            Self::Json => Ok(value(event)?.to_string()),
            Self::Template(template) => template.render_as::<Event>(&value(event)?),
        }
    }
}

fn value(event: &Event) -> Result<Value, CliError> {
    serde_json::to_value(event).map_err(|error| CliError::Output(error.into()))
}

/// Formats an event as Docker does: `TIME TYPE ACTION ID (name=…, …)`.
fn line(event: &Event, zone: &TimeZone) -> String {
    let time = Timestamp::from_nanosecond(i128::from(event.time_nano)).unwrap_or_default();
    let time = time.to_zoned_datetime(zone.clone());
    let offset = if time.offset().seconds() == 0 { "Z" } else { "%:z" };
    let time = time
        .strftime(&format!("%Y-%m-%dT%H:%M:%S.%9f{offset}"))
        .to_string();
    let attributes = &event.actor.attributes;
    let attributes: Vec<_> = attributes
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let attributes = if attributes.is_empty() {
        String::new()
    } else {
        format!(" ({})", attributes.join(", "))
    };
    printable(&format!(
        "{time} {} {} {}{attributes}",
        event.kind, event.action, event.actor.id
    ))
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    fn event() -> Event {
        let text = r#"{"Type":"service","Action":"update","Actor":{"ID":"abc","Attributes":{"name":"web",
            "replicas.new":"4","replicas.old":"1"}},"scope":"swarm","time":1700000000,"timeNano":1700000000000000001}"#;
        decode(text.as_bytes()).unwrap()
    }

    #[test]
    fn event_line_matches_docker_format() {
        assert_eq!(
            line(&event(), &TimeZone::UTC),
            "2023-11-14T22:13:20.000000001Z service update abc (name=web, replicas.new=4, replicas.old=1)"
        );
        let mut forged = event();
        forged
            .actor
            .attributes
            .insert("name".to_owned(), "web\n\x1b[1mforged".to_owned());
        assert!(
            line(&forged, &TimeZone::UTC).contains("(name=web  [1mforged, "),
            "control characters in an attribute must be replaced"
        );
        let east = TimeZone::fixed(jiff::tz::offset(8));
        assert!(line(&event(), &east).starts_with("2023-11-15T06:13:20.000000001+08:00 service"));
    }

    #[test]
    fn events_can_be_formatted_with_template_or_as_json() {
        let zone = TimeZone::UTC;
        let shown = |format| {
            Format::parse(Some(format), &zone)
                .unwrap()
                .show(&event())
                .unwrap()
        };
        assert_eq!(
            shown("{{.Type}} {{.Actor.Attributes.name}} {{.Scope}} {{.Time}}"),
            "service web swarm 1700000000"
        );
        let json: Value = serde_json::from_str(&shown("json")).unwrap();
        assert_eq!(json["timeNano"], 1_700_000_000_000_000_001_i64);
        assert!(json.get("TimeNano").is_none(), "{json}");
    }

    #[test]
    fn filters_and_time_range_are_encoded_in_events_url() {
        let args = EventsArgs {
            filters: vec![("type".to_owned(), "service".to_owned())],
            format: None,
            since: Some("10m".to_owned()),
            until: Some("1700000000".to_owned()),
        };
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        assert_eq!(
            path(&args, now, &TimeZone::UTC).unwrap(),
            "/events?audit=1&filters=%7B%22type%22%3A%5B%22service%22%5D%7D&since=1799999400.000000000&until=1700000000"
        );
        let wrong = EventsArgs {
            since: Some("soon".to_owned()),
            ..args
        };
        let usage_error = path(&wrong, now, &TimeZone::UTC).unwrap_err();
        assert_eq!(
            (
                usage_error.exit_status(),
                usage_error.to_string().contains("--since: invalid time \"soon\"")
            ),
            (64, true)
        );
    }
}

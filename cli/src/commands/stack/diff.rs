//! The `meshctl stack diff` command.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use jiff::SignedDuration;
use mesh_api::confidential::redact;
use mesh_api::engine::service::ServiceSpec;
use mesh_compose::IMAGE_LABEL;
use serde_json::Value;

use super::directories;
use super::outcome::describe_effect;
use super::plan::{Deployment, StackFlags};
use super::project::Purpose;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Path of the environment variables in a service spec.
const ENV: &str = "TaskTemplate.ContainerSpec.Env";

/// Arguments of `meshctl stack diff`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack diff --build\n  meshctl stack diff -c compose.yaml shop\n  meshctl stack diff -c compose.yaml --prune shop"
)]
pub struct DiffArgs {
    #[command(flatten)]
    stack: StackFlags,
}

/// Prints the objects that a deployment would create (`+`), change (`~`) or remove (`-`).
/// Also prints the observed traffic that it would block (`!`).
pub async fn run(args: &DiffArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let deployment = Deployment::read(&args.stack, Purpose::Diff, client, output).await?;
    let plan = deployment.plan(client).await?;
    let paths = &deployment.stack.client_paths;
    for line in plan
        .traffic_notes
        .iter()
        .chain(&plan.warnings)
        .chain(&paths.report)
        .chain(&plan.notices)
    {
        output.note(line);
    }
    let volume = |it| format!("+ volume {}", directories::describe(it, args.stack.fill_volumes));
    let mut lines: Vec<_> = paths.new_volumes.iter().map(volume).collect();
    lines.extend(plan.networks.iter().map(|it| match it.attachable {
        Some(value) => format!("~ network {}: attachable: {value}", it.name),
        None => format!("+ network {}", it.name),
    }));
    for (kind, contents) in [("secret", &plan.secrets), ("config", &plan.configs)] {
        lines.extend(
            contents
                .iter()
                .filter(|it| it.is_new)
                .map(|it| format!("+ {kind} {}", it.version)),
        );
        lines.extend(
            contents
                .iter()
                .filter(|it| it.changes_labels)
                .map(|it| format!("~ {kind} {}: labels", it.version)),
        );
    }
    lines.extend(plan.removed.iter().map(|object| format!("- {object}")));
    for service in &plan.services {
        let Some(current) = &service.current else {
            lines.push(format!("+ service {}", service.spec.name));
            lines.extend(
                service
                    .spec
                    .describe_routes()
                    .iter()
                    .map(|route| format!("    route {route}")),
            );
            continue;
        };
        if let Some(effect) = describe_effect(service.effect) {
            lines.push(format!("~ service {}", service.spec.name));
            lines.extend(
                changes(current, &service.spec)
                    .iter()
                    .map(|change| format!("    {change}")),
            );
            lines.push(format!("    {effect}"));
        }
    }
    if lines.is_empty() {
        output.note("No changes.");
    }
    lines.extend(plan.blocked.iter().map(|message| format!("! {message}")));
    Ok(lines.iter().try_for_each(|line| output.line(line))?)
}

/// Describes each field that differs. Omits the confidential values, such as variables and commands.
fn changes(current: &ServiceSpec, planned: &ServiceSpec) -> Vec<String> {
    let [old, new] = [current, planned].map(|spec| fields(spec, false));
    let [old_shown, new_shown] = [current, planned].map(|spec| fields(spec, true));
    let is_public = |path| old.get(path) == old_shown.get(path) && new.get(path) == new_shown.get(path);
    let paths: BTreeSet<_> = old
        .keys()
        .chain(new.keys())
        .filter(|path| old.get(*path) != new.get(*path))
        .collect();
    let describe = |path| match (old.get(path), new.get(path)) {
        (old, new) if is_public(path) => {
            let [old, new] = [old, new].map(|value| value.map_or("(unset)", String::as_str));
            format!("{path}: {old} -> {new}")
        }
        (None, _) => format!("{path}: added"),
        (_, None) => format!("{path}: removed"),
        _ => format!("{path}: changed"),
    };
    paths.into_iter().map(describe).collect()
}

/// Returns the fields of `spec` that a diff compares, by their paths.
fn fields(spec: &ServiceSpec, is_redacted: bool) -> BTreeMap<String, String> {
    let mut value = serde_json::to_value(spec).unwrap_or_default();
    if is_redacted {
        redact("", &mut value);
    }
    let mut fields = BTreeMap::new();
    flatten("", &value, &mut fields);
    fields.remove(&format!("Labels.{IMAGE_LABEL}"));
    fields.remove("TaskTemplate.ForceUpdate");
    fields
}

/// Flattens the JSON `value` into `fields`, keyed by dotted path. A list of strings becomes a single entry, except that
/// each environment variable gets its own entry.
fn flatten(path: &str, value: &Value, fields: &mut BTreeMap<String, String>) {
    let child = |name: &str| {
        if path.is_empty() {
            name.to_owned()
        } else {
            format!("{path}.{name}")
        }
    };
    match value {
        Value::Object(entries) => {
            for (name, value) in entries {
                flatten(&child(name), value, fields);
            }
        }
        Value::Array(items) if path == ENV => {
            let variables = items.iter().filter_map(Value::as_str);
            fields.extend(
                variables.map(|text| (child(text.split('=').next().unwrap_or(text)), text.to_owned())),
            );
        }
        Value::Array(items) if items.iter().all(Value::is_object) => {
            items
                .iter()
                .enumerate()
                .for_each(|(at, item)| flatten(&child(&at.to_string()), item, fields));
        }
        Value::Null => {}
        Value::Number(number) if let Some(nanos) = number.as_i64().filter(|_| is_duration(path)) => {
            fields.insert(
                path.to_owned(),
                format!("{:#}", SignedDuration::from_nanos(nanos)).replace(' ', ""),
            );
        }
        value => drop(fields.insert(path.to_owned(), value.to_string())),
    }
}

/// Returns whether the field at `path` is a duration in nanoseconds.
fn is_duration(path: &str) -> bool {
    let name = path.rsplit('.').next().unwrap_or(path);
    [
        "Delay",
        "Interval",
        "Monitor",
        "StartInterval",
        "StartPeriod",
        "StopGracePeriod",
        "Timeout",
        "Window",
    ]
    .contains(&name)
}

//! Suggests `shop_web` after a command has failed to find `web`.
//!
//! Missing objects are reported by meshctl, meshd and the Docker Engine, mostly in Docker's fixed wording and without
//! an error code. This module therefore reads the printed messages, which covers every command.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_compose::NAMESPACE_LABEL;
use serde_json::Value;

use crate::client::Client;
use crate::output::Output;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The phrases with which messages report a missing object.
const MISSING: [&str; 6] = [
    "no such",
    "not found",
    "is not a service",
    "neither a service",
    "no reachable node",
    "has no volume",
];

/// The API path of each list of objects, and the words with which messages refer to those objects.
const LISTS: [(&str, &[&str]); 5] = [
    ("/services", &["service", "task", "container", "object"]),
    ("/networks", &["network", "object"]),
    ("/secrets", &["secret", "object"]),
    ("/configs", &["config", "object"]),
    ("/mesh/v1/volumes", &["volume", "object"]),
];

/// Prints a suggestion for each name in `command_line` that was reported as missing, but exists in a stack.
pub async fn stack_names(command_line: &str, client: &Client, output: &mut Output) {
    let (messages, mut found) = (output.take_notes(), BTreeSet::new());
    for (path, nouns) in LISTS {
        let names: Vec<_> = messages
            .iter()
            .flat_map(|message| missing_names(message, nouns, command_line))
            .collect();
        if !names.is_empty()
            && let Ok(Ok(list)) = tokio::time::timeout(LOOKUP_TIMEOUT, client.http().get::<Value>(path)).await
            && let Some(objects) = list.get("Volumes").unwrap_or(&list).as_array()
        {
            found.extend(names.into_iter().map(|name| full_names(name, objects)));
        }
    }
    for names in found.iter().filter(|names| !names.is_empty()) {
        output.note(&format!(
            "Did you mean {}? Names in a stack start with the stack's name.",
            names.join(" or ")
        ));
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| !it.is_alphanumeric() && !"_-.".contains(it))
        .filter(|word| !word.is_empty())
}

/// Returns the words of `command_line` that `message` repeats, if the message reports one of `nouns` as missing.
fn missing_names<'a>(message: &str, nouns: &[&str], command_line: &'a str) -> Vec<&'a str> {
    let lower = message.to_lowercase();
    if !MISSING.iter().any(|phrase| lower.contains(phrase))
        || !words(&lower).any(|word| nouns.contains(&word))
    {
        return Vec::new();
    }
    // A noun such as `config` can be a name too. The message then contains the word twice.
    let is_repeated =
        |name: &&str| words(message).filter(|word| word == name).count() > usize::from(nouns.contains(name));
    words(command_line).filter(is_repeated).collect()
}

/// Returns `name` with the prefix of each stack that has such an object. `name` may have a suffix, as in `web.1`.
fn full_names(name: &str, objects: &[Value]) -> Vec<String> {
    let is_meant = |short: &str| {
        name.strip_prefix(short)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    let mut names = BTreeSet::new();
    for spec in objects.iter().map(|object| object.get("Spec").unwrap_or(object)) {
        let full = spec["Name"].as_str().unwrap_or_default();
        if is_meant(full) {
            return Vec::new();
        }
        // The list of volumes has no labels, so any prefix counts there.
        let label = spec.get("Labels").map(|labels| labels[NAMESPACE_LABEL].as_str());
        let Some(stack) = label.unwrap_or_else(|| full.strip_suffix(name)?.strip_suffix('_')) else {
            continue;
        };
        if full.strip_prefix(&format!("{stack}_")).is_some_and(is_meant) {
            names.insert(format!("{stack}_{name}"));
        }
    }
    names.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_names_reported_as_missing_are_looked_up() {
        let names = |message| missing_names(message, LISTS[0].1, "service scale web=2 db=1");
        assert_eq!(names("no such service: web"), ["web"]);
        assert!(
            names("service web did not converge").is_empty() && names("network web not found").is_empty()
        );
    }

    #[test]
    fn every_stack_with_the_name_is_suggested() {
        let objects = [
            ("a_web", "a"),
            ("b_c_web", "b_c"),
            ("a_old_web", "a"),
            ("a_db", "a"),
            ("db", ""),
        ]
        .map(|(name, stack)| json!({"Spec": {"Name": name, "Labels": {NAMESPACE_LABEL: stack}}}));
        assert_eq!(full_names("web.1", &objects), ["a_web.1", "b_c_web.1"]);
        assert!(full_names("website", &objects).is_empty() && full_names("db", &objects).is_empty());
    }
}

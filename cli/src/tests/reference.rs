//! Generates `docs/reference/cli.md` from the clap definitions.

#[path = "../../../tests/structure/reference/page.rs"]
mod page;

use std::collections::BTreeMap;

use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory};

use crate::cli::Cli;

const INTRODUCTION: &str = "
`meshctl` is the command-line client of [meshd](meshd.md). Its commands and flags follow Docker's CLI. This page lists
every command with its options. `meshctl COMMAND --help` also shows examples.

The exit status is 0 on success, 64 for a usage error, 141 if the output was closed early and 1 for other errors. `exec`, `run` and `lab exec` return the
status of the command that they ran.

## Global options

These options go before the command, as in `meshctl --node n2 ps`.";

/// Minimum number of options in a table that several commands share. The reference page prints such a table only for
/// the first command, and the other commands link to it. Smaller tables are repeated.
const SHARED_OPTIONS_MIN: usize = 4;

/// The CLI reference page that is being generated, as a list of Markdown blocks.
#[derive(Default)]
struct Reference {
    blocks: Vec<String>,
    /// Maps the text of each option table to the first command that has those options.
    tables: BTreeMap<String, String>,
}

impl Reference {
    /// Adds a section for each subcommand of `parent`, recursively. `prefix` is the full name of `parent`.
    fn add_subcommands(&mut self, parent: &Command, prefix: &str) {
        for command in subcommands(parent) {
            let name = format!("{prefix} {}", command.get_name());
            let level = if prefix == "meshctl" { "##" } else { "###" };
            self.blocks.push(format!("{level} {name}"));
            self.blocks.push(description(command));
            if !command.has_subcommands() {
                let usage = command.clone().render_usage().to_string();
                self.blocks
                    .push(format!("Usage: `{}`", usage.trim_start_matches("Usage: ")));
            }
            let is_inherited = |arg: &Arg| {
                arg.is_global_set() && parent.get_arguments().any(|it| it.get_id() == arg.get_id())
            };
            self.add_options(
                &name,
                &arguments(command)
                    .filter(|arg| !is_inherited(arg))
                    .collect::<Vec<_>>(),
            );
            self.blocks.push(notes(command));
            self.add_subcommands(command, &name);
        }
    }

    fn add_options(&mut self, name: &str, arguments: &[&Arg]) {
        let table = page::table(["Option", "Description"], arguments.iter().copied().map(row));
        let first = self
            .tables
            .entry(table.clone())
            .or_insert_with(|| name.to_owned());
        if first != name && arguments.len() >= SHARED_OPTIONS_MIN {
            self.blocks
                .push(format!("The options are the same as for {}.", link(first)));
        } else {
            self.blocks.push(table);
        }
    }
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && arg.get_id() != "help")
}

fn link(name: &str) -> String {
    format!(
        "[`{}`](#{})",
        name.trim_start_matches("meshctl "),
        name.replace(' ', "-")
    )
}

/// Converts help text to Markdown that ends with a full stop.
fn sentence(help: Option<&StyledStr>) -> String {
    let help = help.map_or_default(ToString::to_string);
    // Split the text at backticks. Parts with an odd index are code spans, which need no Markdown escaping.
    let parts = help
        .trim()
        .trim_end_matches('.')
        .split('`')
        .enumerate()
        .map(|(index, part)| match index % 2 {
            0 => part.replace('<', "\\<").replace('*', "\\*"),
            _ => part.to_owned(),
        });
    if help.is_empty() {
        help.clone()
    } else {
        parts.collect::<Vec<_>>().join("`") + "."
    }
}

fn code_list(values: impl Iterator<Item = impl AsRef<str>>) -> String {
    values
        .map(|value| format!("`{}`", value.as_ref()))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Appends the sentence `HEADING: LIST.` to `text`, unless `list` is empty.
fn append(text: String, heading: &str, list: &str) -> String {
    if list.is_empty() {
        text
    } else {
        format!("{text} {heading}: {list}.")
    }
}

fn description(command: &Command) -> String {
    let about = sentence(command.get_long_about().or(command.get_about()));
    assert!(
        !about.is_empty(),
        "the command {} needs a doc comment",
        command.get_name()
    );
    append(about, "Alias", &code_list(command.get_all_aliases()))
}

/// Returns the text that follows the options in `--help`, without the examples.
fn notes(command: &Command) -> String {
    let text = command.get_after_help().map_or_default(ToString::to_string);
    let paragraphs = text
        .split("Examples:")
        .next()
        .unwrap()
        .trim()
        .split_terminator("\n\n");
    let paragraphs = paragraphs.map(|text| {
        if text.contains('\n') {
            format!("```text\n{text}\n```")
        } else {
            sentence(Some(&text.to_owned().into()))
        }
    });
    paragraphs.collect::<Vec<_>>().join("\n\n")
}

fn row(arg: &Arg) -> [String; 2] {
    let name = match arg.get_short().filter(|_| arg.get_long().is_some()) {
        Some(short) => format!("-{short}, {arg}"),
        None => arg.to_string(),
    };
    let mut text = sentence(arg.get_long_help().or(arg.get_help()));
    assert!(!text.is_empty(), "the argument {name} needs a doc comment");
    if arg.get_action().takes_values() {
        let mut values = arg.get_possible_values();
        values.retain(|value| !["true", "false"].contains(&value.get_name()));
        let values = values
            .iter()
            .filter(|value| !value.is_hide_set() && !arg.is_hide_possible_values_set());
        text = append(
            text,
            "Values",
            &code_list(values.map(clap::builder::PossibleValue::get_name)),
        );
        let defaults = arg.get_default_values().iter().filter(|value| !value.is_empty());
        text = append(
            text,
            "Default",
            &code_list(defaults.map(|value| value.to_string_lossy())),
        );
    }
    let variable = arg.get_env().map(|variable| variable.to_string_lossy());
    [
        format!("`{name}`"),
        append(text, "Environment variable", &code_list(variable.into_iter())),
    ]
}

#[test]
fn cli_reference_page_is_current() {
    let mut command = Cli::command();
    command.build();
    let mut reference = Reference {
        blocks: vec![INTRODUCTION.to_owned()],
        ..Reference::default()
    };
    reference.add_options("meshctl", &arguments(&command).collect::<Vec<_>>());
    let index = subcommands(&command).map(|it| {
        [
            link(&format!("meshctl {}", it.get_name())),
            sentence(it.get_about()),
        ]
    });
    reference.blocks.extend([
        "## Commands".to_owned(),
        page::table(["Command", "Description"], index),
    ]);
    reference.add_subcommands(&command, "meshctl");
    page::check("cli.md", "meshctl", &reference.blocks);
}

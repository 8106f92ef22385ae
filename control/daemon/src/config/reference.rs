//! Generates `docs/reference/meshd.md` from the clap definitions and the keys of the configuration file. Also checks
//! that the packaged `meshd.toml` lists every key.

#[path = "../../../../tests/structure/reference/page.rs"]
mod page;

use std::collections::BTreeSet;

use clap::{Arg, Command, CommandFactory};

use super::{Config, ConfigFile};
use crate::args::{CommandLine, Settings};

const INTRODUCTION: &str = "
`meshd` is the daemon that runs on every node. This page lists its settings. A flag overrides the environment variable,
which overrides the configuration file. meshd reads its settings only when it starts.

The configuration file is `/etc/mesh/meshd.toml`, unless `--config` or `MESHD_CONFIG` names another file. Ports and
counts are integers, repeatable settings are arrays of strings, and all other values are strings:";

const EXAMPLE: &str = r#"uplinks = ["eth0", "eth1"]
max-connections = 500000
metrics-addr = "127.0.0.1:9323""#;

const SETTINGS: &str = "
## Settings

In an environment variable, separate the values of a repeatable setting with commas.";

/// Returns the valid keys of the configuration file. They are extracted from the error that serde reports for an
/// unknown key.
fn file_keys() -> BTreeSet<String> {
    let error = toml::from_str::<ConfigFile>("unknown = 0").unwrap_err();
    let (_, keys) = error.message().split_once("expected one of").unwrap();
    keys.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Splits the help text of a flag into the description and the value from its `[default: …]` note.
fn help_and_default(arg: &Arg) -> (String, String) {
    let help = arg
        .get_long_help()
        .or(arg.get_help())
        .map_or_default(ToString::to_string);
    let parts = help
        .split_once(" [default: ")
        .and_then(|(summary, rest)| Some((summary, rest.split_once(']')?)));
    let (summary, (default, rest)) =
        parts.unwrap_or_else(|| panic!("the help text of {arg} needs a `[default: …]` note"));
    let is_literal = !default.contains([' ', '`']) && !["none", "all", "detected"].contains(&default);
    let default = if is_literal {
        format!("`{default}`")
    } else {
        default.to_owned()
    };
    (format!("{summary}.{}", rest.trim_start_matches('.')), default)
}

/// Returns a table row with the usage and the description of each command below `parent`.
fn commands(parent: &Command) -> Vec<[String; 2]> {
    let visible = parent
        .get_subcommands()
        .filter(|command| !command.is_hide_set() && command.get_name() != "help");
    let rows = visible.flat_map(|command| {
        if command.has_subcommands() {
            return commands(command);
        }
        let usage = command.clone().render_usage().to_string();
        let options = command
            .get_arguments()
            .filter(|arg| !arg.is_positional() && arg.get_id() != "help");
        let options: Vec<String> = options
            .filter(|arg| !arg.is_hide_set())
            .map(|arg| format!("[{arg}]"))
            .collect();
        let usage = usage
            .trim_start_matches("Usage: ")
            .replace("[OPTIONS]", &options.join(" "));
        vec![[format!("`{usage}`"), format!("{}.", command.get_about().unwrap())]]
    });
    rows.collect()
}

#[test]
fn meshd_reference_page_is_current() {
    toml::from_str::<ConfigFile>(EXAMPLE).unwrap();
    let mut command = CommandLine::command();
    command.build();
    let mut keys = file_keys();
    let (mut rows, mut sections) = (Vec::new(), Vec::new());
    for arg in command
        .get_arguments()
        .filter(|arg| arg.get_action().takes_values())
    {
        let flag = arg.get_long().unwrap();
        let variable = arg
            .get_env()
            .map_or_default(|name| format!("`{}`", name.display()));
        let key = keys
            .take(&arg.get_id().as_str().replace('_', "-"))
            .map(|key| format!("`{key}`"));
        let (help, default) = help_and_default(arg);
        rows.push([
            format!("[`--{flag}`](#--{flag})"),
            variable,
            key.unwrap_or_default(),
            default,
        ]);
        let short = arg.get_short().map_or_default(|short| format!("-{short}, "));
        sections.push(format!("### `--{flag}`\n\n`{short}{arg}`: {help}"));
    }
    let stop_tasks = command
        .get_arguments()
        .find(|arg| arg.get_id() == "stop_tasks")
        .unwrap();
    let stop_tasks = format!("## `--stop-tasks`\n\n{}", stop_tasks.get_long_help().unwrap());
    assert!(
        keys.is_empty(),
        "these keys of the configuration file have no flag: {keys:?}"
    );

    let blocks = [
        INTRODUCTION.to_owned(),
        format!("```toml\n{EXAMPLE}\n```"),
        SETTINGS.to_owned(),
        page::table(
            ["Flag", "Environment variable", "Configuration key", "Default"],
            rows,
        ),
        sections.join("\n\n"),
        stop_tasks,
        "## Commands\n\nThese commands do not start the daemon.".to_owned(),
        page::table(["Command", "Description"], commands(&command)),
    ];
    page::check("meshd.md", "meshd", &blocks);
}

#[test]
fn packaged_configuration_file_shows_every_setting() {
    let text = include_str!("../../packaging/meshd.toml");
    assert!(
        text.lines().all(|line| line.is_empty() || line.starts_with('#')),
        "a setting is not commented out"
    );
    // Unlike a real comment, a commented-out setting has no space after the `#`.
    let settings: Vec<_> = text
        .lines()
        .filter_map(|line| line.strip_prefix('#'))
        .filter(|line| line.starts_with(char::is_alphabetic))
        .collect();
    let mut keys: BTreeSet<_> = settings
        .iter()
        .map(|line| line.split(' ').next().unwrap().to_owned())
        .collect();
    // The packaged file omits this hidden setting, which is only needed for test clusters.
    keys.insert("docker-dir".to_owned());
    assert_eq!(keys, file_keys());

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, settings.join("\n")).unwrap();
    Config::new(Settings {
        config: Some(file.path().to_owned()),
        ..Settings::default()
    })
    .unwrap();
}

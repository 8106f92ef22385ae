//! The `meshctl stack env` commands, which manage the variables that the cluster stores for a stack.

use std::io::IsTerminal;
use std::path::Path;

use clap::{Args, Subcommand};
use mesh_api::label::selects_compose_project;
use mesh_api::mesh::StackVariablesChange;
use mesh_compose::Variables;
use serde_json::Value;

use super::files::{local_context, read_text};
use super::name::{StackOption, stack_path};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::prompt;

/// Subcommands of `meshctl stack env`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Store the variables of an environment file
    Import(ImportArgs),
    /// List the stored variables
    #[command(alias = "list")]
    Ls(LsArgs),
    /// Store variables
    Set(SetArgs),
    /// Remove stored variables
    Unset(UnsetArgs),
}

/// Arguments of `meshctl stack env import`.
#[derive(Debug, Args)]
#[command(after_help = "Stored variables that the file lacks stay.\
                  \n\nExamples:\n  meshctl stack env import .env\n  meshctl stack env import --stack staging .env.staging")]
pub struct ImportArgs {
    /// File in the format of .env, or '-' to read from STDIN. Any file but .env needs --stack
    #[arg(value_name = "FILE|-", default_value = ".env")]
    file: String,
    #[command(flatten)]
    stack: StackOption,
}

/// Arguments of `meshctl stack env ls`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack env ls\n  meshctl stack env ls --stack staging --format '{{.Name}}={{.Value}}'"
)]
pub struct LsArgs {
    #[command(flatten)]
    stack: StackOption,
    /// Also show the values
    #[arg(long, conflicts_with = "format")]
    values: bool,
    /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.Name}}={{.Value}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Arguments of `meshctl stack env set`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack env set DEBUG=0 WORKERS=4\n  meshctl stack env set --stack staging SECRET_KEY < key.txt"
)]
pub struct SetArgs {
    /// Variables to store. The value of one variable without '=' is read from STDIN, and so stays out of the shell's history
    #[arg(value_name = "NAME[=VALUE]", required = true)]
    variables: Vec<String>,
    #[command(flatten)]
    stack: StackOption,
}

/// Arguments of `meshctl stack env unset`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl stack env unset DEBUG")]
pub struct UnsetArgs {
    /// Names of the variables to remove
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    stack: StackOption,
}

const FIELDS: &[(&str, &str)] = &[("Name", "NAME"), ("Value", "VALUE")];

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut change = StackVariablesChange::default();
    let stack = match verb {
        Verb::Ls(args) => return list(args, client, output).await,
        Verb::Import(args) => {
            if args.stack.has_env_file() {
                return Err(CliError::Usage(
                    "pass the file without --env-file, as in `meshctl stack env import --stack STACK FILE`"
                        .to_owned(),
                ));
            }
            // The stack of this directory is usually production, and another file usually belongs to another stack.
            if !args.stack.is_named() && !matches!(args.file.as_str(), ".env" | "./.env") {
                return Err(CliError::Usage(format!(
                    "name the stack that gets the variables of {} with --stack",
                    args.file
                )));
            }
            change.set = import(&args.file, output)?;
            args.stack.find_without_files()?
        }
        Verb::Set(args) => {
            let stack = args.stack.find_without_files()?;
            change.set = assignments(&args.variables, output)?;
            stack
        }
        Verb::Unset(args) => {
            change.unset = args.names;
            args.stack.find_without_files()?
        }
    };
    client.http().post::<Value>(&path(&stack), &change).await?;
    let verb = if change.unset.is_empty() {
        "Stored"
    } else {
        "Removed"
    };
    let names: Vec<_> = change
        .set
        .keys()
        .chain(&change.unset)
        .map(String::as_str)
        .collect();
    Ok(output.line(&format!(
        "{verb} {} for stack {stack}. The next deployment applies the change.",
        names.join(", ")
    ))?)
}

/// Returns the variables that the cluster stores for `stack`.
pub async fn read(stack: &str, client: &Client) -> Result<Variables, CliError> {
    client.http().get(&path(stack)).await
}

fn path(stack: &str) -> String {
    format!("{}/env", stack_path(stack))
}

async fn list(args: LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let variables = read(&args.stack.find_without_files()?, client).await?;
    let listing = Listing {
        fields: FIELDS,
        columns: if args.values {
            &["Name", "Value"]
        } else {
            &["Name"]
        },
        rows: variables
            .into_iter()
            .map(|(name, value)| Row::new(FIELDS, [name, value]))
            .collect(),
    };
    listing.show(
        &ListArgs {
            format: args.format,
            ..ListArgs::default()
        },
        output,
    )
}

/// Reads an environment file as a deployment would. Fails if it is invalid or has no variable to store.
fn import(file: &str, output: &mut Output) -> Result<Variables, CliError> {
    let text = read_text(file)?;
    let (mut variables, warnings) = local_context()?.read_env_file(Path::new(file), &text)?;
    // A mangled password would override the right one on every machine.
    if let Some(warning) = warnings.first() {
        return Err(CliError::Failed(format!("{warning}; nothing was stored")));
    }
    for (name, _) in variables.extract_if(.., |name, _| selects_compose_project(name)) {
        output.note(&format!(
            "Skipping {name}, because it selects the files or the stack"
        ));
    }
    if variables.is_empty() {
        return Err(CliError::Failed(format!("{file} has no variable to store")));
    }
    Ok(variables)
}

/// Parses `NAME=VALUE` arguments, and reads the value of one bare `NAME` from standard input.
fn assignments(arguments: &[String], output: &mut Output) -> Result<Variables, CliError> {
    if arguments.iter().filter(|it| !it.contains('=')).count() > 1 {
        return Err(CliError::Usage(
            "only one variable can get its value from STDIN; write NAME=VALUE".to_owned(),
        ));
    }
    let mut variables = Variables::new();
    for argument in arguments {
        match argument.split_once('=') {
            Some((name, value)) => variables.insert(name.to_owned(), value.to_owned()),
            None => variables.insert(argument.clone(), read_value(argument, output)?),
        };
    }
    Ok(variables)
}

fn read_value(name: &str, output: &mut Output) -> Result<String, CliError> {
    let stdin = std::io::stdin();
    let text = if stdin.is_terminal() {
        prompt::read_secret(&format!("{name}: "), output)?
    } else {
        mesh_text::read(stdin)?
    };
    let value = text.trim_end_matches(['\r', '\n']);
    if value.is_empty() {
        return Err(CliError::Failed(format!(
            "STDIN has no value for {name}; to store an empty one, write {name}="
        )));
    }
    Ok(value.to_owned())
}

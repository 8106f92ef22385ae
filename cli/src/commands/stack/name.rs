//! Stack names, and the filter that selects the objects of a stack.

use std::path::PathBuf;

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::percent_encode;
use mesh_compose::NAMESPACE_LABEL;

use super::files::FileFlags;
use crate::error::CliError;

/// The arguments that select a deployed stack.
#[derive(Debug, Args)]
pub struct StackName {
    /// Name of the stack [default: as for `stack deploy`]
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: Option<String>,
    /// Path to the Compose file that names the stack
    #[arg(
        short = 'c',
        long,
        value_name = "FILE",
        value_delimiter = ',',
        conflicts_with = "stack"
    )]
    compose_file: Vec<String>,
    /// Read variables from this file instead of the .env file next to the Compose file
    #[arg(long, value_name = "FILE", conflicts_with = "stack")]
    env_file: Vec<PathBuf>,
}

impl StackName {
    pub fn find(&self) -> Result<String, CliError> {
        let files = FileFlags::of(&self.compose_file, &self.env_file);
        self.stack.clone().map_or_else(|| derive(&files), Ok)
    }
}

/// The flags that select a stack for a command whose arguments name something else.
#[derive(Debug, Args)]
pub struct StackOption {
    /// Name of the stack [default: as for `stack deploy`]
    #[arg(short, long, value_name = "STACK", value_parser = stack_name)]
    stack: Option<String>,
    /// Path to a Compose file of the stack
    #[arg(short = 'c', long, value_name = "FILE", value_delimiter = ',')]
    compose_file: Vec<String>,
    /// Read variables from this file instead of the .env file next to the Compose file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

impl StackOption {
    pub fn is_named(&self) -> bool {
        self.stack.is_some()
    }

    pub fn has_env_file(&self) -> bool {
        !self.env_file.is_empty()
    }

    /// Returns the name for a command that needs the files for nothing else. Fails if `--stack` makes them pointless.
    pub fn find_without_files(&self) -> Result<String, CliError> {
        self.refuse_pointless_files()?;
        self.find()
    }

    /// Fails if files are given although `--stack` names the stack.
    pub fn refuse_pointless_files(&self) -> Result<(), CliError> {
        if self.is_named() && (self.has_env_file() || !self.compose_file.is_empty()) {
            return Err(CliError::Usage(
                "--compose-file and --env-file only select the stack here, so they cannot be used with --stack"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    pub fn files(&self) -> FileFlags {
        FileFlags::of(&self.compose_file, &self.env_file)
    }

    pub fn find(&self) -> Result<String, CliError> {
        self.stack.clone().map_or_else(|| derive(&self.files()), Ok)
    }
}

/// Returns the name that `stack deploy` gives the stack of `files`.
fn derive(files: &FileFlags) -> Result<String, CliError> {
    match std::env::var("COMPOSE_PROJECT_NAME") {
        Ok(name) if !name.is_empty() => Ok(name),
        _ => files
            .open()
            .and_then(|files| files.stack_name())
            .map_err(|error| {
                CliError::Usage(format!("pass the stack's name; it cannot be derived: {error}"))
            }),
    }
}

/// Returns the path of `stack` in the API.
pub fn stack_path(stack: &str) -> String {
    format!("/mesh/v1/stacks/{}", percent_encode(stack))
}

/// Validates a stack name. Fails if it is empty or consists only of whitespace and quotes.
pub fn stack_name(text: &str) -> Result<String, String> {
    if text
        .chars()
        .all(|letter| letter.is_whitespace() || matches!(letter, '"' | '\''))
    {
        return Err(format!("invalid stack name: {text:?}"));
    }
    Ok(text.to_owned())
}

/// Adds a label filter that selects the objects of `stack`.
pub fn with_stack(mut filters: Filters, stack: &str) -> Filters {
    filters.add("label", &format!("{NAMESPACE_LABEL}={stack}"));
    filters
}

//! Stack names, and the filter that selects the objects of a stack.

use std::path::PathBuf;

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::percent_encode;
use mesh_compose::NAMESPACE_LABEL;

use super::files::FileFlags;
use crate::error::CliError;

/// The flags with which a command finds the stack's name if it gets none.
#[derive(Debug, Args)]
pub struct NameFlags {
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

impl NameFlags {
    pub fn find(&self) -> Result<String, CliError> {
        match std::env::var("COMPOSE_PROJECT_NAME") {
            Ok(name) if !name.is_empty() => Ok(name),
            _ => FileFlags::stack_name(&self.compose_file, &self.env_file).map_err(|error| {
                CliError::Usage(format!("pass the stack's name; it cannot be derived: {error}"))
            }),
        }
    }
}

/// The arguments that select a deployed stack.
#[derive(Debug, Args)]
pub struct StackName {
    /// Name of the stack [default: as for `stack deploy`]
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: Option<String>,
    #[command(flatten)]
    flags: NameFlags,
}

impl StackName {
    pub fn find(&self) -> Result<String, CliError> {
        self.stack.clone().map_or_else(|| self.flags.find(), Ok)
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

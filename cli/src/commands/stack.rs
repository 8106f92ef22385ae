//! The `meshctl stack` command. A stack is the set of objects whose namespace label holds the stack's name.

mod build;
mod config;
mod deploy;
mod diff;
mod directories;
mod files;
mod history;
mod logs;
mod ls;
pub mod name;
mod networks;
mod outcome;
mod plan;
mod project;
mod ps;
mod rm;
mod rollback;
mod services;
mod traffic;

use clap::Subcommand;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Subcommands of `meshctl stack`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Output the final config file, after doing merges and interpolations
    Config(config::ConfigArgs),
    /// Deploy a new stack or update an existing stack
    #[command(alias = "up")]
    Deploy(deploy::DeployArgs),
    /// Show what a deployment would change
    Diff(diff::DiffArgs),
    /// List the revisions of a stack
    History(history::HistoryArgs),
    /// Fetch the logs of all services in the stack
    Logs(logs::LogsArgs),
    /// List stacks
    #[command(alias = "list")]
    Ls(ls::LsArgs),
    /// List the tasks in the stack
    Ps(ps::PsArgs),
    /// Remove one or more stacks
    #[command(aliases = ["remove", "down"])]
    Rm(rm::RmArgs),
    /// Return the services of a stack to an earlier revision
    Rollback(rollback::RollbackArgs),
    /// List the services in the stack
    Services(services::ServicesArgs),
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Config(args) => config::run(&args, output),
        Verb::Deploy(args) => deploy::run(&args, client, output).await,
        Verb::Diff(args) => diff::run(&args, client, output).await,
        Verb::History(args) => history::run(args, client, output).await,
        Verb::Logs(args) => logs::run(&args, client, output).await,
        Verb::Ls(args) => ls::run(args, client, output).await,
        Verb::Ps(args) => ps::run(&args, client, output).await,
        Verb::Rm(args) => rm::run(&args, client, output).await,
        Verb::Rollback(args) => rollback::run(&args, client, output).await,
        Verb::Services(args) => services::run(&args, client, output).await,
    }
}

//! The `meshctl stack` command. A stack is the set of objects whose namespace label holds the stack's name.

mod build;
mod config;
mod deploy;
mod diff;
mod directories;
mod env;
mod files;
mod history;
mod logs;
mod ls;
mod maintenance;
pub mod name;
mod networks;
mod notices;
mod outcome;
mod pause;
mod plan;
mod project;
mod ps;
mod rm;
mod rollback;
pub mod run;
mod services;
mod shutdown;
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
    /// Manage the variables that the cluster stores for a stack
    #[command(subcommand)]
    Env(env::Verb),
    /// List the revisions of a stack
    History(history::HistoryArgs),
    /// Fetch the logs of all services in the stack
    Logs(logs::LogsArgs),
    /// List stacks
    #[command(alias = "list")]
    Ls(ls::LsArgs),
    /// Put the routes of a stack into maintenance, or end it
    #[command(subcommand)]
    Maintenance(maintenance::Verb),
    /// List the tasks in the stack
    Ps(ps::PsArgs),
    /// Remove one or more stacks
    #[command(aliases = ["remove", "down"])]
    Rm(rm::RmArgs),
    /// Return the services of a stack to an earlier revision
    Rollback(rollback::RollbackArgs),
    /// Run one command with the settings of a service
    Run(run::RunArgs),
    /// List the services in the stack
    Services(services::ServicesArgs),
    /// Start a stopped stack
    Start(pause::StartArgs),
    /// Stop all services of a stack, and keep its revisions and data
    Stop(pause::StopArgs),
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Config(args) => config::run(&args, output),
        Verb::Deploy(args) => deploy::run(&args, client, output).await,
        Verb::Diff(args) => diff::run(&args, client, output).await,
        Verb::Env(verb) => env::run(verb, client, output).await,
        Verb::History(args) => history::run(args, client, output).await,
        Verb::Logs(args) => logs::run(&args, client, output).await,
        Verb::Ls(args) => ls::run(args, client, output).await,
        Verb::Maintenance(verb) => maintenance::run(verb, client, output).await,
        Verb::Ps(args) => ps::run(&args, client, output).await,
        Verb::Rm(args) => rm::run(&args, client, output).await,
        Verb::Rollback(args) => rollback::run(&args, client, output).await,
        Verb::Services(args) => services::run(&args, client, output).await,
        Verb::Start(args) => pause::start(args, client, output).await,
        Verb::Stop(args) => pause::stop(args, client, output).await,
        // `cli.rs` runs this command, because it has an exit status of its own.
        Verb::Run(_) => Ok(()),
    }
}

//! The `meshctl service` command.

mod create;
pub(super) mod flags;
mod inspect;
mod ls;
mod pretty;
mod promote;
mod ps;
mod rebalance;
pub(super) mod rm;
mod rollback;
mod run;
mod scale;
mod update;
pub(super) mod wait;

use clap::Subcommand;

pub use self::ls::list_services;
use crate::client::Client;
use crate::commands::logs;
use crate::error::CliError;
use crate::output::Output;

/// Subcommands of `meshctl service`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a service
    Create(Box<create::CreateArgs>),
    /// List services
    #[command(alias = "list")]
    Ls(ls::LsArgs),
    /// List the tasks of one or more services
    Ps(ps::PsArgs),
    /// Fetch the logs of a service or task
    Logs(logs::LogsArgs),
    /// Display detailed information on one or more services
    Inspect(inspect::InspectArgs),
    /// Scale one or more replicated services
    Scale(scale::ScaleArgs),
    /// Update a service
    Update(Box<update::UpdateArgs>),
    /// Redistribute the tasks of one or more services evenly across the nodes
    Rebalance(rebalance::RebalanceArgs),
    /// Give all replicas the version of the service's canary
    Promote(promote::PromoteArgs),
    /// Start a run of a job now
    Run(run::RunArgs),
    /// Revert changes to a service's configuration
    Rollback(rollback::RollbackArgs),
    /// Remove one or more services
    #[command(alias = "remove")]
    Rm(rm::RmArgs),
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Create(args) => create::run(&args, client, output).await,
        Verb::Ls(args) => ls::run(&args, client, output).await,
        Verb::Ps(args) => ps::run(&args, client, output).await,
        Verb::Logs(args) => logs::run_for_service(&args, client, output).await,
        Verb::Inspect(args) => inspect::run(&args, client, output).await,
        Verb::Scale(args) => scale::run(&args, client, output).await,
        Verb::Update(args) => update::run(&args, client, output).await,
        Verb::Rebalance(args) => rebalance::run(&args, client, output).await,
        Verb::Promote(args) => promote::run(&args, client, output).await,
        Verb::Run(args) => run::run(&args, client, output).await,
        Verb::Rollback(args) => rollback::run(&args, client, output).await,
        Verb::Rm(args) => rm::run(&args, client, output).await,
    }
}

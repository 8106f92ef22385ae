//! The `meshctl swarm` command, which has the alias `cluster`.

mod acme;
pub mod backup;
mod ca;
mod encryption;
mod gateway;
pub mod init;
mod join;
pub mod join_token;
mod leave;
pub mod node_flags;
mod settings;
mod unlock;
pub mod unlock_key;
mod update;
pub mod upgrade;

use clap::Subcommand;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::template::formatted;

/// Subcommands of `meshctl swarm`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Initialize a swarm
    Init(Box<init::InitArgs>),
    /// Join a swarm as a worker or manager
    Join(join::JoinArgs),
    /// Manage join tokens
    JoinToken(join_token::JoinTokenArgs),
    /// Leave the swarm
    Leave(leave::LeaveArgs),
    /// Update the swarm
    Update(update::UpdateArgs),
    /// Show or complete a rolling upgrade of meshd
    #[command(subcommand)]
    Upgrade(upgrade::Verb),
    /// Save an encrypted backup of the swarm's state, including its secrets. Volumes and images are not included
    Backup(backup::BackupArgs),
    /// Display the key that encrypts automatic backups. Store the key outside the swarm
    #[command(
        after_help = "Examples:\n  meshctl swarm backup-key\n  (umask 077; meshctl swarm backup-key > backup.key)"
    )]
    BackupKey,
    /// Start a swarm from a backup after all managers were lost. This node becomes the only manager
    Restore(backup::RestoreArgs),
    /// Unlock a restarted manager. The unlock key is read from the terminal or STDIN
    Unlock(unlock::UnlockArgs),
    /// Manage the unlock key
    UnlockKey(unlock_key::UnlockKeyArgs),
    /// Display and rotate the root CA
    Ca(ca::CaArgs),
    /// Display detailed information on the swarm
    #[command(after_help = "Examples:\n  meshctl swarm inspect\n  meshctl swarm inspect --format '{{.ID}}'")]
    Inspect {
        /// Format output as 'json' or using a Go template
        #[arg(short, long, value_name = "FORMAT")]
        format: Option<String>,
    },
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Init(args) => init::run(&args, client, output).await,
        Verb::Join(args) => join::run(args, client, output).await,
        Verb::JoinToken(args) => join_token::run(&args, client, output).await,
        Verb::Leave(args) => leave::run(&args, client, output).await,
        Verb::Update(args) => update::run(&args, client, output).await,
        Verb::Upgrade(verb) => upgrade::run(verb, client, output).await,
        Verb::Backup(args) => backup::backup(args, client, output).await,
        Verb::BackupKey => backup::key(client, output).await,
        Verb::Restore(args) => backup::restore(args, client, output).await,
        Verb::Unlock(unlock::UnlockArgs {}) => unlock::run(client, output).await,
        Verb::UnlockKey(args) => unlock_key::run(&args, client, output).await,
        Verb::Ca(args) => ca::run(&args, client, output).await,
        Verb::Inspect { format } => inspect(format.as_deref(), client, output).await,
    }
}

async fn inspect(format: Option<&str>, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let value: serde_json::Value = client.http().get("/swarm").await?;
    match format {
        None => output.json(&value)?,
        Some(format) => output.line(&formatted::<mesh_api::engine::swarm::Swarm>(format, &value)?)?,
    }
    Ok(())
}

//! The `meshctl swarm unlock-key` command.

use clap::Args;

use crate::client::{Client, Rotate};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl swarm unlock-key`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm unlock-key\n  meshctl swarm unlock-key -q\n  meshctl swarm unlock-key --rotate"
)]
pub struct UnlockKeyArgs {
    /// Rotate the unlock key. Keep the old key until every manager has received the new key
    #[arg(long)]
    rotate: bool,
    /// Only display the key
    #[arg(short, long)]
    quiet: bool,
}

/// Prints the manager unlock key, after rotating it if `--rotate` is set. Fails if autolock is off.
pub async fn run(args: &UnlockKeyArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    if args.rotate {
        let swarm = client.swarm().await?;
        if swarm.spec.encryption_config.auto_lock_managers != Some(true) {
            return Err(CliError::Failed(
                "cannot rotate because autolock is not turned on (turn it on with `meshctl swarm update --autolock`)"
                    .to_owned(),
            ));
        }
        let rotate = Rotate {
            unlock_key: true,
            ..Rotate::default()
        };
        client
            .update_swarm(swarm.version.index, &swarm.spec, rotate)
            .await?;
        if !args.quiet {
            output.line("Successfully rotated manager unlock key.\n")?;
        }
    }
    if args.quiet {
        return Ok(output.line(&key(client).await?)?);
    }
    show(client, output).await
}

async fn key(client: &Client) -> Result<String, CliError> {
    let key = client.unlock_key().await?;
    if key.is_empty() {
        return Err(CliError::Failed(
            "no unlock key is set (turn on autolock with `meshctl swarm update --autolock`)".to_owned(),
        ));
    }
    Ok(key)
}

/// Prints the unlock key with instructions for unlocking a restarted manager.
pub async fn show(client: &Client, output: &mut Output) -> Result<(), CliError> {
    Ok(output.raw(&instructions(&key(client).await?))?)
}

fn instructions(key: &str) -> String {
    format!(
        "To unlock a swarm manager after it restarts, run the `meshctl swarm unlock`\ncommand and provide the \
         following key:\n\n    {key}\n\nRemember to store this key in a password manager, since without it you\n\
         will not be able to restart the manager.\n"
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn unlock_instructions_match_docker() {
        assert_eq!(
            super::instructions("SWMKEY-1-abc"),
            "To unlock a swarm manager after it restarts, run the `meshctl swarm unlock`\n\
             command and provide the following key:\n\n    SWMKEY-1-abc\n\n\
             Remember to store this key in a password manager, since without it you\n\
             will not be able to restart the manager.\n"
        );
    }
}

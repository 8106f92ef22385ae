//! The `meshctl swarm unlock` command.

use clap::Args;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::prompt::read_secret;

/// Arguments of `meshctl swarm unlock`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm unlock\n  meshctl swarm unlock < key.txt\n  meshctl --node n1 swarm unlock-key -q | meshctl --node n2 swarm unlock"
)]
pub struct UnlockArgs {}

/// Prompts for the unlock key and unlocks the connected manager. Fails if the node is not locked.
pub async fn run(client: &Client, output: &mut Output) -> Result<(), CliError> {
    let state = client.info().await?.swarm.local_node_state;
    match state.as_str() {
        "inactive" => return Err(CliError::Failed("this node is not part of a swarm".to_owned())),
        "locked" => {}
        _ => return Err(CliError::Failed("swarm is not locked".to_owned())),
    }
    let key = read_secret("Please enter unlock key: ", output)?;
    if key.is_empty() {
        return Err(CliError::Usage(
            "no unlock key was entered; run `meshctl swarm unlock-key` on an unlocked manager to display it"
                .to_owned(),
        ));
    }
    client.unlock(&key).await
}

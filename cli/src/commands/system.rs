//! The hidden `meshctl system dial-stdio` command, which is the remote end of an `ssh://` connection.

use clap::Subcommand;
use tokio::io::{self, AsyncWriteExt};

use crate::endpoint::Endpoint;
use crate::error::CliError;

/// Subcommands of `meshctl system`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Connect standard input and output to the daemon
    DialStdio,
}

/// Relays standard input and output until the daemon closes the connection. EOF on standard input only half-closes the
/// connection, because a command started with `exec` may still produce output.
pub async fn dial_stdio(endpoint: &Endpoint) -> Result<(), CliError> {
    let (mut from_daemon, mut to_daemon) = io::split(endpoint.connect().await?);
    tokio::spawn(async move {
        // Ignore errors, which mean that the daemon has stopped reading. Its response must still be relayed.
        let _ = io::copy(&mut io::stdin(), &mut to_daemon).await;
        let _ = to_daemon.shutdown().await;
    });
    let relayed = io::copy(&mut from_daemon, &mut io::stdout()).await;
    // Ignore a connection reset. It only means that the daemon closed the connection before reading all input.
    match relayed {
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error.into()),
        _ => Ok(io::stdout().flush().await?),
    }
}

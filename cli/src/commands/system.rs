//! The hidden `meshctl system dial-stdio` command, which is the remote end of an `ssh://` connection.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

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
///
/// If the user cannot open the socket but may use sudo without a password, as on cloud images, relays through sudo.
pub async fn dial_stdio(endpoint: &Endpoint) -> Result<(), CliError> {
    let stream = match endpoint.connect().await {
        Err(CliError::Unreachable { reason, .. })
            if reason.kind() == io::ErrorKind::PermissionDenied && can_use_sudo() =>
        {
            let mut sudo = Command::new("sudo");
            sudo.arg("-n").arg(std::env::current_exe()?).args([
                "--host",
                endpoint.host(),
                "system",
                "dial-stdio",
            ]);
            return Err(CliError::Failed(format!("cannot run sudo: {}", sudo.exec())));
        }
        connected => connected?,
    };
    let (mut from_daemon, mut to_daemon) = io::split(stream);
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

fn can_use_sudo() -> bool {
    let mut sudo = Command::new("sudo");
    sudo.args(["-n", "true"]).stdin(Stdio::null());
    !nix::unistd::geteuid().is_root() && sudo.output().is_ok_and(|output| output.status.success())
}

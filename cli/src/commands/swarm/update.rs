//! The `meshctl swarm update` command.

use clap::Args;

use super::settings::SettingFlags;
use super::{encryption, unlock_key};
use crate::client::{Client, Rotate};
use crate::commands::backup;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl swarm update`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm update --task-history-limit 10\n  meshctl swarm update --autolock\n  meshctl swarm update --acme-email ops@example.com\n  meshctl swarm update --cert-expiry 720h\n  meshctl swarm update --encryption on\n  meshctl swarm update --ingress-reply direct\n  meshctl swarm update --readiness-port 8099"
)]
pub struct UpdateArgs {
    #[command(flatten)]
    settings: SettingFlags,
}

/// Updates the cluster settings, and prints the unlock key if this turns autolock on. Fails if no flag is set.
/// With `--encryption`, waits until the nodes have switched.
pub async fn run(args: &UpdateArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    args.settings.check()?;
    if args.settings.is_empty() {
        return Err(CliError::Usage(
            "nothing to update: use a flag such as --task-history-limit (see `meshctl swarm update --help`)"
                .to_owned(),
        ));
    }
    let swarm = client.swarm().await?;
    let locked_before = swarm.spec.encryption_config.auto_lock_managers == Some(true);
    let mut spec = swarm.spec.clone();
    args.settings.apply(&mut spec);
    client
        .update_swarm(swarm.version.index, &spec, Rotate::default())
        .await?;
    output.line("Swarm updated.")?;
    if !locked_before && args.settings.autolock() == Some(true) {
        unlock_key::show(client, output).await?;
        if backup::status(client).await.is_ok() {
            output.note(
                "warning: autolock does not protect the backups of `meshctl backup`: the repository's password reveals \
                 every secret without the unlock key",
            );
        }
    }
    match &args.settings.encryption {
        Some(wanted) => encryption::wait(wanted, client, output).await,
        None => Ok(()),
    }
}

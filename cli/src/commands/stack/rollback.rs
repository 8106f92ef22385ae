//! The `meshctl stack rollback` command.

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::{StackOptions, StackPlan};

use super::name::{StackName, stack_path, with_stack};
use super::outcome;
use super::project::read_status;
use super::traffic::confirm;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack rollback`.
#[derive(Debug, Args)]
#[command(
    after_help = "Deploys an earlier revision again. Each further rollback goes further back. Volume data, secrets and \
                        restrictions of access stay as they are, and no job runs again. A stack that was removed in the last \
                        seven days comes back.\
                        \n\nExamples:\n  meshctl stack rollback shop\n  meshctl stack rollback --to 3 shop"
)]
#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
pub struct RollbackArgs {
    #[command(flatten)]
    stack: StackName,
    /// The revision to restore, from `stack history` [default: the last one that has worked before the current one]
    #[arg(long, value_name = "REVISION")]
    to: Option<u32>,
    /// Remove the services that the revision does not have
    #[arg(long)]
    prune: bool,
    /// With --prune, remove the services even if that blocks traffic that has been in use
    #[arg(long, requires = "prune")]
    confirm_blocking: bool,
    /// Confirm that a restricted port or route returns to a service without that restriction
    #[arg(long)]
    confirm_opening: bool,
    /// Roll back even if no node has an image and the managers cannot find it in its registry
    #[arg(long)]
    no_resolve_image: bool,
    /// Exit as soon as the revision is stored, instead of waiting for its result
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

/// Restores a revision in one transaction, and waits for it unless `--detach` is set.
pub async fn run(args: &RollbackArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let name = args.stack.find()?;
    let to = args.to.map_or_default(|it| it.to_string());
    let path = format!(
        "{}/rollback?to={to}&noResolveImage={}",
        stack_path(&name),
        args.no_resolve_image
    );
    let options = StackOptions {
        prune: args.prune,
        confirm_opening: args.confirm_opening,
    };
    let mut deployed = Vec::new();
    if args.prune {
        read_status(&name, client).await?;
        let plan: StackPlan = client.http().post(&format!("{path}&dryRun=1"), &options).await?;
        confirm(&plan, args.confirm_blocking, "omit --prune", output)?;
        deployed = client.services(&with_stack(Filters::default(), &name)).await?;
    }
    let done: StackPlan = client.http().post(&path, &options).await?;
    done.restores
        .iter()
        .try_for_each(|number| output.line(&format!("Restoring revision {number}")))?;
    outcome::show_changes(&done, output)?;
    if args.detach {
        return outcome::detach(&name, &done, output);
    }
    outcome::wait(&name, &done, &deployed, args.quiet, client, output).await
}

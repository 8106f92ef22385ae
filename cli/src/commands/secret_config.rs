//! The `meshctl secret` and `meshctl config` commands, which have the same subcommands.

mod create;
mod inspect;
mod ls;
mod rotate;
pub mod version;

use clap::{Command, Subcommand};

use crate::client::{Client, ContentKind};
use crate::commands::for_each::for_each;
use crate::error::CliError;
use crate::output::Output;

/// Subcommands of `meshctl secret` and `meshctl config`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a secret or config from a file or STDIN
    Create(create::CreateArgs),
    /// List secrets or configs
    #[command(alias = "list")]
    Ls(ls::LsArgs),
    /// Display detailed information on one or more secrets or configs
    Inspect(inspect::InspectArgs),
    /// Create a new version of a secret or config, and update the services that use an older version
    Rotate(rotate::RotateArgs),
    /// Remove one or more secrets or configs
    #[command(
        alias = "remove",
        after_help = "Examples:\n  meshctl secret rm key\n  meshctl config rm app.v1 app.v2"
    )]
    Rm {
        /// Names or IDs of the secrets or configs
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

/// Adapts a subcommand's help summary to `kind`. For example, "a secret or config" becomes "a secret".
pub fn describe(subcommand: Command, kind: ContentKind) -> Command {
    let about = subcommand.get_about().map_or_default(ToString::to_string);
    let about = about
        .replace("secrets or configs", kind.collection())
        .replace("secret or config", kind.name());
    subcommand.about(about)
}

/// Runs the selected subcommand.
pub async fn run(
    kind: ContentKind,
    verb: Verb,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    match verb {
        Verb::Create(args) => create::run(kind, args, client, output).await,
        Verb::Ls(args) => ls::run(kind, &args, client, output).await,
        Verb::Inspect(args) => inspect::run(kind, &args, client, output).await,
        Verb::Rotate(args) => rotate::run(kind, args, client, output).await,
        Verb::Rm { names } => {
            for_each(&names, output, |name| async move {
                client
                    .remove_content(kind, name)
                    .await
                    .map_err(|error| error.or_no_such(kind.name(), name))
            })
            .await
        }
    }
}

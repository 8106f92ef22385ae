//! The `meshctl context` commands, which work without a daemon.

use std::path::PathBuf;

use clap::Subcommand;

use super::for_each::for_each;
use crate::context::{Context, ContextStore};
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};

/// Subcommands of `meshctl context`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a context, which Docker's CLI can use too
    #[command(
        after_help = "Examples:\n  meshctl context create prod --docker host=ssh://ann@n1\n  \
        meshctl context create prod --docker host=tcp://n1:2376,ca=ann/ca.pem,cert=ann/cert.pem,key=ann/key.pem"
    )]
    Create {
        /// Name of the context
        name: String,
        /// Endpoint of the daemon. A tcp:// host also needs ca=FILE, cert=FILE and key=FILE, which are copied
        #[arg(long, value_name = "host=HOST[,KEY=FILE]", value_parser = endpoint)]
        docker: EndpointOptions,
        /// Description of the context
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// List contexts, including those that Docker's CLI has created
    #[command(visible_alias = "list", after_help = "Examples:\n  meshctl context ls")]
    Ls {
        /// Only display names
        #[arg(short, long)]
        quiet: bool,
        /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.Name}}'
        #[arg(long, value_name = "FORMAT")]
        format: Option<String>,
    },
    /// Set the current context of meshctl. The current context of Docker's CLI does not change
    #[command(after_help = "Examples:\n  meshctl context use prod\n  meshctl context use default")]
    Use {
        /// Name of the context
        name: String,
    },
    /// Print the name of the current context
    #[command(after_help = "Examples:\n  meshctl context show")]
    Show,
    /// Display detailed information on one or more contexts
    #[command(after_help = "Examples:\n  meshctl context inspect prod")]
    Inspect {
        /// Names of the contexts [default: the current context]
        #[arg(value_name = "CONTEXT")]
        names: Vec<String>,
    },
    /// Remove one or more contexts. This also removes them from Docker's CLI
    #[command(visible_alias = "remove", after_help = "Examples:\n  meshctl context rm prod")]
    Rm {
        /// Remove a context even if it is the current one
        #[arg(short, long)]
        force: bool,
        /// Names of the contexts
        #[arg(required = true, value_name = "CONTEXT")]
        names: Vec<String>,
    },
}

/// The value of `--docker`.
#[derive(Debug, Clone)]
pub struct EndpointOptions {
    host: String,
    tls_files: Option<[PathBuf; 3]>,
}

fn endpoint(text: &str) -> Result<EndpointOptions, String> {
    let mut values = [None; 4];
    for option in text.split(',') {
        let (key, value) = option.split_once('=').unwrap_or_default();
        let index = ["host", "ca", "cert", "key"]
            .iter()
            .position(|known| *known == key);
        values
            [index.ok_or_else(|| format!("unknown option {option:?}: expected host, ca, cert or key"))?] =
            Some(value);
    }
    match values {
        [Some(host), None, None, None] => Ok(EndpointOptions {
            host: host.to_owned(),
            tls_files: None,
        }),
        [Some(host), Some(ca), Some(cert), Some(key)] => Ok(EndpointOptions {
            host: host.to_owned(),
            tls_files: Some([ca, cert, key].map(PathBuf::from)),
        }),
        _ => Err("expected host=HOST, and either all or none of ca=FILE, cert=FILE and key=FILE".to_owned()),
    }
}

const FIELDS: &[(&str, &str)] = &[
    ("Name", "NAME"),
    ("Current", "CURRENT"),
    ("Description", "DESCRIPTION"),
    ("DockerEndpoint", "ENDPOINT"),
];

/// Runs a `meshctl context` command. `current` returns the name of the context that other commands would use.
pub async fn run(
    verb: Verb,
    current: impl Fn() -> Result<String, CliError>,
    output: &mut Output,
) -> Result<(), CliError> {
    let store = ContextStore::of_user();
    match verb {
        Verb::Create {
            name,
            docker,
            description,
        } => {
            let context = Context::new(&name, &description.unwrap_or_default(), &docker.host);
            store.create(&context, docker.tls_files.as_ref())?;
            Ok(output.line(&name)?)
        }
        Verb::Ls { quiet, format } => {
            let (current, args) = (
                current()?,
                ListArgs {
                    quiet,
                    format,
                    ..ListArgs::default()
                },
            );
            let row = |context: &Context| {
                let is_current = context.name() == current;
                let cells = [
                    context.name(),
                    if is_current { "*" } else { "" },
                    context.description(),
                    context.host(),
                ];
                let row = Row::new(FIELDS, cells.map(str::to_owned));
                if args.is_table() {
                    row
                } else {
                    row.with_flag("Current", is_current)
                }
            };
            let (columns, rows) = (
                &["Name", "Current", "Description", "DockerEndpoint"],
                store.list()?,
            );
            Listing {
                fields: FIELDS,
                columns,
                rows: rows.iter().map(row).collect(),
            }
            .show(&args, output)
        }
        Verb::Use { name } => {
            store.select(&name)?;
            if current()? != name {
                output.note("WARNING: MESH_HOST, MESH_CONTEXT or a flag overrides the current context");
            }
            Ok(output.line(&name)?)
        }
        Verb::Show => Ok(output.line(&current()?)?),
        Verb::Inspect { names } => {
            let names = if names.is_empty() { vec![current()?] } else { names };
            let contexts = names
                .iter()
                .map(|name| Ok(store.get(name)?.0))
                .collect::<Result<_, CliError>>()?;
            Ok(output.json(&contexts)?)
        }
        Verb::Rm { force, names } => {
            for_each(&names, output, |name| {
                std::future::ready(store.remove(name, force))
            })
            .await
        }
    }
}

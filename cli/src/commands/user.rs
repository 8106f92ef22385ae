//! The `meshctl user` commands, which manage the users of the API's TLS listener.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mesh_api::user::{User, UserCreate, UserCreated};
use mesh_compose::notation::units::duration;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::Value;

use super::for_each::for_each;
use super::swarm::upgrade::require_finalized;
use crate::client::{Client, percent_encode};
use crate::context::write_private;
use crate::endpoint::tls_files_in;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};

const USERS: &str = "/mesh/v1/users";

/// Subcommands of `meshctl user`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Add a user and write the user's certificate and key to a new directory
    Add(AddArgs),
    /// List users
    #[command(visible_alias = "list", after_help = "Examples:\n  meshctl user ls")]
    Ls {
        /// Only display names
        #[arg(short, long)]
        quiet: bool,
        /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.Name}}'
        #[arg(long, value_name = "FORMAT")]
        format: Option<String>,
    },
    /// Remove one or more users, revoke their certificates and close their connections
    #[command(visible_alias = "remove", after_help = "Examples:\n  meshctl user rm ann")]
    Rm {
        /// Names of the users
        #[arg(required = true, value_name = "USER")]
        names: Vec<String>,
    },
}

/// Arguments of `meshctl user add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl user add ann --role viewer\n  \
    meshctl user add ci --role deployer --stack shop --stack staging --expiry 720h --output ci-certs")]
pub struct AddArgs {
    /// Name of the user
    name: String,
    /// Role of the user. A viewer can only read, a deployer can release its stacks, and an admin is equivalent to root on every node
    #[arg(long, value_parser = ["viewer", "deployer", "admin"])]
    role: String,
    /// A stack that a deployer may release. Can be repeated
    #[arg(long, value_name = "NAME", required_if_eq("role", "deployer"))]
    stack: Vec<String>,
    /// Validity period of the certificate, from 1m to 87600h
    #[arg(long, value_name = "DURATION", default_value = "8760h", value_parser = expiry)]
    expiry: u64,
    /// Directory to create for ca.pem, cert.pem and key.pem [default: the user's name]
    #[arg(short, long, value_name = "DIR")]
    output: Option<PathBuf>,
}

fn expiry(text: &str) -> Result<u64, String> {
    let nanos = u64::try_from(duration(text).map_err(|error| error.to_string())?)
        .ok()
        .filter(|nanos| *nanos > 0);
    nanos.ok_or_else(|| "the duration must be positive".to_owned())
}

const FIELDS: &[(&str, &str)] = &[
    ("Name", "NAME"),
    ("Role", "ROLE"),
    ("Stack", "STACK"),
    ("CreatedAt", "CREATED"),
    ("ExpiresAt", "EXPIRES"),
    ("Fingerprint", "FINGERPRINT"),
];

/// Runs a `meshctl user` command.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Add(args) => add(&args, client, output).await,
        Verb::Ls { quiet, format } => {
            let users: Vec<User> = client.http().get(USERS).await?;
            let row = |it: User| {
                Row::new(
                    FIELDS,
                    [
                        it.name,
                        it.role,
                        it.stack
                            .into_iter()
                            .chain(it.more_stacks)
                            .collect::<Vec<_>>()
                            .join(","),
                        it.created_at,
                        it.expires_at,
                        it.fingerprint,
                    ],
                )
            };
            let (columns, rows) = (
                &["Name", "Role", "CreatedAt", "ExpiresAt", "Stack"],
                users.into_iter().map(row).collect(),
            );
            Listing {
                fields: FIELDS,
                columns,
                rows,
            }
            .show(
                &ListArgs {
                    quiet,
                    format,
                    ..ListArgs::default()
                },
                output,
            )
        }
        Verb::Rm { names } => {
            let remove = async |name: &str| {
                client
                    .http()
                    .delete::<Value>(&format!("{USERS}/{}", percent_encode(name)))
                    .await
                    .map(drop)
            };
            for_each(&names, output, remove).await
        }
    }
}

async fn add(args: &AddArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    if args.stack.len() > 1 {
        require_finalized("a deployer of several stacks", client).await?;
    }
    let dir = args.output.as_deref().unwrap_or(Path::new(&args.name));
    // Create the directory before adding the user. Otherwise, a bad path would leave behind a user whose private key
    // was never saved.
    DirBuilder::new().mode(0o700).create(dir).map_err(|error| {
        CliError::Failed(format!(
            "cannot create {}: {error}; choose another directory with --output",
            dir.display()
        ))
    })?;
    let added = request_certificate(args, client).await;
    // Ignore a failure to remove the empty directory, because the request's error is more important.
    let (key, created) = added.inspect_err(|_| drop(fs::remove_dir(dir)))?;
    let files = tls_files_in(dir);
    for (path, pem) in files
        .iter()
        .zip([created.root_certificate, created.certificate, key.serialize_pem()])
    {
        write_private(path, pem.as_bytes())?;
    }
    let [ca, cert, key] = files.each_ref().map(|path| path.display());
    output.line(&args.name)?;
    output.note(&format!(
        "Give the directory {} to the user, who can then run:",
        dir.display()
    ));
    output.note(&format!(
        "meshctl context create mesh --docker host=tcp://MANAGER:2376,ca={ca},cert={cert},key={key}"
    ));
    Ok(())
}

/// Generates a key and adds the user. The daemon receives only the public key.
async fn request_certificate(args: &AddArgs, client: &Client) -> Result<(KeyPair, UserCreated), CliError> {
    let failed = |error: rcgen::Error| CliError::Failed(format!("cannot generate a key: {error}"));
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let signing_request = CertificateParams::default()
        .serialize_request(&key)
        .and_then(|request| request.pem());
    let request = UserCreate {
        name: args.name.clone(),
        role: args.role.clone(),
        stack: args.stack.first().cloned(),
        more_stacks: args.stack.iter().skip(1).cloned().collect(),
        certificate_request: signing_request.map_err(failed)?,
        expiry: args.expiry,
    };
    Ok((key, client.http().post(USERS, &request).await?))
}

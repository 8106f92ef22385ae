//! The `meshctl login` and `meshctl logout` commands. Registry credentials are stored in Docker's configuration file.

use std::io;

use clap::Args;
use mesh_login::{ConfigFile, HUB, Login};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::prompt::{line, read_secret};

/// Arguments of `meshctl login`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl login registry.example:5000\n  cat password | meshctl login -u ann --password-stdin registry.example"
)]
pub struct LoginArgs {
    /// Registry address [default: Docker Hub]
    #[arg(value_name = "SERVER", default_value = HUB, hide_default_value = true)]
    server: String,
    /// Username
    #[arg(short, long, value_name = "NAME")]
    username: Option<String>,
    /// Password. Other users of this machine may be able to see it, so prefer --password-stdin
    #[arg(short, long, value_name = "PASSWORD", conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Take the password from stdin
    #[arg(long, requires = "username")]
    password_stdin: bool,
}

/// Arguments of `meshctl logout`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl logout registry.example:5000")]
pub struct LogoutArgs {
    /// Registry address [default: Docker Hub]
    #[arg(value_name = "SERVER", default_value = HUB, hide_default_value = true)]
    server: String,
}

/// Verifies the credentials with the registry through the daemon, then stores them. Prompts for a missing username or
/// password.
pub async fn run(args: LoginArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let username = match args.username {
        Some(username) => username,
        None => line("Username: ", output)?,
    };
    let password = match args.password {
        Some(password) => password,
        None if args.password_stdin => mesh_text::read(io::stdin())
            .and_then(mesh_text::intact)?
            .trim_end_matches(['\r', '\n'])
            .to_owned(),
        None => read_secret("Password: ", output)?,
    };
    let login = Login {
        username,
        password,
        registry: args.server,
        ..Login::default()
    };
    client.check_login(&login).await?;
    let file = ConfigFile::of_user();
    file.store(&login)
        .map_err(|error| CliError::Failed(error.to_string()))?;
    output.note(&format!(
        "WARNING! Your password is stored unencrypted in {}.",
        file.path().display()
    ));
    Ok(output.line("Login Succeeded")?)
}

/// Removes the stored credentials for a registry.
pub fn log_out(args: &LogoutArgs, output: &mut Output) -> Result<(), CliError> {
    let known = ConfigFile::of_user().remove(&args.server);
    let known = known.map_err(|error| CliError::Failed(error.to_string()))?;
    let done = if known {
        "Removing login credentials for"
    } else {
        "Not logged in to"
    };
    Ok(output.line(&format!("{done} {}", args.server))?)
}

/// Returns the user's login for the registry of `image`. Warns if it cannot be read, because the image may be public.
pub fn find_or_warn(image: &str, output: &mut Output) -> Option<Login> {
    ConfigFile::of_user().find(image).unwrap_or_else(|error| {
        output.note(&format!("warning: {error}; continuing without a login"));
        None
    })
}

//! `meshctl`, the command-line client of `meshd`.
//!
//! Its commands and flags are modelled on Docker's CLI. It sends HTTP requests to `meshd`, using the Docker Engine API
//! and the extensions under `/mesh/v1`. The request and response types are in the `mesh_api` crate, and the server is
//! in `control/api/server`.
//!
//! - [`cli`] defines the top-level arguments and dispatches to [`commands`], which has one module per command.
//!   [`help`] groups the commands.
//! - [`parse`] parses flag values, and [`mesh_compose`] reads Compose files.
//! - [`endpoint`] connects through a Unix socket, SSH or TLS, and [`context`] stores named endpoints.
//! - [`client`] sends requests to the daemon, and [`watch`] streams changes to cluster objects.
//! - [`output`] writes to standard output and standard error, and [`prompt`] reads user input.

mod bool_flags;
mod cli;
mod client;
mod commands;
mod context;
mod endpoint;
mod error;
mod help;
mod http;
mod output;
mod parse;
mod prompt;
mod suggest;
mod terminal;
mod terminal_mode;
#[cfg(test)]
mod tests;
mod usage_error;
mod watch;

use std::process::ExitCode;

use clap::error::ErrorKind;

use crate::cli::Cli;
use crate::error::CliError;
use crate::output::Output;

/// Exit status for usage errors (`EX_USAGE` of sysexits.h).
const USAGE_ERROR: u8 = 64;

/// Exit status after standard output was closed, as if by `SIGPIPE`. The command may not have finished its work.
const BROKEN_PIPE: u8 = 141;

fn main() -> ExitCode {
    mesh_libc::ignore_host_modules();
    let cli = match bool_flags::parse::<Cli>(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return ExitCode::from(print_clap_error(&error)),
    };
    let mut output = Output::standard();
    match cli::run(cli, &mut output) {
        Ok(status) => ExitCode::from(status),
        Err(CliError::Output(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            ExitCode::from(BROKEN_PIPE)
        }
        Err(CliError::AlreadyReported) => ExitCode::from(1),
        Err(error) => {
            output.note(&error.to_string());
            ExitCode::from(error.exit_status())
        }
    }
}

/// Prints a usage error, the help text or the version, all of which clap reports as errors. Returns the exit status.
fn print_clap_error(error: &clap::Error) -> u8 {
    if error.use_stderr() && error.kind() != ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        Output::standard().note(&usage_error::one_line(&error.render().to_string()));
        return USAGE_ERROR;
    }
    // If printing fails, there is nowhere left to report the error.
    let _ = error.print();
    if error.use_stderr() { USAGE_ERROR } else { 0 }
}

//! `meshctl`, the command line of the mesh.
//!
//! From the outside in: [`cli`] is the command line as it was typed, [`commands`] has one file or folder for
//! each command, [`parse`] reads the values of flags, [`mesh_compose`] reads compose files. [`client`] sends requests to the daemon, [`watch`]
//! follows changes of its objects. [`output`] writes to standard output and standard error, [`prompt`] asks
//! the user for input.

mod cli;
mod client;
mod commands;
mod error;
mod http;
mod output;
mod parse;
mod prompt;
mod terminal;
#[cfg(test)]
mod tests;
mod usage_error;
mod watch;

use std::process::ExitCode;

use clap::Parser;
use clap::error::ErrorKind;

use crate::cli::Cli;
use crate::error::CliError;
use crate::output::Output;

/// Exit status for usage errors (`EX_USAGE` of sysexits.h).
const USAGE_ERROR: u8 = 64;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return ExitCode::from(print_clap_error(&error)),
    };
    let mut output = Output::standard();
    match cli::run(cli, &mut output) {
        Ok(status) => ExitCode::from(status),
        Err(CliError::Output(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(CliError::AlreadyReported) => ExitCode::from(1),
        Err(error) => {
            output.note(&error.to_string());
            ExitCode::from(error.exit_status())
        }
    }
}

/// Prints what clap returned instead of a command: a usage error, help or the version. Returns the exit
/// status.
fn print_clap_error(error: &clap::Error) -> u8 {
    if error.use_stderr() && error.kind() != ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        Output::standard().note(&usage_error::one_line(&error.render().to_string()));
        return USAGE_ERROR;
    }
    // An error here means that the terminal is gone.
    let _ = error.print();
    if error.use_stderr() { USAGE_ERROR } else { 0 }
}

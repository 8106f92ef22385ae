//! meshd: the node daemon, and the processes that outlive it as re-executions of the same binary.

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use clap::Parser;
use clap::error::ErrorKind;
use mesh_agent::network::DNS_SUBCOMMAND;
use mesh_agent::node_description;
use mesh_encryption::server as encryption_server;
use meshd::args::{Command, CommandLine};
use meshd::config::Config;
use meshd::{dataplane_command, log, start};
use nix::sys::stat::{Mode, umask};

/// Exit status for wrong usage (sysexits.h).
const USAGE: u8 = 64;

fn main() -> ExitCode {
    // Before any thread is started: these make sessions and namespaces of their own.
    if let Some(code) = mesh_runtime::run_reexec(std::env::args_os()) {
        return code;
    }
    let mut args = std::env::args_os().skip(1);
    match args.next().as_deref().and_then(OsStr::to_str) {
        Some(DNS_SUBCOMMAND) => return dns_server(args.collect()),
        Some(encryption_server::SUBCOMMAND) => return encryption_server::main(&args.collect::<Vec<_>>()),
        _ => {}
    }
    let line = match CommandLine::try_parse() {
        Ok(line) => line,
        Err(error) => return usage(&error),
    };
    // What the daemon and its helpers create is for root alone, unless a mode is given with it.
    umask(Mode::from_bits_truncate(0o077));
    let done = match line.command {
        Some(Command::Dataplane { run_dir, action }) => {
            dataplane_command::run(run_dir, &action).map_err(anyhow::Error::from)
        }
        None => Config::new(line.settings).map_err(anyhow::Error::from).and_then(|config| {
            node_description::offer(config.generic.clone());
            start::run(config).map_err(anyhow::Error::from)
        }),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("meshd: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The DNS server logs as much as the daemon does, if that is said in the environment.
fn dns_server(args: Vec<OsString>) -> ExitCode {
    let level = std::env::var("MESHD_LOG_LEVEL").unwrap_or_else(|_| "info".to_owned());
    match log::start(&level) {
        Ok(()) => mesh_dns::server::main(args),
        Err(error) => {
            eprintln!("meshd: {error}");
            ExitCode::from(USAGE)
        }
    }
}

fn usage(error: &clap::Error) -> ExitCode {
    // Printing can only fail when nobody reads.
    let _ = error.print();
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ExitCode::SUCCESS,
        _ => ExitCode::from(USAGE),
    }
}

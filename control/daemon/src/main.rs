//! Entry point of `meshd`, the node daemon. The daemon itself is implemented in the `meshd` library.
//!
//! The daemon re-executes this binary to start the helper processes that outlive it: the runtime's helpers
//! (`mesh-runtime`), the DNS server (`mesh-dns`) and the overlay encryption server (`mesh-encryption`).

use std::ffi::OsStr;
use std::fmt::Display;
use std::process::ExitCode;

use clap::Parser;
use clap::error::ErrorKind;
use mesh_agent::network::DNS_SUBCOMMAND;
use mesh_agent::node_description;
use mesh_encryption::server as encryption_server;
use mesh_process::essential;
use meshd::args::{Command, CommandLine};
use meshd::config::Config;
use meshd::{dataplane_command, log, start};
use nix::sys::stat::{Mode, umask};

/// Exit status for a usage error (`EX_USAGE` in `sysexits.h`).
const EX_USAGE: u8 = 64;
/// Exit status for an error that a restart cannot fix (`EX_CONFIG` in `sysexits.h`). `meshd.service` lists both statuses
/// in `RestartPreventExitStatus`.
const EX_CONFIG: u8 = 78;

fn main() -> ExitCode {
    if std::env::args_os().skip(1).take(2).eq(["shim", "run"]) {
        start_helper();
    }
    // Run as a helper process of the container runtime if the arguments request it. This must happen before any thread
    // starts, because the helpers create their own sessions and namespaces.
    if let Some(code) = mesh_runtime::run_reexec(std::env::args_os()) {
        return code;
    }
    let mut args = std::env::args_os().skip(1);
    match args.next().as_deref().and_then(OsStr::to_str) {
        Some(DNS_SUBCOMMAND) => {
            start_helper();
            return mesh_dns::server::main(args);
        }
        Some(encryption_server::SUBCOMMAND) => {
            start_helper();
            return encryption_server::main(&args.collect::<Vec<_>>());
        }
        _ => {}
    }
    let line = match CommandLine::try_parse() {
        Ok(line) => line,
        Err(error) => return usage(&error),
    };
    // Make files created by the daemon accessible only to their owner, root.
    umask(Mode::from_bits_truncate(0o077));
    if let Some(Command::Dataplane { run_dir, action }) = line.command {
        let result = dataplane_command::run(run_dir, &action);
        return result.map_or_else(|error| fail(&error, 1), |()| ExitCode::SUCCESS);
    }
    let config = match Config::new(line.settings) {
        Ok(config) => config,
        Err(error) => return fail(&error, EX_CONFIG),
    };
    if let Err(error) = log::start(&config.log_level) {
        return fail(&error, EX_CONFIG);
    }
    node_description::set_generic_resources(config.generic.clone());
    match if line.stop_tasks { start::stop_tasks(&config) } else { start::run(&config) } {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error, if error.is_permanent() { EX_CONFIG } else { 1 }),
    }
}

/// Prints the error that ends the process, and returns `status`.
fn fail(error: &dyn Display, status: u8) -> ExitCode {
    log::fatal(error);
    ExitCode::from(status)
}

/// Sets up a helper process that outlives the daemon. Its log filter comes from `MESHD_LOG_LEVEL` and defaults to
/// `info`.
fn start_helper() {
    if std::env::var("MESHD_LOG_LEVEL").map_or(true, |level| log::start(&level).is_err()) {
        let _always_valid = log::start("info");
    }
    essential::enforce(true);
}

fn usage(error: &clap::Error) -> ExitCode {
    // Ignore a failure to print the message, because there is nowhere else to report it.
    let _ = error.print();
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ExitCode::SUCCESS,
        _ => ExitCode::from(EX_USAGE),
    }
}

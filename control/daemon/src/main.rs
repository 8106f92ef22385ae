//! Entry point of `meshd`, the node daemon. The daemon itself is implemented in the `meshd` library.
//!
//! The daemon re-executes this binary to start the helper processes that outlive it: the runtime's helpers
//! (`mesh-runtime`), the DNS server (`mesh-dns`), the encryption server (`mesh-encryption`) and the proxies (`mesh-proxy`).

use std::ffi::OsStr;
use std::fmt::Display;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use mesh_encryption::server as encryption_server;
use mesh_process::essential;
use mesh_proxy::gateway::server as gateway;
use mesh_proxy::request_proxy::server as request_proxy;
use meshd::args::{Command, CommandLine, Settings};
use meshd::config::Config;
use meshd::preflight::command::{port_test, preflight};
use meshd::{dataplane_command, log, reset, start, systemd};
use nix::sys::stat::{Mode, umask};

/// Exit status for a usage error (`EX_USAGE` in `sysexits.h`).
const EX_USAGE: u8 = 64;
/// Exit status for an error that a restart cannot fix (`EX_CONFIG` in `sysexits.h`). `meshd.service` lists this status
/// and `EX_USAGE` in `RestartPreventExitStatus`.
const EX_CONFIG: u8 = 78;

/// The configuration file that meshd reads, if it exists, unless `--config` names another file.
const DEFAULT_CONFIG: &str = "/etc/mesh/meshd.toml";

fn main() -> ExitCode {
    mesh_libc::ignore_host_modules();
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
        Some(mesh_dns::server::SUBCOMMAND) => {
            start_helper();
            return mesh_dns::server::main(args);
        }
        Some(encryption_server::SUBCOMMAND) => {
            start_helper();
            return encryption_server::main(args, mesh_dataplane::open_encryption_device);
        }
        Some(gateway::SUBCOMMAND) => {
            start_helper();
            mesh_tls::install_provider();
            return gateway::main(args);
        }
        Some(request_proxy::SUBCOMMAND) => {
            start_helper();
            return request_proxy::main(args);
        }
        _ => {}
    }
    #[expect(unsafe_code, reason = "changing the environment is not thread safe")]
    // SAFETY: no thread has been started yet.
    unsafe {
        systemd::take_environment();
    }
    let line = match CommandLine::try_parse() {
        Ok(line) => line,
        Err(error) => return usage(&error),
    };
    // Make files created by the daemon accessible only to their owner, root.
    umask(Mode::from_bits_truncate(0o077));
    match line.command {
        None => with_config(line.settings, |config| run_daemon(config, line.stop_tasks)),
        Some(Command::Dataplane { run_dir, action }) => exit_code(dataplane_command::run(run_dir, &action)),
        Some(Command::Reset { force, settings }) => {
            with_config(*settings, |config| exit_code(reset::run(config, force)))
        }
        Some(Command::Preflight { args, settings }) => {
            with_config(*settings, |config| exit_code(preflight(config, &args)))
        }
        Some(Command::PortTest { test, settings }) => {
            with_config(*settings, |config| exit_code(port_test(config, &test)))
        }
        Some(Command::Completion { shell }) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut CommandLine::command(), "meshd", &mut script);
            exit_code(std::io::stdout().write_all(&script))
        }
        Some(Command::Man { dir }) => exit_code(clap_mangen::generate_to(CommandLine::command(), dir)),
    }
}

/// Loads the configuration, starts logging and calls `work`. Returns [`EX_CONFIG`] if a setting is invalid.
fn with_config(mut settings: Settings, work: impl FnOnce(&Config) -> ExitCode) -> ExitCode {
    // Use the default file unless it is known to be missing, so that an unreadable file is reported.
    let default = Some(PathBuf::from(DEFAULT_CONFIG)).filter(|file| file.try_exists().unwrap_or(true));
    settings.config = settings.config.or(default);
    let config = match Config::new(settings) {
        Ok(config) => config,
        Err(error) => return fail(&error, EX_CONFIG),
    };
    if let Err(error) = log::start(&config.log_level) {
        return fail(&error, EX_CONFIG);
    }
    work(&config)
}

fn run_daemon(config: &Config, stop_tasks: bool) -> ExitCode {
    match if stop_tasks {
        start::stop_tasks(config)
    } else {
        start::run(config)
    } {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error, if error.is_permanent() { EX_CONFIG } else { 1 }),
    }
}

/// Prints the error of a command, if any, and returns the command's exit status.
fn exit_code(result: Result<(), impl Display>) -> ExitCode {
    result.map_or_else(|error| fail(&error, 1), |()| ExitCode::SUCCESS)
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

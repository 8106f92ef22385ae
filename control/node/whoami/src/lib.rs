//! The program in the built-in `mesh/whoami` images, for demos and tests.
//!
//! It runs an HTTP server and a UDP echo server that report which task responded and which client address it saw. Flags
//! inject delays and failures. The images contain no other tools, so the program also has HTTP, DNS and ping clients.
//!
//! `mesh_runtime` calls [`main`] when `meshd` is executed as `whoami`. The program reads the task's identity from
//! the environment variables that every task receives.

mod answer;
mod body;
mod client;
mod options;
mod ping;
mod resolver;
mod server;
mod udp;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;

pub use self::options::http_port;
use self::options::{Mode, Options};

/// Exit status for an invalid command line (`EX_USAGE`).
const USAGE: u8 = 64;

/// Runs the program and returns its exit status. `args` excludes the program name.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let options = match Options::try_parse_from([OsString::from("whoami")].into_iter().chain(args)) {
        Ok(options) => options,
        Err(error) => {
            let _closed = error.print();
            return if error.use_stderr() {
                ExitCode::from(USAGE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    let done = match options.mode {
        None => server::serve(&options.serve),
        Some(Mode::Get(get)) => client::get(&get),
        Some(Mode::Resolve(resolve)) => resolver::resolve(&resolve),
        Some(Mode::Ping(ping)) => ping::ping(&ping),
    };
    done.unwrap_or_else(|error| {
        eprintln!("whoami: {error}");
        ExitCode::FAILURE
    })
}

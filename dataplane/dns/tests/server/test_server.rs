//! The DNS server executable for the integration tests. In production, `meshd dns-server` calls the same entry point.

use std::process::ExitCode;

fn main() -> ExitCode {
    // Log the process ID, so that the tests can find the server processes that they started.
    eprintln!("pid {}", std::process::id());
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    mesh_dns::server::main(std::env::args_os().skip(2))
}

//! The DNS server as a process for these tests. On a node it is `meshd dns-server`, which runs the same function.

use std::process::ExitCode;

fn main() -> ExitCode {
    // The tests find their server processes by this line in the log.
    eprintln!("pid {}", std::process::id());
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    mesh_dns::server::main(std::env::args_os().skip(1))
}

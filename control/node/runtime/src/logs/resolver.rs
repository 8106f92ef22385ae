//! Resolves the address of a syslog server. The shim runs as root and must not parse DNS responses, so an unprivileged
//! child process, `shim resolve ADDRESS`, looks up host names.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::process::{Command, ExitCode, Stdio};

use nix::sys::prctl;
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};

const DEFAULT_PORT: u16 = 514;
/// UID and GID of the child process. Distributions and the other helper processes do not use it.
const USER: u32 = 65_530;
/// Maximum length of the child's output, in bytes.
const OUTPUT_MAX: u64 = 256;

/// Returns the first socket address of `address`, which has the form `HOST[:PORT]`. Fails if the lookup fails.
pub fn resolve(address: &str) -> io::Result<SocketAddr> {
    if let Ok(literal) = address
        .parse()
        .or_else(|_| address.parse().map(|ip: IpAddr| (ip, DEFAULT_PORT).into()))
    {
        return Ok(literal);
    }
    let mut command = Command::new("/proc/self/exe");
    command
        .args(["shim", "resolve", address])
        .stdin(Stdio::null())
        .stderr(Stdio::null());
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let output = child
        .stdout
        .take()
        .map(|pipe| io::read_to_string(pipe.take(OUTPUT_MAX)));
    child.wait()?;
    let output = output.transpose()?.unwrap_or_default();
    output
        .parse()
        .map_err(|_| io::Error::other(format!("cannot resolve {address}: {}", output.escape_debug())))
}

/// Runs the child process, which prints a socket address or an error message.
pub fn main(address: &str) -> ExitCode {
    print!(
        "{}",
        look_up(address).map_or_else(|error| error.to_string(), |found| found.to_string())
    );
    ExitCode::SUCCESS
}

fn look_up(address: &str) -> io::Result<SocketAddr> {
    setgroups(&[])?;
    setgid(Gid::from_raw(USER))?;
    setuid(Uid::from_raw(USER))?;
    prctl::set_no_new_privs()?;
    prctl::set_dumpable(false)?;
    let found = address
        .to_socket_addrs()
        .or_else(|_| (address, DEFAULT_PORT).to_socket_addrs());
    found?.next().ok_or(io::ErrorKind::NotFound.into())
}

//! The encryption server process, run as `meshd encryption-server ADDRESS CONTROL-SOCKET` with the TAP device as
//! standard input.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::{fs, thread};

use mesh_process::essential;
use nix::sys::prctl;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, chdir, chroot, setgid, setgroups, setsid, setuid};

use crate::protocol::{Identity, READY, line};
use crate::tunnels::Tunnels;

/// Name of the hidden meshd subcommand that runs [`main`].
pub const SUBCOMMAND: &str = "encryption-server";

/// UID and GID of the server. Distributions leave this ID unassigned. If the server ran as `nobody`, any other process
/// of that user could kill it.
const UNUSED_ID: u32 = 65_533;

/// Runs the server until it is killed or its TAP device is deleted.
pub fn main(args: &[OsString]) -> ExitCode {
    let Some((address, control)) = arguments(args) else {
        eprintln!("meshd: {SUBCOMMAND} is an internal command; do not run it directly");
        return ExitCode::FAILURE;
    };
    let started = start(address, control);
    // Report readiness or the startup error to meshd on standard output. Ignore write errors, because meshd may have
    // exited already.
    let _ =
        writeln!(io::stdout(), "{}", started.as_ref().map_or_else(ToString::to_string, |_| READY.to_owned()));
    let Err(error) = started.and_then(|tunnels| {
        tracing::info!(%address, "encryption server is listening");
        tunnels.run()
    });
    tracing::warn!(%error, "encryption server stopped");
    ExitCode::FAILURE
}

fn arguments(args: &[OsString]) -> Option<(Ipv4Addr, &Path)> {
    let [address, control] = args else { return None };
    Some((address.to_str()?.parse().ok()?, control.as_ref()))
}

fn start(address: Ipv4Addr, control: &Path) -> io::Result<Arc<Tunnels>> {
    setsid()?;
    umask(Mode::from_bits_truncate(0o177));
    let identity = Identity::new(address)?;
    let tunnels = Arc::new(Tunnels::open(io::stdin().as_fd().try_clone_to_owned()?.into(), address)?);
    // Remove any control socket left by an earlier server. That server cannot still be running, because only one
    // process can have the TAP device open.
    let _ = fs::remove_file(control);
    let listener = UnixListener::bind(control)?;
    drop_privileges(&control.with_extension("root"))?;
    let served = Arc::clone(&tunnels);
    thread::Builder::new().spawn(move || {
        let _guard = essential::Guard("encryption control socket");
        for daemon in listener.incoming().flatten() {
            let tunnels = Arc::clone(&served);
            thread::spawn(move || serve_control_connection(&daemon, identity, &tunnels));
        }
    })?;
    Ok(tunnels)
}

/// Drops all privileges and chroots into a deleted directory, because the server parses untrusted packets.
fn drop_privileges(root: &Path) -> io::Result<()> {
    fs::create_dir_all(root)?;
    chdir(root)?;
    fs::remove_dir(root)?;
    chroot(".")?;
    setgroups(&[])?;
    setgid(Gid::from_raw(UNUSED_ID))?;
    setuid(Uid::from_raw(UNUSED_ID))?;
    prctl::set_no_new_privs()?;
    Ok(prctl::set_dumpable(false)?)
}

/// Serves one control connection from meshd.
fn serve_control_connection(
    mut daemon: &UnixStream,
    identity: Identity,
    tunnels: &Tunnels,
) -> io::Result<()> {
    // Exit the process if this thread panics, because the keys and peers could be half updated. Untrusted clients
    // cannot trigger this, since only meshd can connect to the control socket.
    let _guard = essential::Guard("encryption control connection");
    daemon.write_all(line(&identity)?.as_bytes())?;
    for request in BufReader::new(daemon).lines() {
        let settings = serde_json::from_str(&request?)?;
        daemon.write_all(line(&tunnels.configure(&settings))?.as_bytes())?;
    }
    Ok(())
}

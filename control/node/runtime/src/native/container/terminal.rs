//! Terminals of commands in a task: made in the task's own `/dev/pts`, so that programs find their name there.

use std::fs::OpenOptions;
use std::io::{IoSlice, stdout};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::fs::{OpenOptionsExt, fchown};

use nix::fcntl::OFlag;
use nix::libc;
use nix::pty::{PtyMaster, posix_openpt, ptsname_r, unlockpt};
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, setsid};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::ioctl_tiocsctty;
use rustix::termios::{Winsize, tcsetwinsize};

use super::{SetupError, task_step, user};
use crate::exec::TerminalSize;
use crate::native::task_dir::TaskRecord;

/// Gives the calling process a terminal as its standard streams, and the other end of it to whoever holds the socket
/// that its standard output was. The process must be in the task's root file system.
pub fn attach(record: &TaskRecord, size: TerminalSize) -> Result<(), SetupError> {
    let controller = posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY).map_err(task_step("open /dev/ptmx"))?;
    // Also tells that this is a terminal's end, and no file that the task has put there.
    let name = ptsname_r(&controller).map_err(task_step("name the terminal"))?;
    unlockpt(&controller).map_err(task_step("unlock the terminal"))?;
    let window = Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&controller, window).map_err(task_step("set the terminal's size"))?;
    let flags = libc::O_NOCTTY | libc::O_NOFOLLOW;
    let terminal = OpenOptions::new().read(true).write(true).custom_flags(flags).open(&name);
    let terminal = terminal.map_err(task_step("open the terminal"))?;
    // So that the command can open its own /dev/stdout.
    fchown(&terminal, Some(user::resolve(record)?.uid), None).map_err(task_step("give the terminal away"))?;
    send(&controller).map_err(task_step("hand the terminal over"))?;
    drop(controller);
    setsid().map_err(task_step("start a session"))?;
    ioctl_tiocsctty(&terminal).map_err(task_step("take the terminal"))?;
    dup2_stdin(&terminal).map_err(task_step("set standard input"))?;
    dup2_stdout(&terminal).map_err(task_step("set standard output"))?;
    dup2_stderr(&terminal).map_err(task_step("set standard error"))
}

/// Sends a descriptor over the socket that is this process's standard output.
fn send(controller: &PtyMaster) -> rustix::io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [controller.as_fd()];
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(stdout(), &[IoSlice::new(b"t")], &mut control, SendFlags::NOSIGNAL).map(drop)
}

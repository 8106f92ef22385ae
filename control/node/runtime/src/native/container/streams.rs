//! Standard streams of a task's processes: pipes, or a terminal where the spec asks for one.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::fcntl::OFlag;
use nix::pty::openpty;
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, pipe2, setsid};
use rustix::fs::{FileType, Mode, OFlags, Uid, fchown, fstat, makedev};

/// Standard output and standard error.
pub struct Outputs {
    /// Standard output; with a terminal everything.
    pub stdout: OwnedFd,
    /// Standard error.
    pub stderr: OwnedFd,
    /// Whether the first is a terminal's.
    pub terminal: bool,
}

/// Makes both ends of the streams: where the task's output is read, and where the task writes it.
pub fn open(terminal: bool) -> io::Result<(Outputs, Outputs)> {
    let (stderr, err) = pipe2(OFlag::O_CLOEXEC)?;
    let (stdout, out) = if terminal {
        let pair = openpty(None, None)?;
        (pair.master, pair.slave)
    } else {
        pipe2(OFlag::O_CLOEXEC)?
    };
    Ok((Outputs { stdout, stderr, terminal }, Outputs { stdout: out, stderr: err, terminal }))
}

/// Makes them the calling process's own, in a session of its own. Without a terminal there is no input: it has ended, or
/// with `open_stdin` never comes.
pub fn take(outputs: Outputs, open_stdin: bool) -> io::Result<()> {
    setsid()?;
    let Outputs { stdout, stderr, terminal } = outputs;
    if terminal {
        dup2_stdin(&stdout)?;
        dup2_stderr(&stdout)?;
        rustix::process::ioctl_tiocsctty(&stdout)?;
    } else {
        dup2_stdin(if open_stdin { silent_input()? } else { File::open("/dev/null")? })?;
        dup2_stderr(stderr)?;
    }
    Ok(dup2_stdout(stdout)?)
}

/// A pipe whose reader is its writer, too: it stays empty, and has no end.
fn silent_input() -> io::Result<File> {
    let (reader, _writer) = pipe2(OFlag::O_CLOEXEC)?;
    File::options().read(true).write(true).open(format!("/proc/self/fd/{}", reader.as_raw_fd()))
}

/// An input that has ended, and is the task's own: its `/dev/null`, or a pipe where it has put something else there.
fn ended_input() -> io::Result<OwnedFd> {
    let careful = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    match rustix::fs::open("/dev/null", careful, Mode::empty()) {
        Ok(null) if is_null(null.as_fd())? => Ok(null),
        _ => Ok(pipe2(OFlag::O_CLOEXEC)?.0),
    }
}

fn is_null(file: BorrowedFd<'_>) -> io::Result<bool> {
    let found = fstat(file)?;
    Ok(FileType::from_raw_mode(found.st_mode) == FileType::CharacterDevice && found.st_rdev == makedev(1, 3))
}

/// Gives the pipes or the terminal to the user, who could not open `/dev/stdout` and `/dev/stderr` else. The process must be in
/// the task's root file system.
pub fn give_to(uid: u32) -> io::Result<()> {
    let (input, output, errors) = (io::stdin(), io::stdout(), io::stderr());
    // By the node's own a task would change its owner and mode for everybody.
    if is_null(input.as_fd())? {
        dup2_stdin(ended_input()?)?;
    }
    for stream in [input.as_fd(), output.as_fd(), errors.as_fd()] {
        let kind = FileType::from_raw_mode(fstat(stream)?.st_mode);
        if kind == FileType::Fifo || stream.is_terminal() {
            fchown(stream, Some(Uid::from_raw(uid)), None)?;
        }
    }
    Ok(())
}

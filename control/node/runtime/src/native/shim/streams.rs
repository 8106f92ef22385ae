//! Relays the standard streams of a task's main process to its log and to attached clients.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Stdio;

use mesh_model::spec::ContainerOptions;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{SendFlags, send};

use crate::logs::{LogWriter, OutputStream};
use crate::native::attach::{Request, frame};
use crate::native::process::pidfd_of;
use crate::native::{clock, oci, terminal};

/// Maximum size of one read, in bytes.
const READ_BYTES: usize = 16 << 10;

/// Maximum size of one read from a terminal, in bytes.
const TERMINAL_READ_BYTES: usize = 4 << 10;

/// Upper bound on a task's unread output when it exits, in bytes. This is the maximum combined capacity of the stdout
/// and stderr pipes (pipe(7)).
const REMAINING_BYTES_MAX: usize = 2 << 20;

/// The shim's ends of a task's standard streams.
pub struct Streams {
    outputs: Vec<(File, OutputStream)>,
    /// The writing end of the task's standard input. `None` if `open_stdin` is not set. If the input is a pipe, this
    /// also becomes `None` when a client attaches.
    input: Option<File>,
    terminal: Option<File>,
    log: LogWriter,
    listener: UnixListener,
    clients: Vec<UnixStream>,
}

impl Streams {
    /// Creates the pipes for a task's standard streams. Returns the shim's ends and the task's ends. A task with a
    /// terminal gets no pipes.
    pub fn new(options: &ContainerOptions, log: LogWriter) -> io::Result<(Self, Option<[Stdio; 3]>)> {
        let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(true)?;
        let mut streams = Self {
            outputs: Vec::new(),
            input: None,
            terminal: None,
            log,
            listener,
            clients: Vec::new(),
        };
        if options.tty {
            return Ok((streams, None));
        }
        let (input, output, errors) = (io::pipe()?, io::pipe()?, io::pipe()?);
        for (reader, stream) in [(output.0, OutputStream::Stdout), (errors.0, OutputStream::Stderr)] {
            streams.add_output(OwnedFd::from(reader).into(), stream)?;
        }
        streams.input = options.open_stdin.then(|| OwnedFd::from(input.1).into());
        let stdin = if options.open_stdin {
            input.0.into()
        } else {
            oci::private_null()?
        };
        Ok((streams, Some([stdin, output.1.into(), errors.1.into()])))
    }

    /// Uses the master end of the task's terminal for output, and for input if `open_stdin` is set.
    pub fn use_terminal(&mut self, master: File, open_stdin: bool) -> io::Result<()> {
        self.add_output(master.try_clone()?, OutputStream::Stdout)?;
        self.input = open_stdin.then(|| master.try_clone()).transpose()?;
        self.terminal = Some(master);
        Ok(())
    }

    fn add_output(&mut self, file: File, stream: OutputStream) -> io::Result<()> {
        // Make reads nonblocking. After `poll` reports data in the pipe, the task could read that data itself before
        // this process does. A blocking read would then hang.
        rustix::io::ioctl_fionbio(&file, true)?;
        self.outputs.push((file, stream));
        Ok(())
    }

    /// Relays the streams until the process `pid` has exited and its remaining output has been read.
    pub fn relay_until_exit(mut self, pid: u32) -> io::Result<()> {
        let pidfd = pidfd_of(pid)?;
        // Limit the number of loop iterations after the task has exited. A process outside the task may still be
        // writing to the task's output pipes, which would keep the loop running forever.
        let mut rounds_after_exit = 0;
        loop {
            let outputs = self.outputs.iter().map(|(file, _)| file.as_fd());
            let watched = [pidfd.as_fd(), self.listener.as_fd()].into_iter().chain(outputs);
            let ready = wait(watched.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect())?;
            if ready[1] {
                while let Ok((client, _)) = self.listener.accept() {
                    let _client_left = self.serve(client);
                }
            }
            // Read once from each of stdout and stderr per iteration, so that heavy output on one stream cannot starve
            // the other.
            let (mut is_readable, mut buffer) = (ready[2..].iter(), [0; READ_BYTES]);
            self.outputs.retain_mut(|(file, stream)| {
                if is_readable.next() != Some(&true) {
                    return true;
                }
                let length = match file.read(&mut buffer) {
                    Ok(length @ 1..) => length,
                    // If the read would block, keep the stream open and read it again later. Treat any other error as
                    // the end of the stream, because a terminal reports `EIO` instead of EOF.
                    result => return result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock),
                };
                // Ignore errors from writing the log. If the disk is full, output is lost but the task keeps running.
                let _lost = self.log.append(*stream, &buffer[..length], clock::now());
                self.clients
                    .retain(|client| send_frame(client, &frame(*stream, &buffer[..length]), pidfd.as_fd()));
                true
            });
            rounds_after_exit += usize::from(ready[0]);
            if ready[0]
                && (rounds_after_exit > REMAINING_BYTES_MAX / TERMINAL_READ_BYTES
                    || !ready[2..].contains(&true))
            {
                let _lost = self.log.finish(clock::now());
                return Ok(());
            }
        }
    }

    fn serve(&mut self, client: UnixStream) -> io::Result<()> {
        if let Request::Resize(size) = Request::read(&client)? {
            return self
                .terminal
                .as_ref()
                .map_or(Ok(()), |master| terminal::resize(master, size));
        }
        // Start a thread that copies the client's input to the task's stdin. If stdin is a pipe, move the pipe into the
        // thread, so that the pipe closes when the client's input ends. If stdin is a terminal, duplicate the file
        // descriptor, so that the terminal stays open for the next client.
        let input = match self.terminal {
            Some(_) => self.input.as_ref().map(File::try_clone).transpose()?,
            None => self.input.take(),
        };
        if let Some(mut input) = input {
            let mut client = client.try_clone()?;
            std::thread::Builder::new().spawn(move || copy(&mut client, &mut input))?;
        }
        self.clients.push(client);
        Ok(())
    }
}

/// Copies a client's input to the task. [`io::copy`] is avoided because it uses splice(2), which locks the pipe while
/// waiting for input.
fn copy(from: &mut UnixStream, to: &mut File) -> io::Result<()> {
    let mut buffer = [0; READ_BYTES];
    while let length @ 1.. = from.read(&mut buffer)? {
        let mut rest = &buffer[..length];
        while !rest.is_empty() {
            wait(vec![PollFd::new(to.as_fd(), PollFlags::POLLOUT)])?;
            match rustix::io::write(&*to, rest) {
                // Retry the write. A terminal can return `EAGAIN`, because the shim made it nonblocking in order to
                // read from it.
                Err(rustix::io::Errno::AGAIN) => {}
                written => rest = &rest[written?..],
            }
        }
    }
    Ok(())
}

/// Sends a frame of task output to an attached client, and returns whether the client is still connected.
///
/// The call waits for a slow client, which slows the task down. Once the pidfd `task` shows that the task has exited,
/// the frame is queued without waiting.
fn send_frame(client: &UnixStream, frame: &[u8], task: BorrowedFd<'_>) -> bool {
    let ready = wait(vec![
        PollFd::new(client.as_fd(), PollFlags::POLLOUT),
        PollFd::new(task, PollFlags::POLLIN),
    ]);
    if ready.is_ok_and(|ready| !ready[0]) {
        let _unchanged = setsockopt(client, sockopt::SndBufForce, &(2 * REMAINING_BYTES_MAX));
    }
    send(client, frame, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) == Ok(frame.len())
}

/// Waits until a descriptor is ready, and returns the readiness of each.
fn wait(mut watched: Vec<PollFd<'_>>) -> io::Result<Vec<bool>> {
    while let Err(error) = poll(&mut watched, PollTimeout::NONE) {
        if error != Errno::EINTR {
            return Err(error.into());
        }
    }
    Ok(watched.iter().map(|fd| fd.any() == Some(true)).collect())
}

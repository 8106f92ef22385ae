//! Connects a client to the standard streams of a task's main process. The connection uses a Unix socket of the shim,
//! the process that supervises the task.
//!
//! A connection starts with a [`Request`]. After [`Request::Attach`], the client sends raw input and the shim sends the
//! output in frames. A frame consists of the stream type (one byte), the length (two bytes, big-endian) and the data.
//! The shim's side is in [`super::shim`].

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use mesh_model::spec::ContainerOptions;
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::task_dir::TaskDir;
use crate::exec::{Attachment, Resize, TerminalSize};
use crate::logs::OutputStream;

/// The first message on a connection to the shim, the process that supervises a task.
#[derive(Debug, Clone, Copy)]
pub enum Request {
    /// Subscribes to the task's output and takes over its standard input.
    Attach,
    /// Sets the size of the terminal.
    Resize(TerminalSize),
}

impl Request {
    /// Reads a request: one byte for its kind, then rows and columns as big-endian 16-bit numbers.
    pub fn read(mut from: &UnixStream) -> io::Result<Self> {
        let mut bytes = [0; 5];
        from.read_exact(&mut bytes)?;
        let number = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        Ok(if bytes[0] == 0 {
            Self::Attach
        } else {
            Self::Resize(TerminalSize {
                rows: number(1),
                columns: number(3),
            })
        })
    }

    fn send(self, dir: &TaskDir) -> io::Result<UnixStream> {
        let mut stream = with_socket_path(dir, UnixStream::connect)?;
        stream.write_all(&match self {
            Self::Attach => vec![0; 5],
            Self::Resize(size) => [&[1][..], &size.rows.to_be_bytes(), &size.columns.to_be_bytes()].concat(),
        })?;
        Ok(stream)
    }
}

/// Encodes task output as one frame for an attached client. `output` must not exceed 65,535 bytes.
pub fn frame(stream: OutputStream, output: &[u8]) -> Vec<u8> {
    let length = u16::try_from(output.len()).unwrap_or(u16::MAX);
    [
        &[stream as u8][..],
        &length.to_be_bytes(),
        &output[..length.into()],
    ]
    .concat()
}

/// Creates the Unix socket on which a task's shim (its supervisor process) accepts clients. The daemon creates the
/// socket, so that a client can connect before the shim starts.
pub fn listen(dir: &TaskDir) -> io::Result<UnixListener> {
    with_socket_path(dir, |path| {
        let _absent = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        Ok(listener)
    })
}

/// Calls `open` with a short `/proc/self/fd` path to the Unix socket in the task's directory. The full path could
/// exceed the 108-byte limit of a Unix socket address.
fn with_socket_path<T>(dir: &TaskDir, open: impl FnOnce(String) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(dir.path())?;
    open(format!("/proc/self/fd/{}/attach.sock", dir.as_raw_fd()))
}

/// Connects to the standard streams of the task whose directory is `dir`. Fails if nothing listens on the Unix socket
/// in that directory.
pub fn connect(dir: TaskDir, options: &ContainerOptions) -> io::Result<Attachment> {
    let stream = Request::Attach.send(&dir)?;
    stream.set_nonblocking(true)?;
    let (reader, writer) = tokio::net::UnixStream::from_std(stream)?.into_split();
    let output = stream::try_unfold(reader, async |mut reader| {
        // Treat a read error as the end of the output. The shim (the task's supervisor process) resets the connection
        // if it exits with unread input.
        let Ok(kind) = reader.read_u8().await else {
            return Ok(None);
        };
        let mut output = vec![0; reader.read_u16().await?.into()];
        reader.read_exact(&mut output).await?;
        let stream = if kind == OutputStream::Stderr as u8 {
            OutputStream::Stderr
        } else {
            OutputStream::Stdout
        };
        Ok(Some(((stream, output.into()), reader)))
    });
    Ok(Attachment {
        input: options
            .open_stdin
            .then(|| Box::pin(writer) as Pin<Box<dyn AsyncWrite + Send>>),
        output: output.boxed(),
        resize: options
            .tty
            .then(|| Arc::new(move |size| Request::Resize(size).send(&dir).map(drop)) as Resize),
    })
}

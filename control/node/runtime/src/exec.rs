//! Types for running commands in a task (`docker exec`) and attaching to it, shared by both runtimes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWrite;

use crate::error::RuntimeError;
use crate::logs::OutputStream;

/// A command to run in a task, with settings that override those of the task's main process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ExecCommand {
    /// Program and arguments.
    #[n(0)]
    pub argv: Vec<String>,
    /// Environment variables as `KEY=value`, applied on top of the task's.
    #[n(1)]
    pub env: Vec<String>,
    /// User as `USER[:GROUP]`, by name or ID. `None` selects the task's user.
    #[n(2)]
    pub user: Option<String>,
    /// Working directory. `None` selects the task's working directory.
    #[n(3)]
    pub dir: Option<String>,
    /// Whether the command reads from [`ExecSession::input`]. Otherwise its standard input is empty, unless the command
    /// has a terminal.
    #[n(4)]
    pub input: bool,
    /// Initial size of the command's terminal, or `None` to run without a terminal.
    #[n(5)]
    pub terminal: Option<TerminalSize>,
}

/// The size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct TerminalSize {
    #[n(0)]
    pub rows: u16,
    #[n(1)]
    pub columns: u16,
}

/// A function that sets the size of a terminal.
pub type Resize = Arc<dyn Fn(TerminalSize) -> io::Result<()> + Send + Sync>;

/// A connection to the standard streams of a task's main process.
pub struct Attachment {
    /// The task's standard input, if it has `open_stdin`. Dropping it closes the input, unless the task has a terminal.
    pub input: Option<Pin<Box<dyn AsyncWrite + Send>>>,
    /// The task's output, from the moment of attaching until the task exits. If the caller does not read this stream,
    /// the task's writes eventually block.
    pub output: BoxStream<'static, io::Result<(OutputStream, Bytes)>>,
    /// Sets the size of the task's terminal, if it has one.
    pub resize: Option<Resize>,
}

/// A running command. If the session is dropped, the command's output is lost. A command with a terminal then gets
/// SIGHUP, and any other command keeps running.
pub struct ExecSession {
    /// The command's standard input, if it was requested. Dropping it closes the input.
    ///
    /// In the native runtime, this is `Some` whenever a terminal was created for the command. Dropping it does not
    /// close the terminal.
    pub input: Option<Pin<Box<dyn AsyncWrite + Send>>>,
    /// The command's standard output and standard error. Both arrive as standard output if the command has a terminal.
    pub output: BoxStream<'static, io::Result<(OutputStream, Bytes)>>,
    /// A function that resizes the command's terminal, if it has one.
    pub resize: Option<Resize>,
    /// Process ID on the host. With the native runtime, this is the ID of the helper process (shim) that runs the
    /// command. With the Docker runtime, it can be 0 if the command has already exited.
    pub pid: u32,
    /// A future for the exit status. As in a shell, 126 means that the program cannot be run and 127 that it does not
    /// exist.
    pub exit: BoxFuture<'static, Result<i32, RuntimeError>>,
}

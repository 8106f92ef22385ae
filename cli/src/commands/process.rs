//! Flags and terminal I/O that `exec` and `run` share.

use clap::Args;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use mesh_api::engine::frames::{Decoder, FrameKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::terminal;
use crate::terminal_mode::TerminalMode;

/// Size in bytes of the buffers for reading standard input and the remote process's output.
const BUFFER_SIZE: usize = 16 << 10;

/// Flags that configure a container process and its standard streams.
#[derive(Debug, Args)]
pub struct ProcessFlags {
    /// Detached mode: run command in the background
    #[arg(short, long)]
    pub detach: bool,
    /// Set environment variables
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// Keep STDIN open
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, value_name = "USER")]
    pub user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
}

impl ProcessFlags {
    /// Returns a usage error if both `--tty` and `--interactive` are set and standard input is not a terminal.
    pub fn check_terminal(&self) -> Result<(), CliError> {
        if self.tty && self.interactive && !terminal::stdin_is_terminal() {
            return Err(CliError::Usage(
                "the input device is not a TTY; remove the -t flag".to_owned(),
            ));
        }
        Ok(())
    }

    /// Relays the standard streams over `connection` until the process's output ends. With `--tty`, also reports
    /// changes of the terminal size to the daemon. `resize` is the API path for those reports.
    pub async fn relay_streams(
        &self,
        connection: Upgraded,
        resize: &str,
        client: &Client,
        output: &mut Output,
    ) -> Result<(), CliError> {
        let _raw = (self.tty && self.interactive)
            .then(TerminalMode::raw)
            .transpose()?;
        let (from, to) = tokio::io::split(TokioIo::new(connection));
        if self.interactive {
            tokio::spawn(send_input(to));
        }
        let resizing = async {
            while self.tty && terminal::wait_for_resize().await {
                self.send_size(resize, client).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            written = write_output(from, self.tty, output) => written,
            () = resizing => Ok(()),
        }
    }

    /// Sends the size of the user's terminal to the daemon. `resize` is the API path of the request. Does nothing
    /// without `--tty`.
    pub async fn send_size(&self, resize: &str, client: &Client) {
        if let Some([rows, columns]) = terminal::size().filter(|_| self.tty) {
            let path = format!("{resize}?h={rows}&w={columns}");
            // Ignore a failed resize request, because the process in the container may already have exited.
            let _ = client
                .http()
                .post::<serde_json::Value>(&path, &serde_json::Value::Null)
                .await;
        }
    }
}

/// Copies standard input to the connection, then shuts down the write half. A dedicated thread does the reading,
/// because it may block forever.
async fn send_input(mut to: WriteHalf<TokioIo<Upgraded>>) {
    let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(1);
    std::thread::spawn(move || {
        use std::io::Read;
        let mut chunk = vec![0; BUFFER_SIZE];
        while let Ok(length) = std::io::stdin().read(&mut chunk) {
            if length == 0 || sender.blocking_send(chunk[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    while let Some(chunk) = chunks.recv().await {
        if to.write_all(&chunk).await.is_err() {
            return;
        }
    }
    // Ignore a failure to shut down the connection, because the process in the container may already have exited.
    let _ = to.shutdown().await;
}

async fn write_output(
    mut from: ReadHalf<TokioIo<Upgraded>>,
    tty: bool,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut decoder = Decoder::default();
    let mut chunk = vec![0; BUFFER_SIZE];
    loop {
        let length = from.read(&mut chunk).await?;
        if length == 0 {
            return Ok(());
        }
        if tty {
            output.bytes(&chunk[..length])?;
            continue;
        }
        decoder.push(&chunk[..length]);
        while let Some((kind, text)) = decoder
            .next_frame()
            .map_err(|error| CliError::Failed(error.to_string()))?
        {
            match kind {
                FrameKind::Stdout => output.bytes(&text)?,
                _ => output.error_bytes(&text)?,
            }
        }
    }
}

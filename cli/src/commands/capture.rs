//! The `meshctl capture` command.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::num::{NonZeroU16, NonZeroU64};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_api::engine::frames::FrameKind;
use mesh_api::percent_encode;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::text::printable;

/// Arguments of `meshctl capture`.
#[derive(Debug, Args)]
#[command(
    after_help = "Prints one line per packet to a terminal, and writes pcap format to a file or \
         pipe.\n\nExamples:\n  meshctl capture web.1 --port 80 -c 20\n  meshctl capture web.1 -o \
         web.pcap\n  meshctl capture web.1 | wireshark -k -i -"
)]
pub struct CaptureArgs {
    /// Name or ID of a task, such as web.1
    task: String,
    /// Exit after capturing N packets
    #[arg(short, long, value_name = "N")]
    count: Option<NonZeroU64>,
    /// Capture only TCP and UDP packets with this source or destination port, as seen inside the task
    #[arg(short, long)]
    port: Option<NonZeroU16>,
    /// Write the packets to a pcap file instead of STDOUT
    #[arg(short, long, short_alias = 'w', value_name = "FILE")]
    output: Option<PathBuf>,
    /// Print a line for each packet, even if STDOUT is not a terminal
    #[arg(long, conflicts_with = "output")]
    text: bool,
}

/// Streams the capture to a file or standard output. Packets are written as they arrive, so the file is still valid
/// after Ctrl-C.
pub async fn run(args: &CaptureArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let text = args.text || (args.output.is_none() && io::stdout().is_terminal());
    let count = args.count.map_or_default(|count| format!("&count={count}"));
    let port = args.port.map_or_default(|port| format!("&port={port}"));
    let target = format!(
        "/containers/{}/capture?text={text}{count}{port}",
        percent_encode(&args.task)
    );
    let mut frames = client.http().frames(&target).await?;
    let mut file = args.output.as_deref().map(create).transpose()?;
    output.note(&format!("Capturing the packets of {}", args.task));
    while let Some((kind, bytes)) = frames.next().await? {
        let message = || printable(&String::from_utf8_lossy(&bytes));
        match (kind, &mut file) {
            (FrameKind::Stdout, Some(file)) => file.write_all(&bytes)?,
            (FrameKind::Stdout, None) if text => output.line(&message())?,
            (FrameKind::Stdout, None) => output.bytes(&bytes)?,
            (FrameKind::Stderr, _) => output.note(&message()),
            (FrameKind::Error, _) => return Err(CliError::Failed(message())),
        }
    }
    Ok(())
}

/// Creates or truncates the capture file. A new file gets mode 0600, because packets can contain secrets.
fn create(path: &Path) -> Result<File, CliError> {
    let opened = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path);
    opened.map_err(|error| CliError::Failed(format!("cannot write {}: {error}", path.display())))
}

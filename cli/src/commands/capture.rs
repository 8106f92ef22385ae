//! `meshctl capture`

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

/// `meshctl capture`
#[derive(Debug, Args)]
#[command(
    after_help = "A terminal gets a line for each packet; a file or a pipe gets pcap.\n\nExamples:\n  meshctl capture web.1 --port 80 -c 20\n  meshctl capture web.1 -o web.pcap\n  meshctl capture web.1 | wireshark -k -i -"
)]
pub struct CaptureArgs {
    /// Name or ID of a task, such as web.1
    task: String,
    /// Exit after this number of packets
    #[arg(short, long, value_name = "N")]
    count: Option<NonZeroU64>,
    /// Capture only TCP and UDP from or to this port, as the task sees it
    #[arg(short, long)]
    port: Option<NonZeroU16>,
    /// Write pcap to a file, instead of STDOUT
    #[arg(short, long, short_alias = 'w', value_name = "FILE")]
    output: Option<PathBuf>,
    /// Print a line for each packet, even if STDOUT is not a terminal
    #[arg(long, conflicts_with = "output")]
    text: bool,
}

/// Writes each packet as it comes, so that Ctrl-C leaves a whole file.
pub async fn run(args: &CaptureArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let text = args.text || (args.output.is_none() && io::stdout().is_terminal());
    let count = args.count.map(|count| format!("&count={count}")).unwrap_or_default();
    let port = args.port.map(|port| format!("&port={port}")).unwrap_or_default();
    let target = format!("/containers/{}/capture?text={text}{count}{port}", percent_encode(&args.task));
    let mut frames = client.http().frames(&target).await?;
    let mut file = args.output.as_deref().map(create).transpose()?;
    output.note(&format!("Capturing the packets of {}", args.task));
    while let Some((kind, bytes)) = frames.next().await? {
        let words = || printable(&String::from_utf8_lossy(&bytes));
        match (kind, &mut file) {
            (FrameKind::Stdout, Some(file)) => file.write_all(&bytes)?,
            (FrameKind::Stdout, None) if text => output.line(&words())?,
            (FrameKind::Stdout, None) => output.bytes(&bytes)?,
            (FrameKind::Stderr, _) => output.note(&words()),
            (FrameKind::Error, _) => return Err(CliError::Failed(words())),
        }
    }
    Ok(())
}

/// A new file is for the user alone: packets hold secrets.
fn create(path: &Path) -> Result<File, CliError> {
    let opened = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
    opened.map_err(|error| CliError::Failed(format!("cannot write {}: {error}", path.display())))
}

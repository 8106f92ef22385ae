//! Tracks a replaced helper while it drains.
//!
//! A long drain can outlast meshd. A hard link to the process's control socket therefore lets any later meshd, or
//! `meshd reset`, find the process.

use std::fs;
use std::path::{Path, PathBuf};

use tokio::time::timeout;

use crate::process::Process;
use crate::protocol::Channel;
use crate::{DRAIN_TIMEOUT, Error, Helper};

const EXTENSION: &str = "draining";

/// A running process that is about to be replaced.
pub(super) struct Predecessor {
    process: Process,
    link: PathBuf,
}

impl Predecessor {
    /// Returns the process that listens at `control`, if any.
    pub async fn find<H: Helper>(control: &Path) -> Option<Self> {
        let (_, process) = Channel::connect(control).await.ok()?;
        let link = control.with_extension(format!("{EXTENSION}.{}", process.pid));
        if H::HANDOVER_DRAIN > DRAIN_TIMEOUT {
            let _usually_missing = fs::remove_file(&link);
            if let Err(error) = fs::hard_link(control, &link) {
                tracing::warn!(%error, "cannot link the control socket of the previous {}", H::NAME);
            }
        }
        Some(Self { process, link })
    }

    /// Waits for the process to drain, and kills it if it takes too long.
    pub async fn ensure_exit<H: Helper>(self) -> Result<(), Error> {
        let _still_draining = timeout(
            H::HANDOVER_DRAIN.saturating_sub(DRAIN_TIMEOUT),
            self.process.exited(),
        )
        .await;
        self.process.ensure_exit().await?;
        let _possibly_missing = fs::remove_file(&self.link);
        Ok(())
    }
}

/// Kills the draining predecessors of the helper at `control`, and removes their links.
pub(super) async fn kill_all(control: &Path) -> Result<(), Error> {
    let entries = control
        .parent()
        .and_then(|directory| directory.read_dir().ok())
        .into_iter()
        .flatten()
        .flatten();
    let (stem, mut result) = (control.with_extension(EXTENSION), Ok(()));
    let links: Vec<_> = entries
        .map(|entry| entry.path())
        .filter(|path| path.with_extension("") == stem)
        .collect();
    for link in links {
        if let Ok((_, process)) = Channel::connect(&link).await {
            result = result.and(process.kill().await);
        }
        let _possibly_missing = fs::remove_file(link);
    }
    result
}

//! Detects whether standard error is connected to the systemd journal. See `$JOURNAL_STREAM` in systemd.exec(5).

use std::io;
use std::process::{Command, Stdio};

use nix::sys::stat::fstat;

/// Environment variable in which systemd passes the device and inode numbers of the journal connection.
const STREAM: &str = "JOURNAL_STREAM";

/// Returns the value of `JOURNAL_STREAM` if it matches the device and inode numbers of standard error. The comparison
/// is needed because a process inherits the variable even if its output is redirected.
fn stream() -> Option<String> {
    let stderr = fstat(io::stderr()).ok()?;
    std::env::var(STREAM)
        .ok()
        .filter(|stream| *stream == format!("{}:{}", stderr.st_dev, stderr.st_ino))
}

/// Returns whether this process's standard error is connected to the journal.
pub fn is_connected() -> bool {
    stream().is_some()
}

/// Makes `helper` log to the journal if this process does. Otherwise leaves the helper's standard error unchanged. The
/// helper's connection stays open after this process exits.
pub fn share_with(helper: &mut Command) {
    if let Some(stream) = stream() {
        helper.env(STREAM, stream).stderr(Stdio::inherit());
    }
}

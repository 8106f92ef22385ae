//! Moves corrupt state files aside, so that a process can continue without them and an operator can inspect them.

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::Path;

/// Renames a file or directory to `PATH.corrupt-N`, where N is the lowest unused number, and logs both paths.
/// `problem` describes the damage and its consequences.
///
/// Does nothing if `path` does not exist, because another thread may have moved it. Fails if the rename fails.
pub fn move_aside(path: &Path, problem: &dyn Display) -> io::Result<()> {
    let name = |number: u32| path.with_added_extension(format!("corrupt-{number}"));
    let kept = (1..=u32::MAX)
        .map(name)
        .find(|name| !name.exists())
        .unwrap_or_else(|| name(0));
    match fs::rename(path, &kept) {
        Ok(()) => {
            tracing::error!(path = %path.display(), kept = %kept.display(), "moved corrupt state aside: {problem}");
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

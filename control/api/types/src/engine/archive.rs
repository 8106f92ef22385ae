//! The file metadata that `GET` and `HEAD /containers/ID/archive` return in a header.

use serde::{Deserialize, Serialize};

/// Name of the header that holds a [`PathStat`] as base64-encoded JSON.
pub const PATH_STAT: &str = "x-docker-container-path-stat";

/// Go's `os.ModeDir` flag in [`PathStat::mode`].
pub const DIRECTORY: u32 = 1 << 31;
/// Go's `os.ModeSymlink` flag in [`PathStat::mode`].
pub const LINK: u32 = 1 << 27;

/// Pairs of stat(2) file type and Go mode flags, for block devices, character devices, FIFOs and sockets.
const OTHER_FILE_TYPES: [(u32, u32); 4] = [
    (0o060_000, 1 << 26),
    (0o020_000, 1 << 26 | 1 << 21),
    (0o010_000, 1 << 25),
    (0o140_000, 1 << 24),
];

/// Pairs of stat(2) mode bit and Go mode flag, for setuid, setgid and sticky.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// Metadata of a file or directory in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathStat {
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// File type and permissions, encoded as Go's `os.FileMode`.
    pub mode: u32,
    /// Modification time in RFC 3339 format.
    pub mtime: String,
    /// The target of a symbolic link, after following any chain of links. Empty for other file types.
    pub link_target: String,
}

/// Converts a stat(2) mode to Go's `os.FileMode`.
pub fn go_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => DIRECTORY,
        0o120_000 => LINK,
        other => OTHER_FILE_TYPES
            .iter()
            .find(|(kind, _)| *kind == other)
            .map_or(0, |(_, flags)| *flags),
    };
    let special = SPECIAL_BITS
        .iter()
        .filter(|(bit, _)| mode & bit != 0)
        .map(|(_, flag)| flag)
        .sum::<u32>();
    kind | special | mode & 0o777
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_file_modes_are_converted_to_go_file_modes() {
        for (mode, go) in [
            (0o100_644, 0o644),
            (0o104_755, 0o755 | 1 << 23),
            (0o041_777, 0o777 | DIRECTORY | 1 << 20),
            (0o120_777, 0o777 | LINK),
            (0o020_666, 0o666 | 1 << 26 | 1 << 21),
        ] {
            assert_eq!(go_mode(mode), go, "{mode:o}");
        }
    }
}

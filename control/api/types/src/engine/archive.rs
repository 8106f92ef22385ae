//! Files of containers: what `GET` and `HEAD /containers/ID/archive` say of them in a header.

use serde::{Deserialize, Serialize};

/// The header: a [`PathStat`] in JSON, in base64.
pub const PATH_STAT: &str = "x-docker-container-path-stat";

/// Go's flag of a directory in [`PathStat::mode`].
pub const DIRECTORY: u32 = 1 << 31;
/// Go's flag of a symbolic link.
pub const LINK: u32 = 1 << 27;

/// Go's flags of what else there is, by the type in stat(2)'s mode: block and character devices, pipes, sockets.
const OTHERS: [(u32, u32); 4] =
    [(0o060_000, 1 << 26), (0o020_000, 1 << 26 | 1 << 21), (0o010_000, 1 << 25), (0o140_000, 1 << 24)];

/// Go's flags of setuid, setgid and sticky, by stat(2)'s.
const SPECIAL: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// What is at a path of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathStat {
    /// Its name.
    pub name: String,
    /// Bytes.
    pub size: u64,
    /// Type and permissions, as Go's `os.FileMode` has them.
    pub mode: u32,
    /// RFC 3339 time of its last change.
    pub mtime: String,
    /// Where a link leads in the end; empty of anything else.
    pub link_target: String,
}

/// A mode of stat(2) in Go's flags.
pub fn go_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => DIRECTORY,
        0o120_000 => LINK,
        other => OTHERS.iter().find(|(kind, _)| *kind == other).map_or(0, |(_, flags)| *flags),
    };
    let special = SPECIAL.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, flag)| flag).sum::<u32>();
    kind | special | mode & 0o777
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_gos() {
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

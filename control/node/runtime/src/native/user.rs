//! Resolves user and group names with the `/etc/passwd` and `/etc/group` of a task, as Docker does.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::OFlags;

use super::task_dir::TaskRecord;
use crate::error::{Origin, RuntimeError};
use crate::live_mounts::resolve;

/// Maximum size of `/etc/passwd` and `/etc/group` in bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The IDs that a process runs with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// User ID.
    pub uid: u32,
    /// Primary group ID.
    pub gid: u32,
    /// Supplementary group IDs.
    pub groups: Vec<u32>,
}

/// Resolves the user `wanted` with the `/etc/passwd` and `/etc/group` below `root`. If `wanted` is `None`, resolves the
/// task's default user.
///
/// Fails if a name is unknown, an ID is out of range, or the files cannot be read.
pub fn resolve(root: &OwnedFd, record: &TaskRecord, wanted: Option<&str>) -> Result<User, RuntimeError> {
    let wanted = wanted
        .or(record.launch.user.as_deref())
        .unwrap_or(&record.image.config.user);
    let (passwd, group) = (text(root, "/etc/passwd")?, text(root, "/etc/group")?);
    let mut user = find_user(wanted, &passwd, &group)?;
    for name in &record.launch.options.groups {
        user.groups.push(group_id(name, &group)?);
    }
    Ok(user)
}

/// Resolves `user` and `group` to the UID and GID that should own a file. Each may be a number or a name.
pub fn owner(root: &OwnedFd, user: &str, group: &str) -> Result<(u32, u32), RuntimeError> {
    let found = find_user(
        &format!("{user}:{group}"),
        &text(root, "/etc/passwd")?,
        &text(root, "/etc/group")?,
    )?;
    Ok((found.uid, found.gid))
}

/// Reads the text file `path` below the container's `root`. The read is safe even if the image or the task has replaced
/// the file with a link, a FIFO or a device. Returns an empty string if the file is missing.
fn text(root: &OwnedFd, path: &str) -> Result<String, RuntimeError> {
    let read = || {
        // Open the path with `O_PATH`, which does not invoke the driver if the path is a device node. The task's device
        // restrictions do not apply to this process, so a normal open could access a forbidden device.
        let file = File::from(resolve::open(root, Path::new(path), OFlags::PATH)?);
        let metadata = file.metadata()?;
        if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "expected a regular file of at most {} MiB",
                FILE_BYTES_MAX >> 20
            )));
        }
        let mut bytes = Vec::new();
        // Read at most the file size that `stat` reported. The path could lead to a file in `/proc`, which reports a
        // size of 0 but may never end.
        File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?
            .take(metadata.len())
            .read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        // Report every read error as a failure of the task rather than of the node. The task controls the file, so it
        // could provoke any `errno` value.
        result => {
            result.map_err(|error| RuntimeError::start(Origin::Task, format!("cannot read {path}: {error}")))
        }
    }
}

/// Looks up `USER[:GROUP]`, where each part is a name or a number. An empty user is root, and an empty group is the
/// user's own. Docker ignores any further parts.
fn find_user(wanted: &str, passwd: &str, group: &str) -> Result<User, RuntimeError> {
    let mut parts = wanted.split(':');
    let user = parts.next().filter(|user| !user.is_empty()).unwrap_or("0");
    let named_group = parts.next().unwrap_or_default();
    let entry = find_entry(passwd, user);
    let uid = parse_id(entry.as_ref().map_or(user, |fields| fields[2]), "user", "passwd")?;
    Ok(match entry {
        _ if !named_group.is_empty() => User {
            uid,
            gid: group_id(named_group, group)?,
            groups: Vec::new(),
        },
        None => User {
            uid,
            gid: 0,
            groups: Vec::new(),
        },
        Some(fields) => {
            let joined = entries(group).filter(|group| group[3].split(',').any(|member| member == fields[0]));
            let groups = joined
                .map(|group| parse_id(group[2], "group", "group"))
                .collect::<Result<_, _>>()?;
            let gid = if fields[3].is_empty() {
                0
            } else {
                parse_id(fields[3], "group", "group")?
            };
            User { uid, gid, groups }
        }
    })
}

fn group_id(wanted: &str, group: &str) -> Result<u32, RuntimeError> {
    parse_id(
        find_entry(group, wanted).map_or(wanted, |fields| fields[2]),
        "group",
        "group",
    )
}

/// Parses a passwd(5) or group(5) file and yields the first four fields of each line. Skips lines without a numeric ID.
fn entries(file: &str) -> impl Iterator<Item = [&str; 4]> {
    let lines = file.lines().map(|line| {
        let mut fields = line.trim().split(':');
        [(); 4].map(|()| fields.next().unwrap_or_default())
    });
    lines.filter(|fields| fields[2].parse::<i64>().is_ok())
}

/// Searches `file`, the contents of a passwd(5) or group(5) file, for the entry with the ID `wanted`. If `wanted` is
/// not a number, searches by name instead.
fn find_entry<'a>(file: &'a str, wanted: &str) -> Option<[&'a str; 4]> {
    let number = wanted.parse::<i64>().ok();
    entries(file).find(|fields| {
        if number.is_some() {
            fields[2].parse().ok() == number
        } else {
            fields[0] == wanted
        }
    })
}

/// Parses a user or group ID, and fails if it is outside the range that Docker allows. The range check matters because
/// the kernel treats the ID 4294967295 as "leave unchanged", which would leave the process running as root.
fn parse_id(text: &str, kind: &str, file: &str) -> Result<u32, RuntimeError> {
    let reason = match text.parse::<i128>().map(i32::try_from) {
        Ok(Ok(id @ 0..)) => return Ok(id.cast_unsigned()),
        Ok(_) => format!("{kind} {text}: uids and gids must be in range 0-{}", i32::MAX),
        Err(_) => format!("unable to find {kind} {text}: no matching entries in {file} file"),
    };
    Err(RuntimeError::start(Origin::Task, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:44:web:/srv:/bin/false\nbroken\n";
    const GROUP: &str = "root:x:0:\nlogs:x:50:web,other\nstaff:x:51:other\n";

    fn found(wanted: &str) -> (u32, u32, Vec<u32>) {
        let user = find_user(wanted, PASSWD, GROUP).expect(wanted);
        (user.uid, user.gid, user.groups)
    }

    #[test]
    fn users_are_found_by_name_and_number() {
        assert_eq!(found(""), (0, 0, vec![]));
        assert_eq!(found("web"), (33, 44, vec![50]));
        assert_eq!(found("33"), (33, 44, vec![50]));
        assert_eq!(found("web:staff"), (33, 51, vec![]));
        assert_eq!(found("1000"), (1000, 0, vec![]));
        assert_eq!(found("1000:1001"), (1000, 1001, vec![]));
    }

    #[test]
    fn empty_and_extra_parts_of_user_follow_docker() {
        assert_eq!(found(":"), (0, 0, vec![]));
        assert_eq!(found("web:"), (33, 44, vec![50]));
        assert_eq!(found(":1000"), (0, 1000, vec![]));
        assert_eq!(found("web:staff:extra"), (33, 51, vec![]));
    }

    #[test]
    fn untidy_passwd_entries_are_read() {
        let user = find_user("app", "  app:x:7:::/:/bin/sh\n", "logs:x:50:app \n").unwrap();
        assert_eq!(
            user,
            User {
                uid: 7,
                gid: 0,
                groups: vec![50]
            }
        );
    }

    #[test]
    fn uid_or_gid_is_rejected_if_out_of_range() {
        let passwd = "evil:x:4294967295:0::/:/bin/sh\nbadgroup:x:7:-1::/:/bin/sh\n";
        for wanted in [
            "4294967295",
            "4294967296",
            "2147483648",
            "-1",
            "1:4294967295",
            "evil",
            "badgroup",
        ] {
            let error = find_user(wanted, passwd, GROUP).expect_err(wanted).to_string();
            assert!(
                error.ends_with("must be in range 0-2147483647"),
                "{wanted}: {error}"
            );
        }
    }

    #[test]
    fn error_for_unknown_user_or_group_has_same_text_as_in_docker() {
        let error = find_user("nobody-here", PASSWD, GROUP).expect_err("user");
        assert_eq!(
            error.to_string(),
            "starting container failed: unable to find user nobody-here: no matching entries in passwd file"
        );
        let error = find_user("web:none", PASSWD, GROUP).expect_err("group");
        assert_eq!(
            error.to_string(),
            "starting container failed: unable to find group none: no matching entries in group file"
        );
    }
}

//! The user that a task runs as, by the image's own passwd and group files.

use std::fs::File;
use std::io::{self, Read};

use nix::unistd::{Gid, Uid, setgid, setgroups, setresgid, setresuid};
use rustix::fs::{Mode, OFlags};

use super::{SetupError, task_step};
use crate::native::task_dir::TaskRecord;

/// Most bytes of the files of users and of groups.
const FILE_MAX: u64 = 16 << 20;

/// A user as the kernel and the environment know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Further groups.
    pub groups: Vec<u32>,
    /// Home directory.
    pub home: String,
}

/// The user of the task's processes. The process must be in the task's root file system.
pub fn resolve(record: &TaskRecord) -> Result<User, SetupError> {
    let image = record.image.config.user.as_str();
    let wanted = record.launch.user.as_deref().unwrap_or(image);
    let (passwd, group) = (text("/etc/passwd")?, text("/etc/group")?);
    let mut user = find_user(wanted, &passwd, &group)?;
    for further in &record.launch.options.groups {
        user.groups.push(group_id(further, &group)?);
    }
    Ok(user)
}

/// The ids of a file's owner and group, numbers or names of the image's files.
pub fn owner(user: &str, group: &str) -> Result<(u32, u32), SetupError> {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    if is_number(user) && is_number(group) {
        return Ok((user.parse().unwrap_or(0), group.parse().unwrap_or(0)));
    }
    let found = find_user(user, &text("/etc/passwd")?, "")?;
    Ok((found.uid, group_id(group, &text("/etc/group")?)?))
}

fn text(path: &str) -> Result<String, SetupError> {
    match read_plain(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(task_step(format!("read {path}"))(error)),
    }
}

/// Reads a file that its image or task may have made a pipe, a device, or as large as they like.
fn read_plain(path: &str) -> io::Result<Vec<u8>> {
    let careful = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, careful, Mode::empty())?);
    let found = file.metadata()?;
    if !found.is_file() || found.len() > FILE_MAX {
        return Err(io::Error::other(format!("it is no plain file of at most {} MiB", FILE_MAX >> 20)));
    }
    let mut bytes = Vec::new();
    // What the kernel makes up has no length, and may have no end.
    file.take(found.len()).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// `uid[:gid]`, either by number or name, as Docker reads it; empty is root.
fn find_user(wanted: &str, passwd: &str, group: &str) -> Result<User, SetupError> {
    let (user, named_group) = match wanted.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (wanted, None),
    };
    let user = if user.is_empty() { "0" } else { user };
    let entry = passwd.lines().find_map(|line| {
        let fields: Vec<_> = line.split(':').collect();
        let known = fields.first() == Some(&user) || fields.get(2) == Some(&user);
        known.then_some(fields).filter(|fields| fields.len() >= 6)
    });
    let number = |field: Option<&&str>| field.and_then(|text| text.parse::<u32>().ok());
    let uid = user.parse().ok().or_else(|| number(entry.as_ref()?.get(2)));
    let unknown = || SetupError::NoUser { kind: "user", name: user.to_owned(), file: "passwd" };
    let uid = uid.ok_or_else(unknown)?;
    let name = entry.as_ref().and_then(|fields| fields.first()).copied();
    let home = entry.as_ref().and_then(|fields| fields.get(5)).filter(|home| !home.is_empty());
    let (gid, groups) = if let Some(wanted) = named_group {
        (group_id(wanted, group)?, Vec::new())
    } else {
        let own = entry.as_ref().and_then(|fields| number(fields.get(3)));
        (own.unwrap_or(0), name.map(|name| member_of(name, group)).unwrap_or_default())
    };
    Ok(User { uid, gid, groups, home: (*home.unwrap_or(&"/")).to_owned() })
}

fn group_id(wanted: &str, group: &str) -> Result<u32, SetupError> {
    let by_name = || {
        group.lines().find_map(|line| {
            let mut fields = line.split(':');
            (fields.next() == Some(wanted)).then(|| fields.nth(1))??.parse().ok()
        })
    };
    let unknown = || SetupError::NoUser { kind: "group", name: wanted.to_owned(), file: "group" };
    wanted.parse().ok().or_else(by_name).ok_or_else(unknown)
}

fn member_of(user: &str, group: &str) -> Vec<u32> {
    let groups = group.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let gid = fields.nth(2)?.parse().ok()?;
        fields.next()?.split(',').any(|member| member == user).then_some(gid)
    });
    groups.collect()
}

/// Switches the calling process to the user, for good.
pub fn switch_to(user: &User) -> Result<(), SetupError> {
    let groups: Vec<_> = user.groups.iter().map(|gid| Gid::from_raw(*gid)).collect();
    let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
    setgroups(&groups).map_err(task_step("set groups"))?;
    setgid(gid).map_err(task_step("set the group"))?;
    setresgid(gid, gid, gid).map_err(task_step("set the group"))?;
    setresuid(uid, uid, uid).map_err(task_step("set the user"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:44:web:/srv:/bin/false\nbroken\n";
    const GROUP: &str = "root:x:0:\nlogs:x:50:web,other\nstaff:x:51:other\n";

    fn found(wanted: &str) -> (u32, u32, Vec<u32>, String) {
        let user = find_user(wanted, PASSWD, GROUP).expect(wanted);
        (user.uid, user.gid, user.groups, user.home)
    }

    #[test]
    fn users_are_found_by_name_and_number() {
        assert_eq!(found(""), (0, 0, vec![], "/root".into()));
        assert_eq!(found("web"), (33, 44, vec![50], "/srv".into()));
        assert_eq!(found("33"), (33, 44, vec![50], "/srv".into()));
        assert_eq!(found("web:staff"), (33, 51, vec![], "/srv".into()));
        assert_eq!(found("1000"), (1000, 0, vec![], "/".into()));
        assert_eq!(found("1000:1001"), (1000, 1001, vec![], "/".into()));
    }

    #[test]
    fn unknown_names_are_refused_with_dockers_words() {
        let error = find_user("nobody-here", PASSWD, GROUP).expect_err("user");
        assert_eq!(error.to_string(), "unable to find user nobody-here: no matching entries in passwd file");
        let error = find_user("web:none", PASSWD, GROUP).expect_err("group");
        assert_eq!(error.to_string(), "unable to find group none: no matching entries in group file");
    }
}

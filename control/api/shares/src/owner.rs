//! Identifies the client against whose share of the API's resources a connection or request counts.

use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use http::{HeaderMap, HeaderValue};
use mesh_model::id::TaskId;
use mesh_process::limits::{self, OwnerKind};
use tokio::net::unix::UCred;

/// The header that carries a request's owner, also to the leader. Any value that the client has sent is replaced.
const HEADER: &str = "mesh-owner";

/// The name of the owner of each connection whose process has exited.
const EXITED: &str = "a client whose process has exited";

/// The name of a client as `meshctl doctor` prints it, such as `user ann` or `task ID`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner(Arc<str>, OwnerKind);

impl Default for Owner {
    fn default() -> Self {
        Self::new("an unknown client")
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Owner {
    pub fn new(name: impl fmt::Display) -> Self {
        Self(name.to_string().into(), OwnerKind::Member)
    }

    /// Returns the owner of a TCP connection from `address`.
    pub fn client(address: IpAddr) -> Self {
        let limits::Owner { kind, name } = limits::Owner::client(address);
        Self(name.into(), kind)
    }

    /// Returns this owner for the record of reached limits.
    pub(crate) fn for_limits(&self) -> limits::Owner {
        limits::Owner {
            kind: self.1,
            name: self.to_string(),
        }
    }

    /// Returns the owner that [`Self::write_to`] has stored in a request's headers.
    pub fn of(headers: &HeaderMap) -> Self {
        headers
            .get(HEADER)
            .and_then(|name| name.to_str().ok())
            .map_or_else(Self::default, Self::new)
    }

    pub fn write_to(&self, headers: &mut HeaderMap) {
        headers.insert(
            HEADER,
            HeaderValue::from_str(&self.0).unwrap_or(HeaderValue::from_static("")),
        );
    }

    /// Returns the task or container of a Unix socket's client, or its user if the client runs on the host. All clients
    /// whose process has already exited have the same owner.
    pub fn of_process(peer: UCred) -> Self {
        static OWN_CGROUPS: LazyLock<String> =
            LazyLock::new(|| std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default());
        // The process ID is 0 if the client is outside this process's PID namespace.
        let Some(pid) = peer.pid().filter(|pid| *pid != 0) else {
            return Self::of_uid(peer.uid());
        };
        let Ok(cgroups) = std::fs::read_to_string(format!("/proc/{pid}/cgroup")) else {
            return Self::new(EXITED);
        };
        Self::of_container(&cgroups, &OWN_CGROUPS).unwrap_or_else(|| Self::of_uid(peer.uid()))
    }

    /// Returns whether this is the host user that meshd runs as, which is root outside of tests.
    pub fn is_operator(&self) -> bool {
        static OPERATOR: LazyLock<Owner> = LazyLock::new(|| Owner::of_uid(nix::unistd::geteuid().as_raw()));
        *self == *OPERATOR
    }

    /// Returns whether the owner stands for processes that have exited. A task can pass itself off as this owner.
    pub fn has_exited(&self) -> bool {
        *self.0 == *EXITED
    }

    fn of_uid(uid: u32) -> Self {
        Self::new(format_args!("user uid:{uid}"))
    }

    /// Finds a task ID or container ID in the text of `/proc/PID/cgroup`. Ignores the IDs in meshd's `own` cgroups.
    fn of_container(cgroups: &str, own: &str) -> Option<Self> {
        cgroups
            .split(['/', '-', '.', '\n'])
            .filter(|part| !own.contains(part))
            .find_map(|part| {
                if part.len() == 64 && part.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                    return Some(Self::new(format_args!("container {part:.12}")));
                }
                part.parse::<TaskId>()
                    .ok()
                    .map(|task| Self::new(format_args!("task {task}")))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_or_container_is_found_in_cgroup_path() {
        let task = TaskId::from_bits(7);
        let outer = "a".repeat(64);
        let inner = "b".repeat(64);
        let own = format!("0::/docker/{outer}\n");
        for (cgroups, expected) in [
            (
                format!("0::/docker/{outer}/mesh/{task}/container\n"),
                Some(format!("task {task}")),
            ),
            (
                format!("0::/system.slice/docker-{inner}.scope\n"),
                Some("container bbbbbbbbbbbb".to_owned()),
            ),
            ("0::/user.slice/user-0.slice/session-3.scope\n".to_owned(), None),
            (own.clone(), None),
        ] {
            assert_eq!(
                Owner::of_container(&cgroups, &own),
                expected.map(Owner::new),
                "{cgroups}"
            );
        }
    }
}

//! Container options such as mounts, capabilities, resource limits and DNS settings.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::label::{Device, Parsed, Seccomp, VolumeValues};

/// Container options that the agent passes to the runtime. The agent changes nothing except to render templates in
/// mount sources.
///
/// The API converts the options in `control/api/convert/src/container_options.rs`. See [`crate::spec`] for how a value
/// gets from the CLI to the task's process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each field is an independent option"
)]
pub struct ContainerOptions {
    /// The container's mounts, in the order that the user specified.
    #[n(0)]
    pub mounts: Vec<Mount>,
    /// Supplementary groups of the process, as numeric IDs or names from the image's `/etc/group`.
    #[n(1)]
    pub groups: Vec<String>,
    /// Runs an init process as PID 1, which reaps zombies and forwards signals.
    #[n(2)]
    pub init: bool,
    /// Allocates a pseudo-terminal for the process.
    #[n(3)]
    pub tty: bool,
    /// Keeps standard input open even if no client is attached.
    #[n(4)]
    pub open_stdin: bool,
    /// The log driver for the task's output. `None` selects the node's default.
    #[n(5)]
    pub log_driver: Option<LogDriver>,
    /// Capabilities to add to the default set, such as `CAP_NET_ADMIN`.
    #[n(6)]
    pub capability_add: Vec<String>,
    /// Capabilities to remove from the default set. `ALL` removes all of them.
    #[n(7)]
    pub capability_drop: Vec<String>,
    /// Namespaced kernel parameters, such as `net.core.somaxconn`.
    #[n(8)]
    pub sysctls: BTreeMap<String, String>,
    /// Per-process resource limits.
    #[n(9)]
    pub ulimits: Vec<Ulimit>,
    /// Adjustment of the OOM killer's score, from −1000 to 1000 (`oom_score_adj` in proc(5)).
    #[n(10)]
    pub oom_score_adj: i16,
    /// Grants all capabilities and all of the node's devices, like `docker run --privileged`.
    #[n(11)]
    pub privileged: bool,
    /// Devices of the node that the task can use.
    #[n(12)]
    pub devices: Vec<Device>,
    /// Size of `/dev/shm` in bytes. The default is 64 MiB.
    #[n(13)]
    pub shm_size_bytes: Option<u64>,
    /// Settings for seccomp, AppArmor and `no_new_privs`.
    #[n(14)]
    pub security: SecurityOptions,
    /// Runs the task in the node's network namespace, like `--network host`.
    #[n(15)]
    pub host_network: bool,
}

/// Kernel security settings of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SecurityOptions {
    /// Sets `no_new_privs` (prctl(2)), so that setuid programs and file capabilities have no effect.
    #[n(0)]
    pub no_new_privileges: bool,
    /// The system call filter.
    #[n(1)]
    pub seccomp: Seccomp,
    /// Name of an AppArmor profile that is loaded on the node, or `unconfined`. `None` selects the runtime's default.
    #[n(2)]
    pub apparmor_profile: Option<String>,
}

/// The propagation type of a bind mount. See `mount_namespaces(7)`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Propagation {
    /// No mount events propagate, for the mount or any mount below it.
    #[default]
    #[n(0)]
    RPrivate,
    /// No mount events propagate.
    #[n(1)]
    Private,
    /// Mount events propagate from the node to the task, also for mounts below this mount.
    #[n(2)]
    RSlave,
    /// Mount events propagate from the node to the task.
    #[n(3)]
    Slave,
    /// Mount events propagate in both directions, also for mounts below this mount.
    #[n(4)]
    RShared,
    /// Mount events propagate in both directions.
    #[n(5)]
    Shared,
}

impl Propagation {
    /// All propagation types.
    pub const ALL: [Self; 6] = [
        Self::RPrivate,
        Self::Private,
        Self::RSlave,
        Self::Slave,
        Self::RShared,
        Self::Shared,
    ];

    /// Returns the name that Docker and mount(8) use, such as `rslave`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::RPrivate => "rprivate",
            Self::Private => "private",
            Self::RSlave => "rslave",
            Self::Slave => "slave",
            Self::RShared => "rshared",
            Self::Shared => "shared",
        }
    }
}

/// The log driver that receives a task's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LogDriver {
    /// The driver's name, such as `json-file`, `local` or `none`. The available drivers depend on the node.
    #[n(0)]
    pub name: String,
    /// Driver-specific options, such as `max-size`.
    #[n(1)]
    pub options: BTreeMap<String, String>,
}

/// A bind mount, volume or tmpfs in a task's file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Mount {
    /// The absolute path of the mount point inside the task.
    #[n(0)]
    pub target: String,
    #[n(1)]
    pub read_only: bool,
    #[n(2)]
    pub source: MountSource,
}

/// The type and source of a [`Mount`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MountSource {
    /// A bind mount of a file or directory on the node.
    #[n(0)]
    Bind {
        /// The absolute path on the node.
        #[n(0)]
        path: String,
        /// Direction in which mount events below `path` propagate between the node and the task.
        #[n(1)]
        propagation: Propagation,
        /// Whether the node creates `path` as a directory if it does not exist. Otherwise, the task is rejected.
        #[n(2)]
        create: bool,
    },
    /// A volume, which is created on the node if it does not exist.
    #[n(1)]
    Volume {
        /// The volume's name. `None` creates an anonymous volume for each task.
        #[n(0)]
        name: Option<String>,
        /// The volume driver. An empty string means `local`.
        #[n(1)]
        driver: String,
        #[n(2)]
        driver_options: BTreeMap<String, String>,
        /// Labels to set on the volume if it has to be created.
        #[n(3)]
        labels: Parsed<VolumeValues>,
        /// Disables populating an empty volume with the image's files at the mount point.
        #[n(4)]
        no_copy: bool,
        /// Path inside the volume that is mounted instead of its root. The path is relative, has no `..` and must exist.
        #[n(5)]
        subpath: Option<String>,
    },
    /// An in-memory file system.
    #[n(2)]
    Tmpfs {
        /// Maximum size in bytes. 0 sets no explicit limit.
        #[n(0)]
        size_bytes: u64,
        /// Permission bits of the mount point. The default is the mode of the image's directory at the mount target, or
        /// 1777 (octal) if the image has no such directory.
        #[n(1)]
        mode: Option<u32>,
    },
}

/// A per-process resource limit (setrlimit(2)). A value of −1 means unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Ulimit {
    /// The name of the resource, such as `nofile`.
    #[n(0)]
    pub name: String,
    /// The soft limit, which a process may raise up to the hard limit.
    #[n(1)]
    pub soft: i64,
    /// The hard limit, which only a privileged process may raise.
    #[n(2)]
    pub hard: i64,
}

/// A task's DNS settings for names outside the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DnsConfig {
    /// Upstream resolvers to use instead of the node's.
    #[n(0)]
    pub nameservers: Vec<IpAddr>,
    /// Search domains for unqualified names.
    #[n(1)]
    pub search: Vec<String>,
    /// Resolver options as in resolv.conf(5), such as `ndots:2`.
    #[n(2)]
    pub options: Vec<String>,
}

impl DnsConfig {
    /// Returns the value of the last `ndots` option, or 0 if there is none. If a name has fewer than `ndots` dots, the
    /// resolver tries the search domains first.
    pub fn ndots(&self) -> u32 {
        let words = self.options.iter().flat_map(|line| line.split_whitespace());
        words
            .filter_map(|word| word.strip_prefix("ndots:")?.parse().ok())
            .next_back()
            .unwrap_or(0)
    }
}

/// An additional entry in the task's `/etc/hosts`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HostEntry {
    #[n(0)]
    pub address: HostAddress,
    #[n(1)]
    pub names: Vec<String>,
}

/// The address of a [`HostEntry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum HostAddress {
    /// A fixed IPv4 address.
    #[n(0)]
    V4(#[n(0)] Ipv4Addr),
    /// A fixed IPv6 address.
    #[n(1)]
    V6(#[n(0)] Ipv6Addr),
    /// The address of the node that runs the task, written as `host-gateway`.
    #[n(2)]
    Gateway,
}

impl HostAddress {
    /// Docker's name for [`Self::Gateway`].
    pub const GATEWAY: &str = "host-gateway";

    /// Parses an IP address or `host-gateway`.
    pub fn parse(text: &str) -> Option<Self> {
        match text.parse() {
            Ok(IpAddr::V4(address)) => Some(Self::V4(address)),
            Ok(IpAddr::V6(address)) => Some(Self::V6(address)),
            Err(_) => (text == Self::GATEWAY).then_some(Self::Gateway),
        }
    }
}

impl HostEntry {
    /// Formats the entry as a line of hosts(5), with `gateway` in place of [`HostAddress::Gateway`].
    pub fn line(&self, gateway: &str) -> String {
        let names = self.names.join(" ");
        match self.address {
            HostAddress::V4(address) => format!("{address} {names}"),
            HostAddress::V6(address) => format!("{address} {names}"),
            HostAddress::Gateway => format!("{gateway} {names}"),
        }
    }
}

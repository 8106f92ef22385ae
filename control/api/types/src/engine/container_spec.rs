//! The container spec of a service, including mounts, health check, ulimits and DNS settings.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Map;
use super::content::{ConfigReference, SecretReference};
use crate::blank;

/// The configuration of a task's container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSpec {
    pub image: String,
    #[serde(skip_serializing_if = "blank")]
    pub labels: Map,
    /// Command that overrides the image's entrypoint.
    #[serde(skip_serializing_if = "blank")]
    pub command: Vec<String>,
    #[serde(skip_serializing_if = "blank")]
    pub args: Vec<String>,
    #[serde(skip_serializing_if = "blank")]
    pub hostname: String,
    /// Environment variables as `KEY=value`. A `KEY` without `=` unsets a variable of the image.
    #[serde(skip_serializing_if = "blank")]
    pub env: Vec<String>,
    /// Working directory.
    #[serde(skip_serializing_if = "blank")]
    pub dir: String,
    #[serde(skip_serializing_if = "blank")]
    pub user: String,
    #[serde(skip_serializing_if = "blank")]
    pub stop_signal: String,
    /// Nanoseconds to wait after the stop signal before sending `SIGKILL`.
    #[serde(skip_serializing_if = "blank")]
    pub stop_grace_period: Option<i64>,
    /// Whether the root file system is read-only.
    #[serde(skip_serializing_if = "blank")]
    pub read_only: bool,
    /// Whether to run an init process in the container.
    #[serde(skip_serializing_if = "blank")]
    pub init: Option<bool>,
    /// Windows isolation mode. Only `default` and the empty string are supported.
    #[serde(skip_serializing_if = "blank")]
    pub isolation: String,
    /// Supplementary groups.
    #[serde(skip_serializing_if = "blank")]
    pub groups: Vec<String>,
    /// Credentials and security profiles.
    #[serde(skip_serializing_if = "blank")]
    pub privileges: Option<Privileges>,
    #[serde(rename = "TTY", skip_serializing_if = "blank")]
    pub tty: bool,
    #[serde(skip_serializing_if = "blank")]
    pub open_stdin: bool,
    #[serde(skip_serializing_if = "blank")]
    pub mounts: Vec<Mount>,
    #[serde(skip_serializing_if = "blank")]
    pub healthcheck: Option<Healthcheck>,
    /// Extra `/etc/hosts` lines, as `ADDRESS NAME…`.
    #[serde(skip_serializing_if = "blank")]
    pub hosts: Vec<String>,
    #[serde(rename = "DNSConfig", skip_serializing_if = "blank")]
    pub dns_config: Option<DnsConfig>,
    #[serde(skip_serializing_if = "blank")]
    pub secrets: Option<Vec<SecretReference>>,
    #[serde(skip_serializing_if = "blank")]
    pub configs: Option<Vec<ConfigReference>>,
    #[serde(skip_serializing_if = "blank")]
    pub sysctls: Map,
    #[serde(skip_serializing_if = "blank")]
    pub capability_add: Vec<String>,
    #[serde(skip_serializing_if = "blank")]
    pub capability_drop: Vec<String>,
    #[serde(skip_serializing_if = "blank")]
    pub ulimits: Vec<Ulimit>,
    /// Adjustment of the OOM killer score, from -1000 to 1000.
    #[serde(skip_serializing_if = "blank")]
    pub oom_score_adj: i64,
}

/// Security settings of a container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Privileges {
    /// Managed service account of a Windows container. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub credential_spec: Option<Value>,
    #[serde(rename = "SELinuxContext", skip_serializing_if = "blank")]
    pub selinux_context: Option<SelinuxContext>,
    #[serde(skip_serializing_if = "blank")]
    pub seccomp: Option<SeccompOptions>,
    #[serde(skip_serializing_if = "blank")]
    pub app_armor: Option<AppArmorOptions>,
    /// Whether to set `no_new_privs` (see prctl(2)).
    pub no_new_privileges: bool,
}

/// The SELinux label of a container. Only `disable` is supported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SelinuxContext {
    /// Whether to turn off SELinux labelling.
    pub disable: bool,
    pub user: String,
    pub role: String,
    #[serde(rename = "Type")]
    pub kind: String,
    pub level: String,
}

/// The system call filter of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SeccompOptions {
    /// The seccomp mode: `default`, `unconfined` or `custom`.
    pub mode: String,
    /// The seccomp profile as base64-encoded JSON. It applies if `mode` is `custom`.
    #[serde(skip_serializing_if = "blank")]
    pub profile: String,
}

/// The AppArmor confinement of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AppArmorOptions {
    /// The AppArmor mode: `default` or `disabled`.
    pub mode: String,
}

/// A health check configuration. Fields that are zero or empty fall back to the image's value, then to Docker's
/// default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// The check to run: `["NONE"]`, `["CMD", program, argument…]` or `["CMD-SHELL", command]`. Empty means the image's
    /// check.
    #[serde(skip_serializing_if = "blank")]
    pub test: Vec<String>,
    /// Time between checks, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub interval: i64,
    /// Time after which a running check counts as failed, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub timeout: i64,
    /// Time after the container starts during which failures are not counted, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub start_period: i64,
    /// Time between checks during the start period, in nanoseconds. It applies until the first success.
    #[serde(skip_serializing_if = "blank")]
    pub start_interval: i64,
    /// Number of consecutive failures after which the task is unhealthy.
    #[serde(skip_serializing_if = "blank")]
    pub retries: i64,
}

/// The log driver of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogDriver {
    /// Driver name, such as `json-file`, `local` or `none`. Empty means the node's default.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    /// Driver options, such as `max-size`.
    #[serde(skip_serializing_if = "blank")]
    pub options: Map,
}

/// A bind, volume or tmpfs mount in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mount {
    /// The mount type: `bind`, `volume` or `tmpfs`. Empty means `bind`.
    #[serde(rename = "Type", skip_serializing_if = "blank")]
    pub kind: String,
    /// Host path for a bind mount, or the name of a volume.
    #[serde(skip_serializing_if = "blank")]
    pub source: String,
    /// Mount path inside the container.
    #[serde(skip_serializing_if = "blank")]
    pub target: String,
    #[serde(skip_serializing_if = "blank")]
    pub read_only: bool,
    /// The mount consistency mode of Docker Desktop. It is ignored.
    #[serde(skip_serializing_if = "blank")]
    pub consistency: String,
    #[serde(skip_serializing_if = "blank")]
    pub bind_options: Option<BindOptions>,
    #[serde(skip_serializing_if = "blank")]
    pub volume_options: Option<VolumeOptions>,
    #[serde(skip_serializing_if = "blank")]
    pub tmpfs_options: Option<TmpfsOptions>,
}

impl Mount {
    /// Returns the volume name if this mounts a named volume whose data is stored only on the node that runs the task.
    ///
    /// Returns `None` for a volume with a driver other than `local` or with driver options, because such a volume may
    /// use shared storage such as NFS.
    pub fn node_volume(&self) -> Option<&str> {
        let driver = self
            .volume_options
            .as_ref()
            .and_then(|options| options.driver_config.as_ref());
        let is_local =
            driver.is_none_or(|it| matches!(it.name.as_str(), "" | "local") && it.options.is_empty());
        (self.kind == "volume" && !self.source.is_empty() && is_local).then_some(&self.source)
    }
}

/// Options for a bind mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindOptions {
    /// The mount propagation mode: `rprivate` (the default), `private`, `rslave`, `slave`, `rshared` or `shared`.
    #[serde(skip_serializing_if = "blank")]
    pub propagation: String,
    /// Whether to exclude submounts of the source. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub non_recursive: bool,
    /// Whether to create the source path as a directory if it does not exist.
    #[serde(skip_serializing_if = "blank")]
    pub create_mountpoint: bool,
    /// Whether submounts of a read-only mount stay writable. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub read_only_non_recursive: bool,
    /// Whether to fail if submounts cannot be made read-only. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub read_only_force_recursive: bool,
}

/// Options for creating and mounting a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeOptions {
    /// Whether to skip populating the volume with the image's files at the target path.
    #[serde(skip_serializing_if = "blank")]
    pub no_copy: bool,
    /// Labels to set if the volume is created.
    #[serde(skip_serializing_if = "blank")]
    pub labels: Map,
    /// Subdirectory of the volume to mount instead of its root.
    #[serde(skip_serializing_if = "blank")]
    pub subpath: String,
    #[serde(skip_serializing_if = "blank")]
    pub driver_config: Option<Driver>,
}

/// A volume driver and its options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Driver {
    /// Driver name. Empty means `local`.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    #[serde(skip_serializing_if = "blank")]
    pub options: Map,
}

/// Options for a tmpfs mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TmpfsOptions {
    /// Maximum size in bytes, or 0 for no explicit limit.
    #[serde(skip_serializing_if = "blank")]
    pub size_bytes: i64,
    /// Permission bits of the root directory of the tmpfs, up to `0o7777`, or 0 for the default mode.
    #[serde(skip_serializing_if = "blank")]
    pub mode: u32,
    /// Additional mount(8) options. These are not supported.
    #[serde(skip_serializing_if = "blank")]
    pub options: Vec<Vec<String>>,
}

/// A per-process resource limit (see setrlimit(2)). A value of -1 means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ulimit {
    /// Name of the limit, such as `nofile`.
    pub name: String,
    /// Hard limit, which only a privileged process can raise.
    pub hard: i64,
    /// Soft limit, which a process can raise up to the hard limit.
    pub soft: i64,
}

/// The DNS settings of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsConfig {
    #[serde(skip_serializing_if = "blank")]
    pub nameservers: Vec<String>,
    /// Search domains.
    #[serde(skip_serializing_if = "blank")]
    pub search: Vec<String>,
    /// Resolver options, as in resolv.conf(5).
    #[serde(skip_serializing_if = "blank")]
    pub options: Vec<String>,
}

//! The daemon's validated configuration. In order of precedence, values come from flags, the environment, the
//! configuration file and the defaults.

#[cfg(test)]
mod reference;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_agent::host::generic_resources;
use mesh_agent::host::image_gc::GcPolicy;
use mesh_agent::host::node_description::Describer;
use mesh_api::user::TLS_PORT;
use mesh_api_server::backend::RuntimeChoice;
use mesh_api_server::tls::is_server_name;
use mesh_dataplane::XdpMode;
use mesh_model::label;
use mesh_rpc::MANAGEMENT_PORT;
use serde::Deserialize;

use crate::args::Settings;
use crate::runtime_choice::parse_docker_host;

/// Default port for `--metrics-addr`, the same as in Docker's documentation.
const METRICS_PORT: u16 = 9323;

/// An error in the daemon's configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file could not be read.
    #[error("cannot read {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    /// The configuration file is not valid TOML, or has an unknown key or a value of the wrong type.
    #[error("{path}: {}", .source.to_string().trim().replace('\n', " "))]
    Parse {
        path: PathBuf,
        source: Box<toml::de::Error>,
    },
    /// A setting has an invalid value.
    #[error("--{setting} {value:?}: {reason}")]
    Value {
        /// Name of the flag, without the leading dashes.
        setting: &'static str,
        value: String,
        /// Explanation of the problem or of the accepted values.
        reason: String,
    },
}

/// The daemon's configuration, with defaults applied. [`Settings`] documents the corresponding flags.
#[derive(Debug, Clone)]
pub struct Config {
    /// Absolute path of the directory for state that must survive a reboot. Defaults to `/var/lib/mesh`.
    pub data_dir: PathBuf,
    /// Absolute path of the directory for sockets, network namespaces and BPF pins. Defaults to `/run/mesh`.
    pub run_dir: PathBuf,
    /// Path of the API's Unix socket. Defaults to `/run/meshd.sock`.
    pub socket: PathBuf,
    /// TCP address on which users reach the API with mutual TLS. `None` disables the listener.
    pub tls_addr: Option<SocketAddr>,
    /// Additional DNS names and IP addresses for the server certificate at `tls_addr`.
    pub tls_names: Vec<String>,
    /// Address on which a manager listens for other nodes, unless the init or join request overrides it. `None`
    /// selects `0.0.0.0:2377`.
    pub listen_addr: Option<String>,
    /// Address or interface that other nodes use to reach this node. `None` selects one automatically.
    pub advertise_addr: Option<String>,
    /// Address or interface of the overlay tunnel endpoint. `None` selects the advertise address. If the advertise
    /// address is a loopback address or is not local, another local address is used.
    pub data_path_addr: Option<String>,
    /// UDP port for overlay traffic in a cluster that is created on this node. `None` selects 4789.
    pub data_path_port: Option<u16>,
    /// Interfaces for published ports and egress, in addition to the interface with the data path address. An empty
    /// list selects all suitable interfaces.
    pub uplinks: Vec<String>,
    /// XDP mode for the interface with the data path address. Defaults to `auto`.
    pub xdp: XdpMode,
    /// Whether this node counts its traffic for the service map. Defaults to `true`.
    pub traffic_metrics: bool,
    /// Interval at which this node rotates its key for encrypted overlay networks. At least 5 seconds; defaults to 12
    /// hours.
    pub overlay_key_rotation: Duration,
    /// Policy for removing fetched images that no service needs.
    pub image_gc: GcPolicy,
    /// Policy for the backups that this node writes while it is a manager.
    pub backups: BackupPolicy,
    /// Absolute path of the program that publishes the TXT records of DNS-01 challenges.
    pub acme_dns_hook: Option<PathBuf>,
    /// Maximum number of established TCP connections that the dataplane tracks. `None` derives the limit from the
    /// host's memory.
    pub max_connections: Option<u32>,
    /// TCP address of the Prometheus endpoint. With `None`, metrics are served only on the API socket.
    pub metrics_addr: Option<SocketAddr>,
    /// The source of this node's description, which includes the configured generic resources.
    pub describer: Describer,
    /// Runtime to use if the init or join request does not specify one. Defaults to `auto`.
    pub runtime: RuntimeChoice,
    /// Name or absolute path of the OCI runtime that the native runtime uses. Defaults to `runc`.
    pub oci_runtime: PathBuf,
    /// Path of the Docker Engine's socket. Defaults to `/var/run/docker.sock`.
    pub docker_socket: PathBuf,
    /// Directory for files that are mounted into the Docker Engine's containers. Defaults to `docker` in the run
    /// directory.
    pub docker_dir: PathBuf,
    /// Prefix for the names of this node's volumes in the Docker Engine. Empty unless `--docker-dir` is set.
    pub docker_volume_prefix: String,
    /// Parent cgroup for the Docker Engine's containers. `None` keeps the engine's default, because the valid values
    /// depend on its cgroup driver.
    pub docker_cgroup: Option<String>,
    /// Parent cgroup for native tasks, relative to the cgroup root and without a leading slash. Defaults to `mesh`.
    pub cgroup_parent: String,
    /// Log level or per-module filter, parsed by [`crate::log::start`]. Defaults to `info`.
    pub log_level: String,
}

/// The location, schedule and retention limit of a manager's own backups.
#[derive(Debug, Clone)]
pub struct BackupPolicy {
    /// Absolute path of the directory. Defaults to `backups` in the data directory.
    pub dir: PathBuf,
    /// Interval between scheduled backups, or `None` to disable them. At least 1 second; defaults to 6 hours.
    pub interval: Option<Duration>,
    /// Number of backups of each kind to keep. At least 1; defaults to 8.
    pub keep: usize,
}

/// The contents of the TOML configuration file. The keys correspond to the flags in [`Settings`].
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
struct ConfigFile {
    data_dir: Option<PathBuf>,
    run_dir: Option<PathBuf>,
    host: Option<String>,
    tls_addr: Option<String>,
    tls_names: Vec<String>,
    listen_addr: Option<String>,
    advertise_addr: Option<String>,
    data_path_addr: Option<String>,
    data_path_port: Option<u16>,
    uplinks: Vec<String>,
    node_generic_resources: Vec<String>,
    runtime: Option<String>,
    oci_runtime: Option<PathBuf>,
    docker_host: Option<String>,
    docker_dir: Option<PathBuf>,
    xdp: Option<String>,
    traffic_metrics: Option<String>,
    overlay_key_rotation: Option<String>,
    image_gc_age: Option<String>,
    image_gc_threshold: Option<String>,
    image_gc_interval: Option<String>,
    backup_interval: Option<String>,
    backup_keep: Option<usize>,
    backup_dir: Option<PathBuf>,
    acme_dns_hook: Option<PathBuf>,
    max_connections: Option<u32>,
    metrics_addr: Option<String>,
    cgroup_parent: Option<String>,
    log_level: Option<String>,
}

impl Config {
    /// Merges `settings` (flags and environment) with the configuration file and the defaults. Fails if the file cannot
    /// be read or parsed, or if a value is invalid.
    pub fn new(settings: Settings) -> Result<Self, ConfigError> {
        let file = settings
            .config
            .as_deref()
            .map(ConfigFile::read)
            .transpose()?
            .unwrap_or_default();
        let uplinks = if settings.uplinks.is_empty() {
            file.uplinks
        } else {
            settings.uplinks
        };
        let named = settings.node_generic_resources;
        let named = if named.is_empty() {
            file.node_generic_resources
        } else {
            named
        };
        let generic = generic_resources::parse(&named)
            .map_err(|(text, reason)| invalid_value("node-generic-resource", &text, reason))?;
        let host = settings.host.or(file.host);
        let tls_addr = settings.tls_addr.or(file.tls_addr);
        let tls_names = if settings.tls_names.is_empty() {
            file.tls_names
        } else {
            settings.tls_names
        };
        let listen = settings.listen_addr.or(file.listen_addr);
        let metrics = settings.metrics_addr.or(file.metrics_addr);
        let cgroup = settings.cgroup_parent.or(file.cgroup_parent);
        let runtime = settings
            .runtime
            .or(file.runtime)
            .unwrap_or_else(|| "auto".to_owned());
        let xdp = settings.xdp.or(file.xdp).unwrap_or_else(|| "auto".to_owned());
        let docker = settings.docker_host.or(file.docker_host);
        let docker = docker.unwrap_or_else(|| "unix:///var/run/docker.sock".to_owned());
        let run_dir = absolute("run-dir", settings.run_dir.or(file.run_dir), "/run/mesh")?;
        let docker_dir = settings.docker_dir.or(file.docker_dir);
        // Prefix Docker volume names with the last component of `docker_dir`. Nodes that share a Docker Engine then get
        // distinct volume names, provided that this component differs between the nodes.
        let node = docker_dir
            .as_deref()
            .and_then(Path::file_name)
            .map(|name| name.to_string_lossy());
        let docker_volume_prefix = node.map_or_else(String::new, |node| format!("{node}-"));
        let docker_dir = docker_dir.unwrap_or_else(|| run_dir.join("docker"));
        let data_dir = absolute("data-dir", settings.data_dir.or(file.data_dir), "/var/lib/mesh")?;
        let hook = settings.acme_dns_hook.or(file.acme_dns_hook);
        Ok(Self {
            acme_dns_hook: hook
                .map(|path| absolute("acme-dns-hook", Some(path), ""))
                .transpose()?,
            backups: backups(
                settings
                    .backup_dir
                    .or(file.backup_dir)
                    .unwrap_or_else(|| data_dir.join("backups")),
                settings
                    .backup_interval
                    .or(file.backup_interval)
                    .as_deref()
                    .unwrap_or("6h"),
                settings.backup_keep.or(file.backup_keep).unwrap_or(8),
            )?,
            data_dir,
            run_dir,
            socket: socket(host.as_deref().unwrap_or("unix:///run/meshd.sock"))?,
            tls_names: check_tls_names(tls_names, tls_addr.is_some())?,
            tls_addr: tls_addr
                .map(|text| address("tls-addr", &text, TLS_PORT))
                .transpose()?,
            listen_addr: listen
                .map(|text| listen_addr(&text))
                .transpose()?
                .map(|addr| addr.to_string()),
            advertise_addr: settings.advertise_addr.or(file.advertise_addr),
            data_path_addr: settings.data_path_addr.or(file.data_path_addr),
            data_path_port: settings.data_path_port.or(file.data_path_port),
            uplinks,
            xdp: xdp
                .parse()
                .map_err(|reason: &str| invalid_value("xdp", &xdp, reason))?,
            traffic_metrics: switch(
                "traffic-metrics",
                settings.traffic_metrics.or(file.traffic_metrics),
            )?,
            overlay_key_rotation: key_rotation(
                settings
                    .overlay_key_rotation
                    .or(file.overlay_key_rotation)
                    .as_deref()
                    .unwrap_or("12h"),
            )?,
            image_gc: image_gc(
                settings
                    .image_gc_age
                    .or(file.image_gc_age)
                    .as_deref()
                    .unwrap_or("168h"),
                settings
                    .image_gc_threshold
                    .or(file.image_gc_threshold)
                    .as_deref()
                    .unwrap_or("85%"),
                settings
                    .image_gc_interval
                    .or(file.image_gc_interval)
                    .as_deref()
                    .unwrap_or("1m"),
            )?,
            max_connections: settings.max_connections.or(file.max_connections),
            metrics_addr: metrics
                .map(|text| address("metrics-addr", &text, METRICS_PORT))
                .transpose()?,
            describer: Describer::new(generic),
            runtime: runtime
                .parse()
                .map_err(|reason: &str| invalid_value("runtime", &runtime, reason))?,
            oci_runtime: settings
                .oci_runtime
                .or(file.oci_runtime)
                .unwrap_or_else(|| "runc".into()),
            docker_socket: parse_docker_host(&docker)
                .map_err(|reason| invalid_value("docker-host", &docker, reason))?,
            docker_dir: absolute("docker-dir", Some(docker_dir), "")?,
            docker_volume_prefix,
            docker_cgroup: cgroup
                .as_deref()
                .map(cgroup_parent)
                .transpose()?
                .map(|path| engine_cgroup(&path)),
            cgroup_parent: cgroup_parent(cgroup.as_deref().unwrap_or("mesh"))?,
            log_level: settings
                .log_level
                .or(file.log_level)
                .unwrap_or_else(|| "info".to_owned()),
        })
    }
}

/// Converts a cgroup path to the form that the Docker Engine expects. A path that ends in `.slice` becomes a slice name
/// for the systemd cgroup driver. Any other path becomes an absolute path.
fn engine_cgroup(path: &str) -> String {
    let is_slice = Path::new(path)
        .extension()
        .is_some_and(|extension| extension == "slice");
    if is_slice {
        path.rsplit('/').next().unwrap_or(path).to_owned()
    } else {
        format!("/{path}")
    }
}

impl ConfigFile {
    fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = mesh_text::read_file(path)
            .and_then(mesh_text::intact)
            .map_err(|source| ConfigError::Read {
                path: path.to_owned(),
                source,
            })?;
        toml::from_str(&text).map_err(|source| ConfigError::Parse {
            path: path.to_owned(),
            source: Box::new(source),
        })
    }
}

fn invalid_value(setting: &'static str, value: &str, reason: impl Into<String>) -> ConfigError {
    ConfigError::Value {
        setting,
        value: value.to_owned(),
        reason: reason.into(),
    }
}

fn check_tls_names(names: Vec<String>, has_listener: bool) -> Result<Vec<String>, ConfigError> {
    match names.iter().find(|name| !has_listener || !is_server_name(name)) {
        Some(name) if has_listener => Err(invalid_value(
            "tls-name",
            name,
            "expected a DNS name or an IP address",
        )),
        Some(name) => Err(invalid_value("tls-name", name, "requires --tls-addr")),
        None => Ok(names),
    }
}

/// Parses the on/off setting `name`. Defaults to `true`.
fn switch(name: &'static str, text: Option<String>) -> Result<bool, ConfigError> {
    match text {
        Some(text) if text == "off" => Ok(false),
        Some(text) if text != "on" => Err(invalid_value(name, &text, "use on or off")),
        _ => Ok(true),
    }
}

fn key_rotation(text: &str) -> Result<Duration, ConfigError> {
    let period = label::duration(text).ok().filter(|period| period.as_secs() >= 5);
    period.ok_or_else(|| {
        invalid_value(
            "overlay-key-rotation",
            text,
            "expected a duration of at least 5s, such as 12h",
        )
    })
}

fn image_gc(age: &str, threshold: &str, interval: &str) -> Result<GcPolicy, ConfigError> {
    let parse_age = || {
        label::duration(age)
            .map_err(|_| invalid_value("image-gc-age", age, "use a duration such as 24h, or off"))
    };
    let parse_threshold = || {
        let percent = threshold
            .trim_end_matches('%')
            .parse()
            .ok()
            .filter(|percent| (1..=100).contains(percent));
        percent.ok_or_else(|| invalid_value("image-gc-threshold", threshold, "use 1% to 100%, or off"))
    };
    let period = label::duration(interval)
        .ok()
        .filter(|period| period.as_millis() >= 100);
    Ok(GcPolicy {
        max_age: (age != "off").then(parse_age).transpose()?,
        disk_threshold: (threshold != "off").then(parse_threshold).transpose()?,
        interval: period.ok_or_else(|| {
            invalid_value(
                "image-gc-interval",
                interval,
                "expected a duration of at least 100ms, such as 1m",
            )
        })?,
    })
}

fn backups(dir: PathBuf, interval: &str, keep: usize) -> Result<BackupPolicy, ConfigError> {
    let parse_interval = || {
        label::duration(interval)
            .ok()
            .filter(|period| period.as_secs() >= 1)
            .ok_or_else(|| {
                invalid_value(
                    "backup-interval",
                    interval,
                    "use a duration of at least 1s, such as 6h, or off",
                )
            })
    };
    if keep == 0 {
        return Err(invalid_value(
            "backup-keep",
            "0",
            "keep at least 1 backup, or use --backup-interval off",
        ));
    }
    let interval = (interval != "off").then(parse_interval).transpose()?;
    Ok(BackupPolicy {
        dir: absolute("backup-dir", Some(dir), "")?,
        interval,
        keep,
    })
}

fn absolute(setting: &'static str, given: Option<PathBuf>, default: &str) -> Result<PathBuf, ConfigError> {
    let path = given.unwrap_or_else(|| default.into());
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(invalid_value(
            setting,
            &path.display().to_string(),
            "expected an absolute path",
        ))
    }
}

fn socket(host: &str) -> Result<PathBuf, ConfigError> {
    match host.strip_prefix("unix://") {
        Some(path) if path.starts_with('/') => Ok(path.into()),
        _ => Err(invalid_value(
            "host",
            host,
            "expected unix:///PATH with an absolute path",
        )),
    }
}

/// Parses a listen address: `ADDR`, `ADDR:PORT` or `:PORT`. The port defaults to 2377. Fails on any other form.
pub fn listen_addr(text: &str) -> Result<SocketAddr, ConfigError> {
    address("listen-addr", text, MANAGEMENT_PORT)
}

fn address(setting: &'static str, text: &str, default_port: u16) -> Result<SocketAddr, ConfigError> {
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return Ok(addr);
    }
    if let Ok(addr) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(addr, default_port));
    }
    text.strip_prefix(':')
        .and_then(|port| port.parse().ok())
        .map(|port| SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port))
        .ok_or_else(|| invalid_value(setting, text, "expected ADDR, ADDR:PORT or :PORT"))
}

fn cgroup_parent(text: &str) -> Result<String, ConfigError> {
    let path = text.trim_matches('/');
    if path.is_empty() || path.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(invalid_value(
            "cgroup-parent",
            text,
            "expected a path below the cgroup root, such as mesh",
        ));
    }
    Ok(path.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use mesh_model::spec::GenericAmount;

    use super::*;

    #[test]
    fn flags_override_file_and_file_overrides_defaults() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meshd.toml");
        fs::write(
            &path,
            "data-dir = \"/srv/mesh\"\nuplinks = [\"eth1\"]\nlisten-addr = \":2400\"\n\
            metrics-addr = \"127.0.0.1\"\n\
            node-generic-resources = [\"gpu=UUID1\", \"ssd=2\"]\n",
        )
        .unwrap();
        let settings = Settings {
            config: Some(path),
            data_dir: Some("/flag".into()),
            ..Settings::default()
        };
        let config = Config::new(settings).unwrap();
        assert_eq!(config.data_dir, Path::new("/flag"));
        assert_eq!(config.uplinks, ["eth1"]);
        assert_eq!(config.listen_addr.unwrap(), "0.0.0.0:2400");
        assert_eq!(config.metrics_addr, Some(([127, 0, 0, 1], 9323).into()));
        assert_eq!(config.run_dir, Path::new("/run/mesh"));
        let generic = config.describer.describe().generic;
        assert_eq!(generic["ssd"], GenericAmount::Discrete(2));
        assert_eq!(generic["gpu"], GenericAmount::Named(["UUID1".to_owned()].into()));
    }

    #[test]
    fn error_for_invalid_config_file_includes_its_path() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["nope = 1", "data-dir = ", "data-path-port = 99999"] {
            let path = dir.path().join("meshd.toml");
            fs::write(&path, text).unwrap();
            let error = Config::new(Settings {
                config: Some(path),
                ..Settings::default()
            })
            .unwrap_err();
            let line = error.to_string();
            assert!(line.contains("meshd.toml") && !line.contains('\n'), "{line}");
        }
    }

    #[test]
    fn error_for_invalid_value_includes_the_flag() {
        type Set = fn(&mut Settings);
        let cases: [(&str, Set); 16] = [
            ("--backup-interval", |s| s.backup_interval = Some("0".into())),
            ("--backup-keep", |s| s.backup_keep = Some(0)),
            ("--backup-dir", |s| s.backup_dir = Some("relative".into())),
            ("--image-gc-age", |s| s.image_gc_age = Some("7".into())),
            ("--image-gc-threshold", |s| {
                s.image_gc_threshold = Some("101%".into());
            }),
            ("--image-gc-interval", |s| s.image_gc_interval = Some("0".into())),
            ("--node-generic-resource", |s| {
                s.node_generic_resources = vec!["gpu".into()];
            }),
            ("--runtime", |s| s.runtime = Some("podman".into())),
            ("--docker-host", |s| {
                s.docker_host = Some("tcp://192.0.2.1:2375".into());
            }),
            ("--xdp", |s| s.xdp = Some("fast".into())),
            ("--metrics-addr", |s| s.metrics_addr = Some("127.0.0.1:x".into())),
            ("--host", |s| s.host = Some("tcp://0.0.0.0:2375".into())),
            ("--host", |s| s.host = Some("unix://relative".into())),
            ("--listen-addr", |s| s.listen_addr = Some("somewhere".into())),
            ("--data-dir", |s| s.data_dir = Some("relative".into())),
            ("--cgroup-parent", |s| s.cgroup_parent = Some("../x".into())),
        ];
        for (flag, set) in cases {
            let mut settings = Settings::default();
            set(&mut settings);
            let error = Config::new(settings).unwrap_err().to_string();
            assert!(error.starts_with(flag), "{error}");
        }
    }
}

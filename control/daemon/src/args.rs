//! Command-line arguments and environment variables. [`crate::config`] validates them and applies the defaults.

use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use mesh_model::version::VersionRange;

/// The output of `--version`. `make build` sets `MESH_COMMIT`. Development builds leave it unset, so that a new commit
/// does not trigger a rebuild.
static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    let commit = option_env!("MESH_COMMIT")
        .filter(|commit| !commit.is_empty())
        .unwrap_or("unknown");
    format!(
        "{} (commit {commit})\nSupports cluster {}",
        env!("CARGO_PKG_VERSION"),
        VersionRange::SUPPORTED
    )
});

const RESET_EXAMPLES: &str =
    "Examples:\n  systemctl stop meshd && meshd reset\n  meshd reset --data-dir /srv/mesh --force";

/// Run the mesh node daemon, as a manager or a worker.
#[derive(Debug, Parser)]
#[command(name = "meshd", version, long_version = LONG_VERSION.as_str(), args_conflicts_with_subcommands = true)]
pub struct CommandLine {
    /// Command to run instead of the daemon.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Stop the tasks and helper processes that a stopped daemon has left running, and exit.
    ///
    /// mesh-shutdown.service runs this command when the host shuts down. Use the same settings as for the daemon. The
    /// command fails while the daemon is running.
    #[arg(long)]
    pub stop_tasks: bool,
    /// Daemon settings.
    #[command(flatten)]
    pub settings: Settings,
}

/// Commands that do not start the daemon.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Configure this node's dataplane directly, without a cluster.
    Dataplane {
        /// Directory for sockets, network namespaces and BPF pins.
        #[arg(
            long,
            value_name = "DIR",
            global = true,
            default_value = "/run/mesh",
            env = "MESHD_RUN_DIR"
        )]
        run_dir: PathBuf,
        /// Dataplane command to run.
        #[command(subcommand)]
        action: DataplaneAction,
    },
    /// Kill this node's tasks and delete all of its state, including volumes, after asking for confirmation.
    ///
    /// The daemon must be stopped. The command also works if the state is damaged. It does not notify the managers, and
    /// it keeps the images and volumes in a Docker Engine.
    ///
    /// The command reads the daemon's configuration file, but not /etc/default/meshd. If you start the daemon with
    /// flags or environment variables, such as --data-dir, pass them to this command too.
    #[command(mut_args(|arg| { let is_setting = arg.get_id() != "force"; arg.hide(is_setting) }))]
    #[command(after_help = RESET_EXAMPLES)]
    Reset {
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Check whether this machine can be a node, without changing it.
    ///
    /// The command loads every eBPF program, and checks BTF, cgroups, the container runtime, SELinux and whether the
    /// cluster's ports are free. It needs root, but no installation. `swarm init` and `swarm join` run the same checks.
    ///
    /// The command reads the daemon's configuration file, and accepts the daemon's flags, such as --runtime. The exit
    /// status is 1 if a check fails. Warnings do not count.
    #[command(mut_args(|arg| { let is_own = ["join", "json"].contains(&arg.get_id().as_str()); arg.hide(!is_own) }))]
    #[command(
        after_help = "Examples:\n  meshd preflight\n  meshd preflight --runtime native --join 192.0.2.11"
    )]
    Preflight {
        #[command(flatten)]
        args: PreflightArgs,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Exchange test packets with a manager, for `meshctl node add`.
    #[command(hide = true)]
    PortTest {
        /// The test's parameters, as JSON.
        test: String,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Generate the autocompletion script for a shell.
    #[command(after_help = "Examples:\n  meshd completion bash > /etc/bash_completion.d/meshd")]
    Completion {
        /// Shell to generate the script for.
        shell: Shell,
    },
    /// Write the man pages to an existing directory.
    #[command(hide = true)]
    Man { dir: PathBuf },
}

/// Options of `meshd preflight`.
#[derive(Debug, Args)]
pub struct PreflightArgs {
    /// Manager through which the machine would join. The route to it selects the address to advertise.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub join: Option<String>,
    /// Print the result as JSON, and exit with status 0 even if a check fails.
    #[arg(long)]
    pub json: bool,
}

/// Commands of `meshd dataplane`.
#[derive(Debug, Subcommand)]
pub enum DataplaneAction {
    /// Apply the desired network state from a JSON file and print the changes.
    Apply {
        /// JSON file that describes the desired network state.
        file: PathBuf,
    },
    /// Remove everything that the dataplane has configured on this node.
    Clear,
}

/// Daemon settings. A flag overrides its `MESHD_*` environment variable, which overrides the configuration file.
#[derive(Debug, Default, Args)]
pub struct Settings {
    /// TOML configuration file to read [default: /etc/mesh/meshd.toml].
    ///
    /// The keys are the flag names without the leading dashes, except that the repeatable flags are arrays named
    /// `uplinks`, `tls-names` and `node-generic-resources`. Unknown keys are an error. Flags and environment variables
    /// override the file. The default file may be missing.
    #[arg(long, value_name = "FILE", env = "MESHD_CONFIG")]
    pub config: Option<PathBuf>,
    /// Directory for persistent state [default: /var/lib/mesh].
    ///
    /// Holds the cluster membership, certificates and keys, the Raft log and the runtime's data. The path must be
    /// absolute. The daemon sets the directory's mode to 0700, and only one daemon can use it at a time.
    #[arg(long, value_name = "DIR", env = "MESHD_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory for sockets, network namespaces and BPF pins [default: /run/mesh].
    ///
    /// The path must be absolute. The daemon sets the directory's mode to 0700.
    #[arg(long, value_name = "DIR", env = "MESHD_RUN_DIR")]
    pub run_dir: Option<PathBuf>,
    /// Unix socket on which the daemon serves the Docker API.
    #[arg(
        short = 'H',
        long,
        value_name = "unix:///PATH",
        env = "MESHD_HOST",
        help = "Unix socket on which to serve the Docker API; for TCP, see --tls-addr [default: \
             unix:///run/meshd.sock]"
    )]
    pub host: Option<String>,
    /// TCP address on which a manager serves the API to users with mutual TLS, such as 0.0.0.0:2376 [default: none].
    ///
    /// The port defaults to 2376. `meshctl user add` issues the client certificates. The node closes every connection
    /// while it is not a manager or the cluster has no users.
    #[arg(long, value_name = "ADDR[:PORT]", env = "MESHD_TLS_ADDR")]
    pub tls_addr: Option<String>,
    /// Additional DNS name or IP address under which users reach `--tls-addr`; can be repeated [default: none].
    ///
    /// The server certificate always includes the node's host name, its advertise address, the address in `--tls-addr`
    /// and `localhost`.
    #[arg(
        long = "tls-name",
        value_name = "NAME",
        env = "MESHD_TLS_NAME",
        value_delimiter = ','
    )]
    pub tls_names: Vec<String>,
    /// TCP address on which a manager accepts connections from other nodes [default: 0.0.0.0:2377].
    ///
    /// The address 0.0.0.0 also accepts IPv6 connections.
    ///
    /// Used when a `swarm init` or `swarm join` request does not specify one. To change the address of a node that is
    /// already in a cluster, restart meshd with a new value.
    #[arg(long, value_name = "ADDR[:PORT]", env = "MESHD_LISTEN_ADDR")]
    pub listen_addr: Option<String>,
    /// IP address or interface that other nodes use to reach this node [default: detected].
    ///
    /// An address may include a port; otherwise the listen port is advertised. The default is the listen address,
    /// unless that is 0.0.0.0. In that case, `swarm join` uses the source address of the route to the manager, and
    /// `swarm init` requires the host's NICs to have exactly one address. If no NIC has an address, virtual interfaces
    /// other than Docker's bridges are considered instead. `--uplink` limits the choice to the specified interfaces.
    ///
    /// IPv4 addresses take precedence. An IPv6 address requires a cluster with encryption.
    ///
    /// If the address disappears from its interface, the node switches to the interface's new address.
    ///
    /// Used when a `swarm init` or `swarm join` request does not specify one. To change the address of a node that is
    /// already in a cluster, restart meshd with a new value.
    #[arg(long, value_name = "ADDR|IFACE", env = "MESHD_ADVERTISE_ADDR")]
    pub advertise_addr: Option<String>,
    /// IP address or interface for overlay network traffic between nodes [default: the advertise address, unless that
    /// is a loopback address or belongs to a NAT gateway].
    ///
    /// Used when a `swarm init` or `swarm join` request does not specify one. To change the address of a node that is
    /// already in a cluster, restart meshd with a new value.
    #[arg(long, value_name = "ADDR|IFACE", env = "MESHD_DATA_PATH_ADDR")]
    pub data_path_addr: Option<String>,
    /// UDP port for overlay network traffic in a cluster that is created on this node [default: 4789].
    ///
    /// The port must be between 1024 and 49151, excluding 2377, 7946 and 14000 to 29999. It applies to the whole
    /// cluster and cannot be changed later. A `swarm init` request for a port other than 4789 overrides this setting.
    #[arg(long, value_name = "PORT", env = "MESHD_DATA_PATH_PORT")]
    pub data_path_port: Option<u16>,
    /// Network interface to use for published ports and for egress from tasks; can be repeated [default: all].
    ///
    /// The interface that has the data path address is always used as well. By default, the daemon uses every interface
    /// that is up and has an IPv4 address, except veths and members of bridges or bonds. This includes VPN interfaces
    /// such as WireGuard and TUN devices. GRE, IPIP, XFRM and InfiniBand interfaces are not supported.
    #[arg(
        long = "uplink",
        value_name = "IFACE",
        env = "MESHD_UPLINK",
        value_delimiter = ','
    )]
    pub uplinks: Vec<String>,
    /// Generic resource that this node offers to tasks; can be repeated [default: none].
    ///
    /// Specify either a count (`gpu=2`) or one named unit per value (`gpu=UUID1`). A task finds its allocation in an
    /// environment variable such as `DOCKER_RESOURCE_GPU`.
    #[arg(
        long = "node-generic-resource",
        value_name = "KIND=NAME|NUMBER",
        env = "MESHD_NODE_GENERIC_RESOURCE",
        value_delimiter = ','
    )]
    pub node_generic_resources: Vec<String>,
    /// Container runtime for this node's tasks [default: auto].
    ///
    /// `native` runs containers with an OCI runtime, and `docker` uses the local Docker Engine. `auto` selects `docker`
    /// if the engine's socket accepts connections, and `native` otherwise.
    ///
    /// The choice is made at `swarm init` or `swarm join`. To change it later, drain the node and restart the daemon
    /// with `native` or `docker`.
    #[arg(long, value_name = "auto|native|docker", env = "MESHD_RUNTIME")]
    pub runtime: Option<String>,
    /// OCI runtime that the native runtime uses to start containers [default: runc].
    ///
    /// Specify a program name to look up in `PATH`, or an absolute path such as `/usr/bin/crun`.
    #[arg(long, value_name = "PATH", env = "MESHD_OCI_RUNTIME")]
    pub oci_runtime: Option<PathBuf>,
    /// Unix socket of the local Docker Engine, for the `docker` runtime [default: `unix:///var/run/docker.sock`].
    #[arg(long, value_name = "unix:///PATH", env = "MESHD_DOCKER_HOST")]
    pub docker_host: Option<String>,
    /// Directory for files that are mounted into the Docker Engine's containers [default: `docker` in the run
    /// directory].
    ///
    /// Set this when several nodes share one engine. Each node needs its own directory, and the engine must see it at
    /// the same path. The directory's name becomes a prefix of the node's volume names.
    #[arg(long, value_name = "DIR", env = "MESHD_DOCKER_DIR", hide = true)]
    pub docker_dir: Option<PathBuf>,
    /// XDP mode for the interface that has the data path address [default: auto].
    ///
    /// XDP only speeds up packet processing; without it, tc programs do the same work. `native` runs in the NIC driver.
    /// `generic` works with any driver but disables GRO on the interface. `auto` selects `native` for drivers that are
    /// known to benefit, and `off` otherwise.
    #[arg(long, value_name = "auto|native|generic|off", env = "MESHD_XDP")]
    pub xdp: Option<String>,
    /// Count this node's traffic for the service map and for canary analysis [default: on].
    #[arg(long, value_name = "on|off", env = "MESHD_TRAFFIC_METRICS")]
    pub traffic_metrics: Option<String>,
    /// Interval at which this node rotates its key for encrypted overlay networks; at least 5s [default: 12h].
    #[arg(long, value_name = "DURATION", env = "MESHD_OVERLAY_KEY_ROTATION")]
    pub overlay_key_rotation: Option<String>,
    /// Remove a fetched image once no service has needed it for this long [default: 168h].
    ///
    /// Specify a duration such as `90m` or `24h`. `off` disables removal by age.
    #[arg(long, value_name = "DURATION|off", env = "MESHD_IMAGE_GC_AGE")]
    pub image_gc_age: Option<String>,
    /// Disk usage at which unneeded fetched images are removed regardless of their age [default: 85%].
    ///
    /// Specify 1% to 100%. `off` disables removal by disk usage.
    #[arg(long, value_name = "PERCENT|off", env = "MESHD_IMAGE_GC_THRESHOLD")]
    pub image_gc_threshold: Option<String>,
    /// Interval between image garbage collection runs; at least 100ms [default: 1m].
    #[arg(long, value_name = "DURATION", env = "MESHD_IMAGE_GC_INTERVAL")]
    pub image_gc_interval: Option<String>,
    /// Interval between the backups that this node writes while it is a manager; at least 1s [default: 6h].
    ///
    /// `off` disables scheduled backups. `meshctl swarm backup-key` prints the key that is needed to restore them.
    #[arg(long, value_name = "DURATION|off", env = "MESHD_BACKUP_INTERVAL")]
    pub backup_interval: Option<String>,
    /// Number of scheduled backups that this node keeps; at least 1 [default: 8].
    ///
    /// The same limit applies separately to the backups that are taken before an upgrade is finalized.
    #[arg(long, value_name = "NUMBER", env = "MESHD_BACKUP_KEEP")]
    pub backup_keep: Option<usize>,
    /// Directory for the backups that this node writes [default: `backups` in the data directory].
    ///
    /// The path must be absolute. Several managers can share the directory.
    #[arg(long, value_name = "DIR", env = "MESHD_BACKUP_DIR")]
    pub backup_dir: Option<PathBuf>,
    /// Program that adds and removes the DNS records for wildcard certificates [default: none].
    ///
    /// The path must be absolute. The leader runs `PROGRAM present|cleanup NAME VALUE` as root, so set it on every
    /// manager.
    #[arg(long, value_name = "PROGRAM", env = "MESHD_ACME_DNS_HOOK")]
    pub acme_dns_hook: Option<PathBuf>,
    /// Maximum number of established TCP connections that this node tracks [default: one per 32 KiB of memory].
    ///
    /// The value is clamped to between 32768 and 2097152. Existing conntrack maps are not resized, so a change takes
    /// effect after a reboot or after the node leaves the cluster.
    #[arg(long, value_name = "NUMBER", env = "MESHD_MAX_CONNECTIONS")]
    pub max_connections: Option<u32>,
    /// TCP address on which to serve Prometheus metrics, such as 127.0.0.1:9323 [default: none].
    ///
    /// The port defaults to 9323. The endpoint, `/metrics`, has no authentication. Metrics are always available on the
    /// API socket as well.
    #[arg(long, value_name = "ADDR[:PORT]", env = "MESHD_METRICS_ADDR")]
    pub metrics_addr: Option<String>,
    /// Parent cgroup for tasks, relative to the cgroup root [default: mesh].
    ///
    /// With the `docker` runtime, the default is the Docker Engine's own parent cgroup. If the engine uses the systemd
    /// cgroup driver, specify a slice such as `mesh.slice`.
    #[arg(long, value_name = "PATH", env = "MESHD_CGROUP_PARENT")]
    pub cgroup_parent: Option<String>,
    /// Log level: error, warn, info, debug or trace [default: info].
    ///
    /// A per-module filter such as `warn,mesh=debug` is also accepted. Logs go to standard error. Repeated messages at
    /// the info, warn and error levels are rate limited.
    #[arg(long, value_name = "LEVEL", env = "MESHD_LOG_LEVEL")]
    pub log_level: Option<String>,
}

//! Validation of specs that does not depend on the cluster's state: size limits and value ranges.
//!
//! Every error names the invalid field. Requests from the API have already passed the conversion in
//! `control/api/convert`, which reports errors with Docker's field names.

mod cron;
mod health;
mod options;

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::label::{self, Declared, LabelError, Parsed, Problem};
use mesh_model::port::PublishMode;
use mesh_model::spec::{
    ClusterSpec, ContainerSpec, EndpointMode, EndpointSpec, HEARTBEATS_MISSED, Labels, MountSource,
    NetworkAttachment, NodeSpec, RaftTicks, ResourceAmount, Resources, ServiceMode, ServiceSpec, TaskSpec,
    UpdateConfig,
};
use mesh_model::text::{excerpt, is_terminal_control};
use mesh_model::version::{ClusterVersion, NeedsUpgrade};
use mesh_model::{image, name, template};

use super::content_references;
use crate::command::refusal::Refusal;

/// Maximum number of labels per object.
pub const LABELS_MAX: usize = 256;
/// Maximum total size of an object's label keys and values, in bytes.
pub const LABELS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of entries in a list of arguments or environment variables.
pub const LIST_ENTRIES_MAX: usize = 4096;
/// Maximum total size of a list of arguments or environment variables, in bytes.
pub const LIST_BYTES_MAX: usize = 256 << 10;
/// Maximum number of replicas per service.
pub const REPLICAS_MAX: u32 = 100_000;
/// Maximum size of a [`Spelling`](mesh_model::spec::Spelling), in bytes.
const SPELLING_MAX: usize = 512 << 10;
/// Maximum number of placement constraints. The same limit applies to placement preferences and platforms.
pub const CONSTRAINTS_MAX: usize = 64;
/// Maximum number of generic resource kinds that a service can reserve.
pub const GENERIC_MAX: usize = 64;
/// Maximum number of named generic resources of one kind on a node.
pub const GENERIC_NAMES_MAX: usize = 1024;
/// Maximum number of networks per service.
pub const NETWORKS_MAX: usize = 16;
/// Maximum number of DNS aliases of a service in one network.
pub const ALIASES_MAX: usize = 64;
/// Maximum number of published ports per service.
pub const PORTS_MAX: usize = 2048;
/// Maximum length of a single text field, in bytes.
const TEXT_MAX: usize = 4096;
/// Maximum value of a duration in a service spec: 366 days.
const DURATION_MAX: Duration = Duration::from_hours(8784);
/// Smallest memory limit or reservation, in bytes.
const MEMORY_MIN: u64 = 4 << 20;
/// Smallest CPU limit or reservation, in nano-CPUs (10⁻⁹ cores).
const CPU_MIN: u64 = 1_000_000;
/// Maximum amount of a resource, in nano-CPUs or bytes. JSON clients that use 64-bit floats would round larger values.
const AMOUNT_MAX: u64 = 1 << 53;

type Checked = Result<(), Refusal>;

fn require(good: bool, field: &str, reason: impl Into<String>) -> Checked {
    if good {
        Ok(())
    } else {
        Err(Refusal::invalid(field, reason))
    }
}

fn at_most(found: usize, limit: usize, field: &str) -> Checked {
    require(
        found <= limit,
        field,
        format!("{found} entries exceed the limit of {limit}"),
    )
}

pub(super) fn labels(labels: &Labels, field: &str) -> Checked {
    at_most(labels.len(), LABELS_MAX, field)?;
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    require(
        bytes <= LABELS_BYTES_MAX,
        field,
        format!("size of {bytes} bytes exceeds the limit of {LABELS_BYTES_MAX} bytes"),
    )?;
    require(!labels.contains_key(""), field, "label keys must not be empty")
}

/// Validates the `mesh.*` labels of an object against their declarations and the `cluster` version.
pub(super) fn declared<T: Declared>(labels: &Parsed<T>, cluster: ClusterVersion) -> Checked {
    labels.check_write(cluster).map_err(|Problem { key, error }| {
        let reason = match error {
            LabelError::NeedsUpgrade { required } => NeedsUpgrade { required, cluster }.to_string(),
            other => other.to_string(),
        };
        Refusal::invalid(format!("label {key}"), reason)
    })
}

fn text(text: &str, field: &str) -> Checked {
    require(
        text.len() <= TEXT_MAX,
        field,
        format!("must not be longer than {TEXT_MAX} bytes"),
    )?;
    require(!text.contains('\0'), field, "must not contain a NUL character")
}

fn string_list(entries: &[String], field: &str) -> Checked {
    at_most(entries.len(), LIST_ENTRIES_MAX, field)?;
    let bytes: usize = entries.iter().map(String::len).sum();
    require(
        bytes <= LIST_BYTES_MAX,
        field,
        format!("size of {bytes} bytes exceeds the limit of {LIST_BYTES_MAX} bytes"),
    )?;
    require(
        !entries.iter().any(|entry| entry.contains('\0')),
        field,
        "must not contain a NUL character",
    )
}

fn duration(duration: Duration, field: &str) -> Checked {
    require(duration <= DURATION_MAX, field, "must not be longer than a year")
}

/// Validates a service spec, and adds `:latest` to its image if that has neither a tag nor a digest. For an update,
/// `stored` is the current spec.
pub(super) fn service(
    spec: &mut ServiceSpec,
    stored: Option<&ServiceSpec>,
    cluster: ClusterVersion,
) -> Checked {
    let image = &mut spec.task.container.image;
    require(!image.is_empty(), "image", "image reference must be provided")?;
    *image = image::normalize(image).map_err(|error| Refusal::invalid("image", error.to_string()))?;
    labels(&spec.labels, "labels")?;
    service_labels(spec, cluster)?;
    require(
        spec.spelling.0.len() <= SPELLING_MAX,
        "spec",
        "the fields without effect are too large",
    )?;
    mode(spec.mode)?;
    cron::check(spec)?;
    crate::features::routes::check_options(spec, stored)?;
    crate::features::requests::check(spec, stored)?;
    if spec.mode.is_job() {
        let plain = [spec.update, spec.rollback]
            .iter()
            .all(|config| *config == UpdateConfig::default());
        require(plain, "update config", "Jobs may not have an update config")?;
    }
    task(&spec.task)?;
    endpoint(&spec.endpoint)?;
    options::check_host_network(spec)?;
    update(&spec.update, "update")?;
    update(&spec.rollback, "rollback")
}

fn mode(mode: ServiceMode) -> Checked {
    let at_most = |number: u32, field: &str| {
        require(
            number <= REPLICAS_MAX,
            field,
            format!("{number} exceeds the limit of {REPLICAS_MAX}"),
        )
    };
    match mode {
        ServiceMode::Replicated { replicas } => at_most(replicas, "replicas"),
        ServiceMode::ReplicatedJob {
            max_concurrent,
            total_completions,
        } => {
            let ends = max_concurrent >= 1 || total_completions == 0;
            require(
                ends,
                "max concurrent",
                "must be at least 1, or the job can never complete",
            )?;
            at_most(max_concurrent, "max concurrent")?;
            at_most(total_completions, "total completions")
        }
        ServiceMode::Global | ServiceMode::GlobalJob => Ok(()),
    }
}

/// Validates the `mesh.*` labels of a service, its container and its volumes.
fn service_labels(spec: &ServiceSpec, cluster: ClusterVersion) -> Checked {
    declared(&spec.labels, cluster)?;
    declared::<label::ContainerValues>(&spec.task.container.labels.clone().into(), cluster)?;
    for mount in &spec.task.container.options.mounts {
        if let MountSource::Volume { labels, .. } = &mount.source {
            declared(labels, cluster)?;
        }
    }
    let values = spec.labels.parsed();
    duration(
        values.drain.unwrap_or_default(),
        &format!("label {}", label::DRAIN),
    )?;
    duration(
        values.request_timeout.unwrap_or_default(),
        &format!("label {}", label::TIMEOUT),
    )?;
    let starts_first = [spec.update, spec.rollback]
        .iter()
        .any(|it| it.order == mesh_model::spec::UpdateOrder::StartFirst)
        && !values.if_stateless.contains(&label::UpdateSetting::Order);
    require(
        !(values.at_most_once && starts_first),
        &format!("label {}", label::AT_MOST_ONCE),
        "requires the order stop-first for updates and rollbacks",
    )?;
    require(
        values.backs_up_directories != Some(true) || spec.pins_directories(),
        &format!("label {}", label::BACKUP),
        format!(
            "only directories that pin a task are saved, which needs a replicated service without {}=off",
            label::PIN_DIRECTORIES
        ),
    )?;
    require(
        !values.automatic_canary || values.canary_percent.is_some(),
        &format!("label {}", label::UPDATE_CANARY_AUTO),
        format!(
            "requires the label {}, such as --update-canary 10%",
            label::UPDATE_CANARY
        ),
    )
}

fn task(spec: &TaskSpec) -> Checked {
    container(&spec.container)?;
    resources(&spec.resources)?;
    duration(spec.restart.delay, "restart delay")?;
    duration(spec.restart.window, "restart window")?;
    at_most(
        spec.placement.constraints.len(),
        CONSTRAINTS_MAX,
        "placement constraints",
    )?;
    at_most(
        spec.placement.preferences.len(),
        CONSTRAINTS_MAX,
        "placement preferences",
    )?;
    at_most(
        spec.placement.platforms.len(),
        CONSTRAINTS_MAX,
        "placement platforms",
    )?;
    networks(&spec.networks)
}

fn container(spec: &ContainerSpec) -> Checked {
    string_list(&spec.command, "command")?;
    string_list(&spec.args, "args")?;
    string_list(&spec.env, "env")?;
    let named = |entry: &String| !entry.is_empty() && !entry.starts_with('=');
    if let Some(at) = spec.env.iter().position(|entry| !named(entry)) {
        return Err(Refusal::invalid(
            format!("env[{at}]"),
            format!("expected KEY=value, got {:?}", excerpt(&spec.env[at])),
        ));
    }
    labels(&spec.labels, "container labels")?;
    if let Some(hostname) = &spec.hostname {
        let good = name::is_container_hostname(&template::sample(hostname));
        require(
            good,
            "hostname",
            format!("{:?} is not a valid host name", excerpt(hostname)),
        )?;
        not_reserved(hostname, "hostname")?;
    }
    if let Some(dir) = &spec.dir {
        text(dir, "workdir")?;
        require(
            dir.starts_with('/'),
            "workdir",
            format!("{:?} is not an absolute path", excerpt(dir)),
        )?;
    }
    if let Some(user) = &spec.user {
        text(user, "user")?;
        let plain = !user.is_empty() && !user.contains(char::is_whitespace);
        require(
            plain,
            "user",
            format!("{:?} is not a user name or UID[:GID]", excerpt(user)),
        )?;
    }
    if let Some(signal) = &spec.stop_signal {
        require(
            is_signal(signal),
            "stop signal",
            format!("{:?} is not a signal", excerpt(signal)),
        )?;
    }
    content_references::check(spec)?;
    options::check(spec)?;
    spec.stop_grace_period
        .map_or(Ok(()), |grace| duration(grace, "stop grace period"))?;
    health::check(&spec.health)
}

fn not_reserved(text: &str, field: &str) -> Checked {
    let reason = format!(
        "{:?}: the prefix \"tasks.\" is reserved for service discovery",
        excerpt(text)
    );
    require(!name::is_reserved(text), field, reason)
}

/// Returns whether `text` is a signal name or number, such as `SIGTERM`, `TERM` or `15`.
fn is_signal(text: &str) -> bool {
    const NAMES: [&str; 31] = [
        "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE",
        "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ",
        "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
    ];
    let name = text.strip_prefix("SIG").unwrap_or(text);
    NAMES.contains(&name) || text.parse::<u8>().is_ok_and(|number| (1..=64).contains(&number))
}

fn resources(resources: &Resources) -> Checked {
    let Resources {
        limits,
        reservations,
        pids_limit,
        generic,
        named,
    } = resources;
    at_most(generic.len() + named.len(), GENERIC_MAX, "generic resources")?;
    for (kind, names) in named {
        generic_kind(kind)?;
        generic_names(names)?;
    }
    for (kind, wanted) in generic {
        generic_kind(kind)?;
        require(
            *wanted > 0,
            "generic resources",
            format!("the count of {kind} must be at least 1"),
        )?;
    }
    amount(limits, "limit")?;
    amount(reservations, "reservation")?;
    require(i64::try_from(*pids_limit).is_ok(), "pids limit", "too large")
}

/// Validates the name of a generic resource kind, which becomes part of an environment variable's name in tasks.
pub(super) fn generic_kind(kind: &str) -> Checked {
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    let good = (1..=64).contains(&kind.len()) && kind.bytes().all(inner);
    require(
        good,
        "generic resources",
        format!(
            "{:?} is not a valid resource kind; use 1 to 64 letters, digits, '-', '_' or '.'",
            excerpt(kind)
        ),
    )
}

/// Validates the names that a node lists for one kind of generic resource, such as its GPU IDs. Also checks that there
/// are not too many names.
pub(super) fn generic_names(names: &BTreeSet<String>) -> Checked {
    at_most(names.len(), GENERIC_NAMES_MAX, "generic resources")?;
    let good = |name: &String| (1..=256).contains(&name.len()) && !name.contains(is_terminal_control);
    require(
        names.iter().all(good),
        "generic resources",
        "resource names must be 1 to 256 bytes long and must not contain control characters",
    )
}

fn amount(amount: &ResourceAmount, what: &str) -> Checked {
    let (cpu, memory) = (format!("cpu {what}"), format!("memory {what}"));
    require(
        amount.nano_cpus <= AMOUNT_MAX,
        &cpu,
        format!("{} nano-CPUs: must be at most 2^53", amount.nano_cpus),
    )?;
    require(
        amount.memory_bytes <= AMOUNT_MAX,
        &memory,
        format!("{} bytes: must be at most 8PiB", amount.memory_bytes),
    )?;
    let cpu_good = amount.nano_cpus == 0 || amount.nano_cpus >= CPU_MIN;
    require(
        cpu_good,
        &cpu,
        format!(
            "{} nano-CPUs: must be at least {CPU_MIN} (0.001 CPUs)",
            amount.nano_cpus
        ),
    )?;
    let memory_good = amount.memory_bytes == 0 || amount.memory_bytes >= MEMORY_MIN;
    require(
        memory_good,
        &memory,
        format!("{} bytes: must be at least 4MiB", amount.memory_bytes),
    )
}

fn networks(attachments: &[NetworkAttachment]) -> Checked {
    at_most(attachments.len(), NETWORKS_MAX, "networks")?;
    for (at, attachment) in attachments.iter().enumerate() {
        let twice = attachments[..at]
            .iter()
            .any(|other| other.network == attachment.network);
        require(
            !twice,
            "networks",
            format!("network {} is listed twice", attachment.network),
        )?;
        at_most(attachment.aliases.len(), ALIASES_MAX, "network aliases")?;
        if let Some(bad) = attachment.aliases.iter().find(|alias| !name::is_alias(alias)) {
            return Err(Refusal::invalid(
                "network aliases",
                format!("{:?} is not a DNS name", excerpt(bad)),
            ));
        }
        attachment
            .aliases
            .iter()
            .try_for_each(|alias| not_reserved(alias, "network aliases"))?;
    }
    Ok(())
}

fn endpoint(spec: &EndpointSpec) -> Checked {
    at_most(spec.ports.len(), PORTS_MAX, "ports")?;
    let ingress = spec.ports.iter().any(|port| port.mode == PublishMode::Ingress);
    let round_robin = spec.mode == EndpointMode::Dnsrr;
    let reason = "port published with ingress mode can't be used with dnsrr mode";
    require(!(ingress && round_robin), "ports", reason)?;
    for (at, port) in spec.ports.iter().enumerate() {
        let same = |other: &&mesh_model::port::PublishedPort| {
            (other.published, other.protocol) == (port.published, port.protocol)
        };
        let twice = port.published.is_some() && spec.ports[..at].iter().any(|other| same(&other));
        require(!twice, "ports", "duplicate published ports provided")?;
    }
    Ok(())
}

fn update(config: &UpdateConfig, what: &str) -> Checked {
    duration(config.delay, &format!("{what} delay"))?;
    duration(config.monitor, &format!("{what} monitor"))?;
    let ratio = (0.0..=1.0).contains(&config.max_failure_ratio);
    require(
        ratio,
        &format!("{what} max failure ratio"),
        "cannot be less than 0 or bigger than 1",
    )
}

pub(super) fn node(spec: &NodeSpec, cluster: ClusterVersion) -> Checked {
    labels(&spec.labels, "labels")?;
    declared(&spec.labels, cluster)?;
    let named = spec
        .name
        .as_ref()
        .is_none_or(|text| text.is_empty() || name::is_node_name(text));
    require(named, "name", "must be valid as a DNS name component")
}

pub(super) fn cluster(spec: &ClusterSpec) -> Checked {
    labels(&spec.labels, "labels")?;
    let heartbeats = Duration::from_millis(100)..=Duration::from_hours(1);
    require(
        heartbeats.contains(&spec.heartbeat),
        "dispatcher heartbeat",
        "must be between 100ms and 1h",
    )?;
    let least = spec.heartbeat * HEARTBEATS_MISSED;
    let is_default = spec.replace_after == ClusterSpec::default().replace_after;
    let good = is_default || (least..=Duration::from_hours(24)).contains(&spec.replace_after);
    let reason = format!("must be between {least:?} (the heartbeat timeout) and 24h");
    require(good, "replace after", reason)?;
    require(
        spec.task_history_limit <= 1000,
        "task history limit",
        "must be at most 1000",
    )?;
    let lifetimes = Duration::from_hours(1)..=Duration::from_hours(20 * 365 * 24);
    let reason = "must be between 1h0m0s, which is the minimum certificate expiry time, and 20 years";
    require(
        lifetimes.contains(&spec.certificate_life),
        "certificate expiry",
        reason,
    )?;
    let entries = 1..=1_000_000;
    require(
        entries.contains(&spec.snapshot_interval),
        "snapshot interval",
        "must be between 1 and 1000000",
    )?;
    let kept = spec.entries_kept <= 1_000_000;
    require(kept, "log entries for slow followers", "must be at most 1000000")?;
    let ticks = spec.raft_ticks;
    require(
        RaftTicks::ELECTION_RANGE.contains(&ticks.election),
        "election tick",
        "must be between 10 and 100",
    )?;
    let reason = "must be between 1 and a tenth of the election tick";
    require(
        ticks.heartbeat_range().contains(&ticks.heartbeat),
        "heartbeat tick",
        reason,
    )?;
    let ports = 1024..=49151;
    require(
        ports.contains(&spec.data_path_port),
        "data path port",
        "must be between 1024 and 49151",
    )?;
    let own = [2377, 7946].contains(&spec.data_path_port);
    require(
        !own,
        "data path port",
        "ports 2377 and 7946 are reserved for cluster management and node liveness probes",
    )?;
    let lengths = SUBNET_PREFIXES;
    require(
        lengths.contains(&spec.subnet_prefix_len),
        "default address pool mask length",
        "must be between 8 and 29",
    )?;
    require(
        !spec.default_address_pool.is_empty(),
        "default address pool",
        "must not be empty",
    )?;
    at_most(spec.default_address_pool.len(), 64, "default address pool")?;
    for (at, pool) in spec.default_address_pool.iter().enumerate() {
        let field = "default address pool";
        require(
            pool.addr().is_ipv4(),
            field,
            format!("{pool}: IPv6 is not supported"),
        )?;
        require(pool.trunc() == *pool, field, format!("{pool} has host bits set"))?;
        let large = pool.prefix_len() <= spec.subnet_prefix_len;
        require(
            large,
            field,
            format!(
                "{pool} is smaller than the subnet size /{}",
                spec.subnet_prefix_len
            ),
        )?;
        let clear = spec.default_address_pool[..at]
            .iter()
            .all(|other| !crate::leader::allocate::overlap(other, pool));
        require(clear, field, format!("{pool} overlaps another pool"))?;
    }
    Ok(())
}

/// Validates the spec of a new cluster. In addition to the checks of the `cluster` function, rejects a VXLAN port in
/// `EGRESS_PORTS`, the source port range for masquerading.
///
/// Existing clusters skip the port check because they cannot change their VXLAN port.
pub(super) fn new_cluster(spec: &ClusterSpec) -> Checked {
    let is_egress_port = EGRESS_PORTS.contains(&spec.data_path_port);
    require(
        !is_egress_port,
        "data path port",
        "ports 14000 to 29999 are reserved for the egress connections of tasks",
    )?;
    cluster(spec)
}

/// The range of source ports that a node uses to masquerade its tasks' outgoing connections (see `mesh_abi::egress`).
const EGRESS_PORTS: std::ops::RangeInclusive<u16> = 14_000..=29_999;

/// Supported prefix lengths of a network's subnet.
pub(super) const SUBNET_PREFIXES: std::ops::RangeInclusive<u8> = 8..=29;

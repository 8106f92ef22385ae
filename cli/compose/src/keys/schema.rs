//! The keys of each mapping in a Compose file.

use super::{Keys, Shape, ignored, key, keys, unsupported};

/// The schema of the top level of a Compose file.
pub static FILE_KEYS: Keys = keys(&[
    key("version", Shape::Text),
    key("name", Shape::Text),
    key("include", Shape::Paths(&INCLUDE)),
    unsupported("models", MODELS),
    key("services", Shape::Named(&SERVICE)).keep_blank(),
    key("networks", Shape::Named(&NETWORK)),
    key("volumes", Shape::Named(&VOLUME)),
    key("secrets", Shape::Named(&SECRET)),
    key("configs", Shape::Named(&CONFIG)),
]);

static INCLUDE: Keys = keys(&[
    key("path", Shape::StringOrList),
    key("project_directory", Shape::Text),
    key("env_file", Shape::StringOrList),
]);

const MODELS: &str = "run the model server as a service";
const CPU_LIMIT: &str = "use `cpus` or deploy.resources";
const MEMORY_LIMIT: &str = "use `mem_limit` or deploy.resources";
const DEVICES: &str =
    "list the device files under `devices`, and select nodes with deploy.placement.constraints";
const OWN_NAMESPACE: &str =
    "each task has its own namespace; run processes that must share one in the same container";
const DYNAMIC_ADDRESS: &str = "tasks get their addresses dynamically; connect to the service by name";
const INTERFACES: &str = "the node names and orders the interfaces of a task";
const IPV4_ONLY: &str = "networks are IPv4 only";
const SWARM_CGROUP: &str = "the node chooses the cgroup settings; set limits with deploy.resources";
const SELINUX: &str = "files are not relabelled; on SELinux hosts, label the path with chcon";

/// The schema of a service.
pub static SERVICE: Keys = keys(&[
    key("build", Shape::Short(&super::build::BUILD)).keep_blank(),
    key("cap_add", Shape::StringList),
    key("cap_drop", Shape::StringList),
    ignored("cgroupns_mode", SWARM_CGROUP),
    ignored("cgroup_parent", SWARM_CGROUP),
    key("command", Shape::Command),
    key("configs", Shape::Files),
    key("container_name", Shape::Text),
    key("credential_spec", Shape::Mapping(&CREDENTIAL_SPEC)),
    key("depends_on", Shape::Dependencies),
    key("deploy", Shape::Mapping(&DEPLOY)),
    key("devices", Shape::Devices),
    key("dns", Shape::StringOrList),
    key("dns_search", Shape::StringOrList),
    ignored("domainname", "put the domain in `hostname`"),
    key("entrypoint", Shape::Command),
    key("environment", Shape::Variables),
    key("env_file", Shape::Paths(&ENV_FILE)),
    key("expose", Shape::StringList),
    ignored(
        "external_links",
        "attach both services to the same external network",
    ),
    key("extra_hosts", Shape::Hosts),
    key("hostname", Shape::Text),
    key("healthcheck", Shape::Mapping(&HEALTHCHECK)).keep_blank(),
    key("image", Shape::Text),
    key("init", Shape::Boolean).keep_blank(),
    ignored("ipc", OWN_NAMESPACE),
    key("isolation", Shape::Text),
    key("labels", Shape::Labels),
    key("links", Shape::StringList),
    key("logging", Shape::Mapping(&LOGGING)).keep_blank(),
    ignored("mac_address", DYNAMIC_ADDRESS),
    key("network_mode", Shape::Text),
    key("networks", Shape::Networks),
    ignored("pid", OWN_NAMESPACE),
    key("ports", Shape::Ports),
    key("privileged", Shape::Boolean),
    key("read_only", Shape::Boolean),
    key("restart", Shape::Text),
    key("secrets", Shape::Files),
    key("security_opt", Shape::StringList),
    key("shm_size", Shape::Text),
    key("stdin_open", Shape::Boolean),
    key("stop_grace_period", Shape::Duration).keep_blank(),
    key("stop_signal", Shape::Text),
    key("sysctls", Shape::Labels),
    key("tmpfs", Shape::StringOrList),
    key("tty", Shape::Boolean),
    key("ulimits", Shape::Ulimits),
    key("user", Shape::Text),
    key("oom_score_adj", Shape::Integer),
    key("userns_mode", Shape::Text),
    key("volumes", Shape::Volumes),
    key("working_dir", Shape::Text),
    key("cpus", Shape::Text),
    key("cpu_period", Shape::Integer),
    key("cpu_quota", Shape::Integer),
    key("dns_opt", Shape::StringList),
    key("extends", Shape::Short(&EXTENDS)),
    key("group_add", Shape::StringList),
    key("label_file", Shape::StringOrList),
    key("mem_limit", Shape::Size),
    key("mem_reservation", Shape::Size),
    key("pids_limit", Shape::Integer),
    key("profiles", Shape::StringList),
    key("pull_policy", Shape::Text),
    key("scale", Shape::Integer).keep_blank(),
    ignored("annotations", "use `labels`"),
    ignored("attach", "use `meshctl service logs` to read the output"),
    ignored("blkio_config", SWARM_CGROUP),
    ignored("cgroup", SWARM_CGROUP),
    ignored("cpu_count", CPU_LIMIT),
    ignored("cpu_percent", CPU_LIMIT),
    ignored("cpu_rt_period", CPU_LIMIT),
    ignored("cpu_rt_runtime", CPU_LIMIT),
    ignored("cpu_shares", CPU_LIMIT),
    ignored("cpuset", CPU_LIMIT),
    ignored(
        "develop",
        "files are not synchronized; deploy a new image instead",
    ),
    ignored(
        "device_cgroup_rules",
        "devices under `devices` are allowed automatically",
    ),
    ignored("mem_swappiness", MEMORY_LIMIT),
    ignored("memswap_limit", MEMORY_LIMIT),
    ignored("oom_kill_disable", MEMORY_LIMIT),
    ignored(
        "platform",
        "each node pulls the image for its own platform; select nodes with the constraint node.platform.arch",
    ),
    ignored("pull_refresh_after", "use `pull_policy: always`"),
    ignored("storage_opt", "limit the size of a volume instead"),
    ignored("uts", OWN_NAMESPACE),
    unsupported("gpus", DEVICES),
    unsupported("models", MODELS),
    unsupported(
        "post_start",
        "run the command from the entrypoint, or as a job that depends on this service",
    ),
    unsupported(
        "pre_start",
        "move each command to a service of its own with the same image, and list that service under `depends_on` with \
         `condition: service_completed_successfully`",
    ),
    unsupported("pre_stop", "handle `stop_signal` in the entrypoint"),
    unsupported("provider", MODELS),
    unsupported(
        "runtime",
        "tasks use the runtime of their node; remove the key, and list device files under `devices`",
    ),
    unsupported("use_api_socket", "bind-mount /run/meshd.sock under `volumes`"),
    unsupported("volume_driver", "set `driver` on a top-level volume"),
    unsupported(
        "volumes_from",
        "define a top-level volume, and list it under `volumes` in each service",
    ),
]);

static EXTENDS: Keys = keys(&[key("service", Shape::Text), key("file", Shape::Text)]);

static ENV_FILE: Keys = keys(&[
    key("path", Shape::Text),
    key("required", Shape::Boolean).keep_blank(),
    key("format", Shape::OneOf(&["raw"])),
]);

pub static DEPENDENCY: Keys = keys(&[
    key(
        "condition",
        Shape::OneOf(&[
            "service_started",
            "service_healthy",
            "service_completed_successfully",
        ]),
    ),
    key("required", Shape::Boolean).keep_blank(),
    ignored(
        "restart",
        "a service keeps its tasks when a dependency is updated; use `service update --force`",
    ),
])
.optional();

pub static DEVICE: Keys = keys(&[
    key("source", Shape::Text),
    key("target", Shape::Text),
    key("permissions", Shape::Text),
]);

static CREDENTIAL_SPEC: Keys = keys(&[
    key("config", Shape::Text),
    key("file", Shape::Text),
    key("registry", Shape::Text),
]);

static HEALTHCHECK: Keys = keys(&[
    key("test", Shape::Test),
    key("timeout", Shape::Duration).keep_blank(),
    key("interval", Shape::Duration).keep_blank(),
    key("retries", Shape::Number).keep_blank(),
    key("start_period", Shape::Duration).keep_blank(),
    key("start_interval", Shape::Duration).keep_blank(),
    key("disable", Shape::Boolean),
]);

static LOGGING: Keys = keys(&[key("driver", Shape::Text), key("options", Shape::Options)]);

static DEPLOY: Keys = keys(&[
    key("mode", Shape::Text),
    key("replicas", Shape::Integer).keep_blank(),
    key("labels", Shape::Labels),
    key("update_config", Shape::Mapping(&UPDATE)).keep_blank(),
    key("rollback_config", Shape::Mapping(&UPDATE)).keep_blank(),
    key("resources", Shape::Mapping(&RESOURCES)),
    key("restart_policy", Shape::Mapping(&RESTART)).keep_blank(),
    key("placement", Shape::Mapping(&PLACEMENT)),
    key("endpoint_mode", Shape::Text),
])
.optional();

static UPDATE: Keys = keys(&[
    key("parallelism", Shape::Integer).keep_blank(),
    key("delay", Shape::Duration),
    key("failure_action", Shape::Text),
    key("monitor", Shape::Duration),
    key("max_failure_ratio", Shape::Number),
    key("order", Shape::OneOf(&["start-first", "stop-first"])),
]);

static RESOURCES: Keys = keys(&[
    key("limits", Shape::Mapping(&LIMITS)).keep_blank(),
    key("reservations", Shape::Mapping(&RESERVATIONS)).keep_blank(),
]);

static LIMITS: Keys = keys(&[
    key("cpus", Shape::Text),
    key("memory", Shape::Size),
    key("pids", Shape::Integer),
]);

static RESERVATIONS: Keys = keys(&[
    key("cpus", Shape::Text),
    key("memory", Shape::Size),
    key("generic_resources", Shape::List(&GENERIC_RESOURCE)),
    unsupported("devices", DEVICES),
]);

static GENERIC_RESOURCE: Keys =
    keys(&[key("discrete_resource_spec", Shape::Mapping(&DISCRETE)).keep_blank()]);

static DISCRETE: Keys = keys(&[key("kind", Shape::Text), key("value", Shape::Number)]);

static RESTART: Keys = keys(&[
    key("condition", Shape::Text),
    key("delay", Shape::Duration).keep_blank(),
    key("max_attempts", Shape::Integer).keep_blank(),
    key("window", Shape::Duration).keep_blank(),
]);

static PLACEMENT: Keys = keys(&[
    key("constraints", Shape::StringList),
    key("preferences", Shape::List(&PREFERENCE)),
    key("max_replicas_per_node", Shape::Integer),
]);

static PREFERENCE: Keys = keys(&[key("spread", Shape::Text)]);

/// The schema of a published port in long syntax.
pub static PORT: Keys = keys(&[
    key("mode", Shape::Text),
    key("target", Shape::Integer),
    key("published", Shape::Integer),
    key("protocol", Shape::Text),
    key("host_ip", Shape::Text),
    key("name", Shape::Text),
    key("app_protocol", Shape::Text),
]);

pub static VOLUME_MOUNT: Keys = Keys {
    list: &[
        key("type", Shape::Text),
        key("source", Shape::Text),
        key("target", Shape::Text),
        key("read_only", Shape::Boolean),
        key("consistency", Shape::Text),
        key("bind", Shape::Mapping(&BIND)).keep_blank(),
        key("volume", Shape::Mapping(&NO_COPY)).keep_blank(),
        key("tmpfs", Shape::Mapping(&TMPFS)).keep_blank(),
        unsupported(
            "image",
            "copy the files into the service's image, or use a config",
        ),
    ],

    required: &["type"],
    is_optional: false,
};

static BIND: Keys = keys(&[
    key("propagation", Shape::Text),
    ignored("selinux", SELINUX),
    key("create_host_path", Shape::Boolean).keep_blank(),
    unsupported(
        "recursive",
        "mounts below the source are always included; remove the key",
    ),
]);

static NO_COPY: Keys = keys(&[
    key("nocopy", Shape::Boolean),
    key("subpath", Shape::Text),
    ignored("labels", "set the labels on the top-level volume"),
]);

static TMPFS: Keys = keys(&[key("size", Shape::Bytes), key("mode", Shape::Mode)]);

pub static FILE: Keys = keys(&[
    key("source", Shape::Text),
    key("target", Shape::Text),
    key("uid", Shape::Text),
    key("gid", Shape::Text),
    key("mode", Shape::Mode).keep_blank(),
]);

pub static ATTACHMENT: Keys = keys(&[
    key("aliases", Shape::StringList),
    key("driver_opts", Shape::Options),
    ignored("ipv4_address", DYNAMIC_ADDRESS),
    ignored("ipv6_address", IPV4_ONLY),
    ignored("link_local_ips", DYNAMIC_ADDRESS),
    ignored("mac_address", DYNAMIC_ADDRESS),
    ignored("interface_name", INTERFACES),
    ignored("priority", INTERFACES),
    ignored("gw_priority", INTERFACES),
])
.optional();

pub static ULIMIT: Keys = Keys {
    list: &[key("soft", Shape::Integer), key("hard", Shape::Integer)],

    required: &["soft", "hard"],
    is_optional: false,
};

static NETWORK: Keys = keys(&[
    key("name", Shape::Text),
    key("driver", Shape::Text),
    key("driver_opts", Shape::Options),
    key("ipam", Shape::Mapping(&IPAM)),
    key("external", Shape::External),
    key("internal", Shape::Boolean),
    key("attachable", Shape::Boolean),
    key("enable_ipv4", Shape::Boolean).keep_blank(),
    ignored("enable_ipv6", IPV4_ONLY),
    key("labels", Shape::Labels),
])
.optional();

/// The schema of the mapping form of `external`.
pub static EXTERNAL: Keys = keys(&[key("name", Shape::Text)]);

static IPAM: Keys = keys(&[
    key("driver", Shape::Text),
    key("config", Shape::List(&SUBNET)),
    ignored("options", "the default IPAM driver has no options"),
]);

static SUBNET: Keys = keys(&[
    key("subnet", Shape::Text),
    key("gateway", Shape::Text),
    key("ip_range", Shape::Text),
    ignored("aux_addresses", "use `ip_range` to keep addresses free"),
]);

static VOLUME: Keys = keys(&[
    key("name", Shape::Text),
    key("driver", Shape::Text),
    key("driver_opts", Shape::Options),
    key("external", Shape::External),
    key("labels", Shape::Labels),
])
.optional();

static SECRET: Keys = keys(&[
    key("name", Shape::Text),
    key("file", Shape::Text),
    key("external", Shape::External),
    key("labels", Shape::Labels),
    key("driver", Shape::Text),
    key("driver_opts", Shape::Options),
    key("template_driver", Shape::Text),
    key("environment", Shape::Text),
]);

static CONFIG: Keys = keys(&[
    key("name", Shape::Text),
    key("file", Shape::Text),
    key("external", Shape::External),
    key("labels", Shape::Labels),
    key("template_driver", Shape::Text),
    key("content", Shape::Text),
    key("environment", Shape::Text),
]);

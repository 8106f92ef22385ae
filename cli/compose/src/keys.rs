//! What a compose file may have: each key with its shape, in the order in which `stack config` shows it. The rules are
//! those of docker's schemas 3.0 to 3.13.

/// What a key may have, and how it is spelled in short.
#[derive(Debug, Clone, Copy)]
pub enum Shape {
    /// Anything; kept as it is.
    Any,
    /// A text.
    Text,
    /// A text or a number.
    TextOrNumber,
    /// One of these words.
    Word(&'static [&'static str]),
    /// `true` or `false`.
    Boolean,
    /// A whole number.
    Integer,
    /// A number.
    Number,
    /// A text such as `1m30s`; kept in nanoseconds.
    Duration,
    /// A text such as `64m`; kept in bytes.
    Size,
    /// A command: a text that is split as a shell would, or a list.
    Command,
    /// The command of a health check: a text for the shell, or a list.
    Test,
    /// A list of texts.
    Lines,
    /// A list of texts, each of them once.
    Texts,
    /// One text, or a list of them.
    TextOrTexts,
    /// A list of texts and numbers.
    TextsOrNumbers,
    /// `HOST:IP` in a list, or a mapping.
    Hosts,
    /// Texts by name: `KEY=VALUE` in a list, or a mapping.
    Labels,
    /// The same, where a name may have no value.
    Variables,
    /// A mapping of texts and numbers.
    Options,
    /// `true`, or a mapping with the name that something outside the file has.
    External,
    /// Published ports: `8080:80` or mappings.
    Ports,
    /// Mounts: `data:/data` or mappings.
    Volumes,
    /// Secrets or configs: their names, or mappings.
    Files,
    /// Networks that a service joins: a list of names, or mappings by name.
    Networks,
    /// Limits by name: a number, or a soft and a hard one.
    Ulimits,
    /// How an image is built: a folder, or a mapping.
    Build,
    /// A list of mappings.
    List(&'static Keys),
    /// A mapping.
    Mapping(&'static Keys),
    /// Mappings by names that the user chooses.
    Named(&'static Keys),
}

impl Shape {
    /// The keys of the mappings within.
    pub fn keys(&self) -> Option<&'static Keys> {
        match self {
            Self::Ports => Some(&PORT),
            Self::Volumes => Some(&VOLUME_MOUNT),
            Self::Files => Some(&FILE),
            Self::Networks => Some(&ATTACHMENT),
            Self::Ulimits => Some(&ULIMIT),
            Self::Build => Some(&BUILD),
            Self::List(keys) | Self::Mapping(keys) | Self::Named(keys) => Some(keys),
            _ => None,
        }
    }
}

/// What a mapping may have beside the keys of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Others {
    /// Nothing.
    Refused,
    /// Anything; it has no effect.
    Ignored,
    /// Keys that begin with `x-`, from this version on; they are kept.
    Extensions(u8),
}

/// The keys of a mapping.
#[derive(Debug)]
pub struct Keys {
    /// The keys, in the order in which they are shown.
    pub list: &'static [Key],
    /// Other keys.
    pub others: Others,
    /// Keys that must be there.
    pub required: &'static [&'static str],
    /// Whether nothing may stand in the place of the mapping.
    pub is_optional: bool,
}

/// A key.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// Its name.
    pub name: &'static str,
    /// What it may have.
    pub shape: Shape,
    /// The version 3.x that it came with.
    pub since: u8,
    /// Whether it says something even when it has `false`, `0` or nothing in it.
    pub is_kept: bool,
}

const fn key(name: &'static str, shape: Shape) -> Key {
    Key { name, shape, since: 0, is_kept: false }
}

impl Key {
    const fn since(self, since: u8) -> Self {
        Self { since, ..self }
    }

    const fn kept(self) -> Self {
        Self { is_kept: true, ..self }
    }
}

const fn keys(list: &'static [Key]) -> Keys {
    Keys { list, others: Others::Refused, required: &[], is_optional: false }
}

const fn open(list: &'static [Key], since: u8) -> Keys {
    Keys { list, others: Others::Extensions(since), required: &[], is_optional: false }
}

const fn loose(list: &'static [Key]) -> Keys {
    Keys { list, others: Others::Ignored, required: &[], is_optional: false }
}

impl Keys {
    const fn optional(self) -> Self {
        Self { is_optional: true, ..self }
    }
}

/// The file.
pub static FILE_KEYS: Keys = open(
    &[
        key("version", Shape::Text),
        key("services", Shape::Named(&SERVICE)).kept(),
        key("networks", Shape::Named(&NETWORK)),
        key("volumes", Shape::Named(&VOLUME)),
        key("secrets", Shape::Named(&SECRET)).since(1),
        key("configs", Shape::Named(&CONFIG)).since(3),
    ],
    4,
);

/// A service.
pub static SERVICE: Keys = open(
    &[
        key("build", Shape::Build),
        key("cap_add", Shape::Texts),
        key("cap_drop", Shape::Texts),
        key("cgroupns_mode", Shape::Text).since(9),
        key("cgroup_parent", Shape::Text),
        key("command", Shape::Command),
        key("configs", Shape::Files).since(3),
        key("container_name", Shape::Text),
        key("credential_spec", Shape::Mapping(&CREDENTIAL_SPEC)).since(3),
        key("depends_on", Shape::Texts),
        key("deploy", Shape::Mapping(&DEPLOY)),
        key("devices", Shape::Texts),
        key("dns", Shape::TextOrTexts),
        key("dns_search", Shape::TextOrTexts),
        key("domainname", Shape::Text),
        key("entrypoint", Shape::Command),
        key("environment", Shape::Variables),
        key("env_file", Shape::TextOrTexts),
        key("expose", Shape::TextsOrNumbers),
        key("external_links", Shape::Texts),
        key("extra_hosts", Shape::Hosts),
        key("hostname", Shape::Text),
        key("healthcheck", Shape::Mapping(&HEALTHCHECK)).kept(),
        key("image", Shape::Text),
        key("init", Shape::Boolean).since(7).kept(),
        key("ipc", Shape::Text),
        key("isolation", Shape::Text).since(5),
        key("labels", Shape::Labels),
        key("links", Shape::Texts),
        key("logging", Shape::Mapping(&LOGGING)).kept(),
        key("mac_address", Shape::Text),
        key("network_mode", Shape::Text),
        key("networks", Shape::Networks),
        key("pid", Shape::Any),
        key("ports", Shape::Ports),
        key("privileged", Shape::Boolean),
        key("read_only", Shape::Boolean),
        key("restart", Shape::Text),
        key("secrets", Shape::Files).since(1),
        key("security_opt", Shape::Texts),
        key("shm_size", Shape::TextOrNumber),
        key("stdin_open", Shape::Boolean),
        key("stop_grace_period", Shape::Duration).kept(),
        key("stop_signal", Shape::Text),
        key("sysctls", Shape::Labels),
        key("tmpfs", Shape::TextOrTexts),
        key("tty", Shape::Boolean),
        key("ulimits", Shape::Ulimits),
        key("user", Shape::Text),
        key("oom_score_adj", Shape::Integer).since(13),
        key("userns_mode", Shape::Text),
        key("volumes", Shape::Volumes),
        key("working_dir", Shape::Text),
    ],
    7,
);

/// How an image is built.
pub static BUILD: Keys = loose(&[
    key("context", Shape::Text),
    key("dockerfile", Shape::Text),
    key("args", Shape::Variables),
    key("labels", Shape::Labels),
    key("cache_from", Shape::Texts),
    key("extra_hosts", Shape::Hosts),
    key("network", Shape::Text),
    key("target", Shape::Text),
]);

static CREDENTIAL_SPEC: Keys =
    keys(&[key("config", Shape::Text).since(8), key("file", Shape::Text), key("registry", Shape::Text)]);

static HEALTHCHECK: Keys = keys(&[
    key("test", Shape::Test),
    key("timeout", Shape::Duration).kept(),
    key("interval", Shape::Duration).kept(),
    key("retries", Shape::Number).kept(),
    key("start_period", Shape::Duration).since(4).kept(),
    key("start_interval", Shape::Duration).since(12).kept(),
    key("disable", Shape::Boolean),
]);

static LOGGING: Keys = keys(&[key("driver", Shape::Text), key("options", Shape::Options)]);

static DEPLOY: Keys = keys(&[
    key("mode", Shape::Text),
    key("replicas", Shape::Integer).kept(),
    key("labels", Shape::Labels),
    key("update_config", Shape::Mapping(&UPDATE)).kept(),
    key("rollback_config", Shape::Mapping(&UPDATE)).since(7).kept(),
    key("resources", Shape::Mapping(&RESOURCES)),
    key("restart_policy", Shape::Mapping(&RESTART)).kept(),
    key("placement", Shape::Mapping(&PLACEMENT)),
    key("endpoint_mode", Shape::Text).since(2),
])
.optional();

static UPDATE: Keys = keys(&[
    key("parallelism", Shape::Integer).kept(),
    key("delay", Shape::Duration),
    key("failure_action", Shape::Text),
    key("monitor", Shape::Duration),
    key("max_failure_ratio", Shape::Number),
    key("order", Shape::Word(&["start-first", "stop-first"])).since(4),
]);

static RESOURCES: Keys = keys(&[
    key("limits", Shape::Mapping(&LIMITS)).kept(),
    key("reservations", Shape::Mapping(&RESERVATIONS)).kept(),
]);

static LIMITS: Keys =
    keys(&[key("cpus", Shape::Text), key("memory", Shape::Size), key("pids", Shape::Integer).since(9)]);

static RESERVATIONS: Keys = keys(&[
    key("cpus", Shape::Text),
    key("memory", Shape::Size),
    key("generic_resources", Shape::List(&GENERIC_RESOURCE)).since(5),
]);

static GENERIC_RESOURCE: Keys = keys(&[key("discrete_resource_spec", Shape::Mapping(&DISCRETE)).kept()]);

static DISCRETE: Keys = keys(&[key("kind", Shape::Text), key("value", Shape::Number)]);

static RESTART: Keys = keys(&[
    key("condition", Shape::Text),
    key("delay", Shape::Duration).kept(),
    key("max_attempts", Shape::Integer).kept(),
    key("window", Shape::Duration).kept(),
]);

static PLACEMENT: Keys = keys(&[
    key("constraints", Shape::Lines),
    key("preferences", Shape::List(&PREFERENCE)).since(3),
    key("max_replicas_per_node", Shape::Integer).since(8),
]);

static PREFERENCE: Keys = keys(&[key("spread", Shape::Text)]);

/// A published port.
pub static PORT: Keys = keys(&[
    key("mode", Shape::Text),
    key("target", Shape::Integer),
    key("published", Shape::Integer),
    key("protocol", Shape::Text),
]);

static VOLUME_MOUNT: Keys = Keys {
    list: &[
        key("type", Shape::Text),
        key("source", Shape::Text),
        key("target", Shape::Text),
        key("read_only", Shape::Boolean),
        key("consistency", Shape::Text),
        key("bind", Shape::Mapping(&BIND)).kept(),
        key("volume", Shape::Mapping(&NO_COPY)).kept(),
        key("tmpfs", Shape::Mapping(&TMPFS)).since(6).kept(),
    ],
    others: Others::Refused,
    required: &["type"],
    is_optional: false,
};

static BIND: Keys = loose(&[key("propagation", Shape::Text)]);

static NO_COPY: Keys = loose(&[key("nocopy", Shape::Boolean), key("subpath", Shape::Text)]);

static TMPFS: Keys = loose(&[key("size", Shape::Integer)]);

static FILE: Keys = loose(&[
    key("source", Shape::Text),
    key("target", Shape::Text),
    key("uid", Shape::Text),
    key("gid", Shape::Text),
    key("mode", Shape::Number).kept(),
]);

static ATTACHMENT: Keys = keys(&[
    key("aliases", Shape::Texts),
    key("driver_opts", Shape::Options).since(13),
    key("ipv4_address", Shape::Text),
    key("ipv6_address", Shape::Text),
])
.optional();

static ULIMIT: Keys = Keys {
    list: &[key("soft", Shape::Integer), key("hard", Shape::Integer)],
    others: Others::Refused,
    required: &["soft", "hard"],
    is_optional: false,
};

static NETWORK: Keys = open(
    &[
        key("name", Shape::Text).since(5),
        key("driver", Shape::Text),
        key("driver_opts", Shape::Options),
        key("ipam", Shape::Mapping(&IPAM)),
        key("external", Shape::External),
        key("internal", Shape::Boolean),
        key("attachable", Shape::Boolean).since(2),
        key("labels", Shape::Labels),
    ],
    7,
)
.optional();

/// Of something outside the file.
pub static EXTERNAL: Keys = keys(&[key("name", Shape::Text)]);

static IPAM: Keys = keys(&[key("driver", Shape::Text), key("config", Shape::List(&SUBNET))]);

static SUBNET: Keys = keys(&[key("subnet", Shape::Text)]);

static VOLUME: Keys = open(
    &[
        key("name", Shape::Text).since(4),
        key("driver", Shape::Text),
        key("driver_opts", Shape::Options),
        key("external", Shape::External),
        key("labels", Shape::Labels),
    ],
    7,
)
.optional();

static SECRET: Keys = open(
    &[
        key("name", Shape::Text).since(5),
        key("file", Shape::Text),
        key("external", Shape::External),
        key("labels", Shape::Labels),
        key("driver", Shape::Text).since(8),
        key("driver_opts", Shape::Options).since(8),
        key("template_driver", Shape::Text).since(8),
    ],
    7,
);

static CONFIG: Keys = open(
    &[
        key("name", Shape::Text).since(5),
        key("file", Shape::Text),
        key("external", Shape::External),
        key("labels", Shape::Labels),
        key("template_driver", Shape::Text).since(8),
    ],
    7,
);

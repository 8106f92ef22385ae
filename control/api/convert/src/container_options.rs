//! Converts container options: mounts, capabilities, sysctls, ulimits, the log driver, DNS settings and extra hosts.

use std::net::IpAddr;

use mesh_api::engine::container_spec::{
    ContainerSpec as WireContainer, DnsConfig as WireDns, LogDriver as WireLogDriver, Ulimit as WireUlimit,
};
use mesh_model::spec::{ContainerOptions, DnsConfig, HostAddress, HostEntry, LogDriver, Ulimit};

use super::ConvertError;
use super::container::{FIELD, is_valid_user_or_group};
use super::{mount, reject_nul};

/// The Linux capabilities from capabilities(7) without the `CAP_` prefix, and Docker's `ALL`.
const CAPABILITIES: [&str; 42] = [
    "ALL",
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "AUDIT_WRITE",
    "BLOCK_SUSPEND",
    "BPF",
    "CHECKPOINT_RESTORE",
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "IPC_OWNER",
    "KILL",
    "LEASE",
    "LINUX_IMMUTABLE",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "MKNOD",
    "NET_ADMIN",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_RAW",
    "PERFMON",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYSLOG",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_CHROOT",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_PACCT",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "WAKE_ALARM",
];

/// The resource limits from setrlimit(2) that a task may set, in lowercase and without the `RLIMIT_` prefix.
const ULIMITS: [&str; 15] = [
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// The namespaced sysctls that a task may set, in addition to `net.*` and `fs.mqueue.*`.
const SYSCTLS: [&str; 8] = [
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];

/// Validates and converts the options that are passed on to the container runtime. Fails if an option is invalid.
pub fn options(wire: &WireContainer) -> Result<ContainerOptions, ConvertError> {
    let oom_score_adj = i16::try_from(wire.oom_score_adj)
        .ok()
        .filter(|score| (-1000..=1000).contains(score));
    Ok(ContainerOptions {
        mounts: mount::mounts(&wire.mounts)?,
        groups: groups(&wire.groups)?,
        init: wire.init == Some(true),
        tty: wire.tty,
        open_stdin: wire.open_stdin,
        // Leave the log driver unset. The API puts it in the task spec rather than the container spec, so
        // `service::task` fills it in.
        log_driver: None,
        capability_add: capabilities("CapabilityAdd", &wire.capability_add)?,
        capability_drop: capabilities("CapabilityDrop", &wire.capability_drop)?,
        sysctls: sysctls(wire)?,
        ulimits: wire
            .ulimits
            .iter()
            .enumerate()
            .map(ulimit)
            .collect::<Result<_, _>>()?,
        oom_score_adj: oom_score_adj.ok_or_else(|| {
            let reason = format!("{}: expected a value from -1000 to 1000", wire.oom_score_adj);
            ConvertError::field(format!("{FIELD}.OomScoreAdj"), reason)
        })?,
        ..ContainerOptions::default()
    })
}

/// Copies container options into the API representation `wire`.
pub fn show(options: &ContainerOptions, wire: &mut WireContainer) {
    wire.mounts = options.mounts.iter().map(mount::show).collect();
    wire.groups.clone_from(&options.groups);
    wire.init = options.init.then_some(true);
    wire.tty = options.tty;
    wire.open_stdin = options.open_stdin;
    wire.capability_add.clone_from(&options.capability_add);
    wire.capability_drop.clone_from(&options.capability_drop);
    wire.sysctls.clone_from(&options.sysctls);
    let ulimit = |limit: &Ulimit| WireUlimit {
        name: limit.name.clone(),
        hard: limit.hard,
        soft: limit.soft,
    };
    wire.ulimits = options.ulimits.iter().map(ulimit).collect();
    wire.oom_score_adj = options.oom_score_adj.into();
}

/// Converts a log driver, returning `None` if it is absent or empty. Fails if its name contains a NUL byte.
pub fn log_driver(wire: Option<&WireLogDriver>) -> Result<Option<LogDriver>, ConvertError> {
    let Some(wire) = wire.filter(|wire| **wire != WireLogDriver::default()) else {
        return Ok(None);
    };
    reject_nul("TaskTemplate.LogDriver.Name", &wire.name)?;
    Ok(Some(LogDriver {
        name: wire.name.clone(),
        options: wire.options.clone(),
    }))
}

/// Converts a log driver to its API representation.
pub fn show_log_driver(driver: Option<&LogDriver>) -> Option<WireLogDriver> {
    driver.map(|driver| WireLogDriver {
        name: driver.name.clone(),
        options: driver.options.clone(),
    })
}

fn groups(groups: &[String]) -> Result<Vec<String>, ConvertError> {
    if let Some(at) = groups.iter().position(|group| !is_valid_user_or_group(group)) {
        let reason = format!("{:?}: expected a group name or numeric ID", groups[at]);
        return Err(ConvertError::field(format!("{FIELD}.Groups[{at}]"), reason));
    }
    Ok(groups.to_vec())
}

fn capabilities(list: &str, names: &[String]) -> Result<Vec<String>, ConvertError> {
    let known = |(at, name): (usize, &String)| {
        let upper = name.to_ascii_uppercase();
        let plain = upper.strip_prefix("CAP_").unwrap_or(&upper);
        match CAPABILITIES.contains(&plain) {
            true if plain == "ALL" => Ok(plain.to_owned()),
            true => Ok(format!("CAP_{plain}")),
            false => Err(ConvertError::field(
                format!("{FIELD}.{list}[{at}]"),
                format!("unknown capability {name:?}: expected a name such as CAP_NET_ADMIN, or ALL"),
            )),
        }
    };
    names.iter().enumerate().map(known).collect()
}

fn sysctls(wire: &WireContainer) -> Result<mesh_api::engine::Map, ConvertError> {
    for (name, value) in &wire.sysctls {
        let field = format!("{FIELD}.Sysctls[{name}]");
        reject_nul(&field, value)?;
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
        let is_well_formed = name
            .split('.')
            .all(|part| !part.is_empty() && part.bytes().all(plain));
        let is_namespaced =
            name.starts_with("net.") || name.starts_with("fs.mqueue.") || SYSCTLS.contains(&name.as_str());
        if !is_well_formed || !is_namespaced {
            let reason = "not a namespaced sysctl: a task can only set net.*, fs.mqueue.*, kernel.msg*, kernel.sem \
                 and kernel.shm*";
            return Err(ConvertError::field(field, reason));
        }
    }
    Ok(wire.sysctls.clone())
}

fn ulimit((at, wire): (usize, &WireUlimit)) -> Result<Ulimit, ConvertError> {
    let WireUlimit { name, hard, soft } = wire.clone();
    let refuse = |reason: String| Err(ConvertError::field(format!("{FIELD}.Ulimits[{at}]"), reason));
    if !ULIMITS.contains(&name.as_str()) {
        return refuse(format!(
            "unknown ulimit {name:?}: expected one of {}",
            ULIMITS.join(", ")
        ));
    }
    if soft < -1 || hard < -1 {
        return refuse(format!(
            "{name}: expected a non-negative number, or -1 for unlimited"
        ));
    }
    if hard != -1 && (soft == -1 || soft > hard) {
        return refuse(format!(
            "ulimit soft limit must be less than or equal to hard limit: {soft} > {hard}"
        ));
    }
    Ok(Ulimit { name, soft, hard })
}

/// Validates and converts DNS settings. Fails if a name server is not an IP address, or if a search domain or option is
/// malformed.
pub fn dns(wire: Option<&WireDns>) -> Result<DnsConfig, ConvertError> {
    let Some(wire) = wire else {
        return Ok(DnsConfig::default());
    };
    let server = |(at, text): (usize, &String)| {
        let reason = || format!("{text:?} is not an IP address");
        text.parse::<IpAddr>()
            .map_err(|_| ConvertError::field(format!("{FIELD}.DNSConfig.Nameservers[{at}]"), reason()))
    };
    for (list, name) in [(&wire.search, "Search"), (&wire.options, "Options")] {
        let bad = |word: &String| word.is_empty() || word.contains(|letter: char| !letter.is_ascii_graphic());
        if let Some(at) = list.iter().position(bad) {
            let reason = format!("{:?}: expected printable ASCII without spaces", list[at]);
            return Err(ConvertError::field(
                format!("{FIELD}.DNSConfig.{name}[{at}]"),
                reason,
            ));
        }
    }
    Ok(DnsConfig {
        nameservers: wire
            .nameservers
            .iter()
            .enumerate()
            .map(server)
            .collect::<Result<_, _>>()?,
        search: wire.search.clone(),
        options: wire.options.clone(),
    })
}

/// Converts DNS settings to their API representation. Returns `None` if they are empty.
pub fn show_dns(dns: &DnsConfig) -> Option<WireDns> {
    (*dns != DnsConfig::default()).then(|| WireDns {
        nameservers: dns.nameservers.iter().map(ToString::to_string).collect(),
        search: dns.search.clone(),
        options: dns.options.clone(),
    })
}

/// Parses extra `/etc/hosts` lines of the form `ADDRESS NAME…`. Fails if a line is malformed.
pub fn hosts(lines: &[String]) -> Result<Vec<HostEntry>, ConvertError> {
    let entry = |(at, line): (usize, &String)| {
        let mut words = line.split_whitespace();
        let address = words.next().and_then(HostAddress::parse);
        let names: Vec<_> = words.map(str::to_owned).collect();
        let plain = |name: &String| name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
        match address.filter(|_| !names.is_empty() && names.iter().all(plain)) {
            Some(address) => Ok(HostEntry { address, names }),
            None => Err(ConvertError::field(
                format!("{FIELD}.Hosts[{at}]"),
                format!(
                    "{line:?}: expected an IP address followed by hostnames, such as \"192.0.2.1 db\" \
                     (--host db:192.0.2.1)"
                ),
            )),
        }
    };
    lines.iter().enumerate().map(entry).collect()
}

/// Formats extra hosts as `ADDRESS NAME…` lines.
pub fn show_hosts(hosts: &[HostEntry]) -> Vec<String> {
    hosts.iter().map(|host| host.line(HostAddress::GATEWAY)).collect()
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    fn wire(body: &str) -> WireContainer {
        decode(body.as_bytes()).unwrap()
    }

    #[test]
    fn container_options_round_trip() {
        let body = r#"{"Groups":["5"],"Init":true,"TTY":true,"Mounts":[{"Type":"volume","Source":"v","Target":"/v"}],
            "Hosts":["1.2.3.4 x y","host-gateway z"],"DNSConfig":{"Nameservers":["1.1.1.1"],"Options":["ndots:2"]},
            "Sysctls":{"net.core.somaxconn":"1"},"CapabilityAdd":["CAP_NET_ADMIN"],"CapabilityDrop":["ALL"],
            "Ulimits":[{"Name":"nofile","Hard":5,"Soft":5}],"OomScoreAdj":5}"#;
        let given = wire(body);
        let mut shown = WireContainer::default();
        show(&options(&given).unwrap(), &mut shown);
        shown.dns_config = show_dns(&dns(given.dns_config.as_ref()).unwrap());
        shown.hosts = show_hosts(&hosts(&given.hosts).unwrap());
        assert_eq!(shown, given);
    }

    #[test]
    fn invalid_container_options_are_rejected() {
        for (body, field) in [
            (r#"{"Groups":["a b"]}"#, "Groups[0]: "),
            (r#"{"CapabilityAdd":["CAP_NO"]}"#, "CapabilityAdd[0]: "),
            (
                r#"{"Sysctls":{"vm.swappiness":"1"}}"#,
                "Sysctls[vm.swappiness]: not a namespaced sysctl",
            ),
            (r#"{"Sysctls":{"net..x":"1"}}"#, "Sysctls[net..x]: "),
            (r#"{"Ulimits":[{"Name":"files"}]}"#, "Ulimits[0]: "),
            (
                r#"{"Ulimits":[{"Name":"nofile","Soft":2,"Hard":1}]}"#,
                "Ulimits[0]: ulimit soft limit",
            ),
            (r#"{"OomScoreAdj":1001}"#, "OomScoreAdj: "),
        ] {
            let error = options(&wire(body)).expect_err(body).to_string();
            assert!(
                error.starts_with(&format!("invalid value for {FIELD}.{field}")),
                "{error}"
            );
        }
        for line in ["x", "1.2.3.4", "host 1.2.3.4", "1.2.3.4 a#b"] {
            assert!(hosts(&[line.to_owned()]).is_err(), "{line}");
        }
        assert!(
            dns(Some(&WireDns {
                search: vec!["a b".to_owned()],
                ..WireDns::default()
            }))
            .is_err()
        );
    }
}

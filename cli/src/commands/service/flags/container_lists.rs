//! Flags for the list-valued container settings: mounts, groups, hosts, DNS, sysctls, ulimits, devices and security
//! options. Where `service create` has `--mount`, `service update` has `--mount-add` and `--mount-rm`.

use clap::{ArgMatches, Args, Command, FromArgMatches};
use mesh_api::engine::container_spec::{ContainerSpec, DnsConfig, Mount, Ulimit};
use mesh_api::engine::service::ServiceSpec;

use crate::parse::{container_labels, label, mount, security_opt};

/// The `service create` flags for list-valued container settings.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Container")]
pub struct ContainerListFlags {
    /// Attach a filesystem mount, such as source=data,target=/data or type=bind,source=/srv,target=/srv,readonly. A
    /// task stays on the node that has its local volume. If that node is drained or excluded by a constraint, the task
    /// and the volume move together. The data is left behind if the node is removed, or if the service has the label
    /// mesh.move-without-data=on
    #[arg(long, value_name = "MOUNT", value_parser = mount::mount)]
    mount: Vec<Mount>,
    /// Set a supplementary user group for the container
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Set a custom host-to-IP mapping, such as db:192.0.2.1. The special address host-gateway refers to the task's
    /// node
    #[arg(id = "extra_host", long = "host", value_name = "HOST:IP", value_parser = mount::host)]
    host: Vec<String>,
    /// Set a custom DNS server
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,
    /// Set a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Set a custom DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Set a namespaced kernel parameter, such as net.core.somaxconn=1024
    #[arg(long, value_name = "NAME=VALUE", value_parser = label)]
    sysctl: Vec<(String, String)>,
    /// Set a ulimit option, such as nofile=1024:4096
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = mount::ulimit)]
    ulimit: Vec<Ulimit>,
    /// Add a host device to the container, such as /dev/fuse or /dev/sdb:/dev/xvda:r
    #[arg(long, value_name = "HOST[:CONTAINER][:rwm]")]
    device: Vec<String>,
    /// Set a security option: no-new-privileges, seccomp=FILE, seccomp=unconfined, apparmor=PROFILE or label=disable
    #[arg(long, value_name = "OPTION", value_parser = security_opt)]
    security_opt: Vec<(String, String)>,
}

/// The `service update` flags that add entries to a container's list-valued settings, such as its mounts. They are the
/// flags of [`ContainerListFlags`] with an `-add` suffix.
#[derive(Debug, Default)]
pub struct ContainerListAddFlags(ContainerListFlags);

/// The `service update` flags that remove entries from a container's list-valued settings, such as its mounts.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Container")]
#[expect(
    clippy::struct_field_names,
    reason = "clap derives the flag names from the field names"
)]
pub struct ContainerListRmFlags {
    /// Remove a mount by its target path
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Remove a previously added supplementary user group from the container
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    /// Remove a custom host-to-IP mapping (host:ip)
    #[arg(long, value_name = "HOST:IP", value_parser = mount::host)]
    host_rm: Vec<String>,
    /// Remove a custom DNS server
    #[arg(long, value_name = "ADDRESS")]
    dns_rm: Vec<String>,
    /// Remove a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Remove a sysctl option
    #[arg(long, value_name = "NAME")]
    sysctl_rm: Vec<String>,
    /// Remove a ulimit option
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Remove a device by its path in the container, such as /dev/fuse
    #[arg(long, value_name = "PATH")]
    device_rm: Vec<String>,
    /// Remove a security option by its name, such as seccomp
    #[arg(long, value_name = "NAME", value_parser = container_labels::security_opt_label)]
    security_opt_rm: Vec<String>,
}

impl ContainerListFlags {
    /// Adds the values of the flags to the lists in the service spec.
    pub fn apply(&self, spec: &mut ServiceSpec) {
        let container: &mut ContainerSpec = spec.task_template.container_spec.get_or_insert_default();
        container
            .mounts
            .retain(|existing| !self.mount.iter().any(|new| new.target == existing.target));
        container.mounts.extend(self.mount.iter().cloned());
        add(&mut container.groups, &self.group);
        add(&mut container.hosts, &self.host);
        container.sysctls.extend(self.sysctl.iter().cloned());
        container
            .ulimits
            .retain(|existing| !self.ulimit.iter().any(|new| new.name == existing.name));
        container.ulimits.extend(self.ulimit.iter().cloned());
        for device in &self.device {
            container_labels::add_device(&mut container.labels, device);
        }
        container.labels.extend(self.security_opt.iter().cloned());
        if [&self.dns, &self.dns_option, &self.dns_search]
            .iter()
            .any(|given| !given.is_empty())
        {
            let config = container.dns_config.get_or_insert_default();
            add(&mut config.nameservers, &self.dns);
            add(&mut config.options, &self.dns_option);
            add(&mut config.search, &self.dns_search);
        }
    }
}

impl ContainerListAddFlags {
    /// Adds the values of the flags to the lists in the service spec.
    pub fn apply(&self, spec: &mut ServiceSpec) {
        self.0.apply(spec);
    }
}

impl ContainerListRmFlags {
    /// Removes the items that the `--*-rm` flags name, such as mounts and groups, from the service spec.
    pub fn apply(&self, spec: &mut ServiceSpec) {
        let container = spec.task_template.container_spec.get_or_insert_default();
        container
            .mounts
            .retain(|existing| !self.mount_rm.contains(&existing.target));
        remove(&mut container.groups, &self.group_rm);
        remove(&mut container.hosts, &self.host_rm);
        container.sysctls.retain(|name, _| !self.sysctl_rm.contains(name));
        container
            .ulimits
            .retain(|existing| !self.ulimit_rm.contains(&existing.name));
        for device in &self.device_rm {
            container_labels::remove_device(&mut container.labels, device);
        }
        container
            .labels
            .retain(|label, _| !self.security_opt_rm.contains(label));
        if let Some(DnsConfig {
            nameservers,
            search,
            options,
        }) = &mut container.dns_config
        {
            remove(nameservers, &self.dns_rm);
            remove(search, &self.dns_search_rm);
            remove(options, &self.dns_option_rm);
        }
    }
}

fn add(list: &mut Vec<String>, added: &[String]) {
    for new in added {
        if !list.contains(new) {
            list.push(new.clone());
        }
    }
}

fn remove(list: &mut Vec<String>, removed: &[String]) {
    list.retain(|existing| !removed.contains(existing));
}

impl Args for ContainerListAddFlags {
    fn augment_args(command: Command) -> Command {
        add_suffix(ContainerListFlags::augment_args(command))
    }

    fn augment_args_for_update(command: Command) -> Command {
        add_suffix(ContainerListFlags::augment_args_for_update(command))
    }
}

impl FromArgMatches for ContainerListAddFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        ContainerListFlags::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// Appends `-add` to the names of the [`ContainerListFlags`] flags, for `service update`.
fn add_suffix(command: Command) -> Command {
    const NAMES: [(&str, &str); 10] = [
        ("mount", "mount-add"),
        ("group", "group-add"),
        ("extra_host", "host-add"),
        ("dns", "dns-add"),
        ("dns_option", "dns-option-add"),
        ("dns_search", "dns-search-add"),
        ("sysctl", "sysctl-add"),
        ("ulimit", "ulimit-add"),
        ("device", "device-add"),
        ("security_opt", "security-opt-add"),
    ];
    NAMES.into_iter().fold(command, |command, (id, name)| {
        command.mut_arg(id, |flag| flag.long(name))
    })
}

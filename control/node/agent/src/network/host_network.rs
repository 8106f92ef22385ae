//! Name resolution for tasks on the host network.
//!
//! As in Docker, such a task resolves names like its node and does not use the cluster's DNS server.

use std::{fs, io};

use mesh_model::spec::DnsConfig;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::task::TaskLaunch;

/// Returns the resolv.conf(5) lines for a task's DNS settings. For a task on the host network, these lines replace the
/// node's lines that have the same keyword.
pub fn resolv_conf(dns: &DnsConfig) -> Vec<String> {
    let mut lines: Vec<_> = dns
        .nameservers
        .iter()
        .map(|server| format!("nameserver {server}"))
        .collect();
    for (keyword, values) in [("search", &dns.search), ("options", &dns.options)] {
        lines.extend((!values.is_empty()).then(|| format!("{keyword} {}", values.join(" "))));
    }
    lines
}

/// Merges the node's `/etc/resolv.conf` and `/etc/hosts` into the launch parameters of a task on the host network. Does
/// nothing for other tasks.
///
/// Fails if one of the files exists but cannot be read.
pub async fn add_node_files(launch: &mut TaskLaunch) -> Result<(), RuntimeError> {
    if launch.options.host_network {
        merge(
            launch,
            &read("/etc/resolv.conf").await?,
            &read("/etc/hosts").await?,
        );
    }
    Ok(())
}

async fn read(path: &'static str) -> Result<String, RuntimeError> {
    let read = tokio::task::spawn_blocking(move || fs::read(path)).await;
    match read.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(source) => Err(RuntimeError::Io {
            doing: "read",
            path: path.into(),
            source,
        }),
    }
}

fn merge(launch: &mut TaskLaunch, resolv_conf: &str, hosts: &str) {
    let is_overridden = |line: &str| launch.resolv_conf.iter().any(|own| keyword(own) == keyword(line));
    let inherited: Vec<_> = entries(resolv_conf).filter(|line| !is_overridden(line)).collect();
    launch.resolv_conf.extend(inherited);
    launch.hosts.extend(entries(hosts));
}

/// Returns the lines of a configuration file. Strips comments and skips blank lines.
fn entries(text: &str) -> impl Iterator<Item = String> {
    let lines = text
        .lines()
        .filter_map(|line| line.split('#').next())
        .map(str::trim);
    lines.filter(|line| !line.is_empty()).map(str::to_owned)
}

/// Returns the keyword of a resolv.conf(5) line, such as `nameserver`. Treats `domain` as an older spelling of
/// `search`.
fn keyword(line: &str) -> Option<&str> {
    line.split_whitespace()
        .next()
        .map(|word| if word == "domain" { "search" } else { word })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::samples;
    use crate::tasks::launch;

    #[test]
    fn task_on_host_network_inherits_dns_settings_from_node() {
        let mut task = samples::task(1, 1);
        task.endpoints.clear();
        let container = &mut Arc::make_mut(&mut task.spec).container;
        container.options.host_network = true;
        container.dns.search = vec!["own.example".to_owned()];
        let node = samples::node();
        let mut launch = launch::launch(&task, &node, &samples::set()).unwrap();
        merge(
            &mut launch,
            "# generated\nnameserver 127.0.0.53\ndomain lan\n",
            "\n192.0.2.9 nas # disks\n",
        );
        assert_eq!(
            launch.resolv_conf,
            ["search own.example", "nameserver 127.0.0.53"]
        );
        assert_eq!(launch.hosts, ["192.0.2.9 nas"]);
        assert_eq!(
            (launch.hostname, launch.address),
            (Some(node.hostname), Some(node.data_path_addr))
        );
    }
}

//! The `meshctl info` command.

use clap::Args;
use mesh_api::engine::swarm::{Swarm, SwarmSpec};
use mesh_api::engine::system::{MapUsage, SwarmInfo, SystemInfo};
use mesh_api::label::{ClusterValues, GATEWAY_SUBNET, Parsed};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::template::formatted;
use crate::output::text::{go_duration, human_size, plural};

/// Arguments of `meshctl info`.
#[derive(Debug, Args)]
pub struct InfoArgs {
    /// Format output as 'json' or using a Go template, such as '{{.Swarm.LocalNodeState}}'
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Prints information about the node.
pub async fn run(args: &InfoArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let info = client.info().await?;
    let Some(format) = &args.format else {
        return Ok(output.raw(&pretty(&info))?);
    };
    let value = serde_json::to_value(&info).map_err(|error| CliError::Output(error.into()))?;
    Ok(output.line(&formatted::<SystemInfo>(format, &value)?)?)
}

fn pretty(info: &SystemInfo) -> String {
    let mut lines = vec![
        format!("Server Version: {}", info.server_version),
        format!("Containers Running: {}", info.containers_running),
        format!("Network: {}", info.plugins.network.join(" ")),
    ];
    lines.extend(swarm(&info.swarm));
    lines.extend(info.dataplane.iter().flat_map(dataplane));
    lines.extend([
        format!("Default Runtime: {}", info.default_runtime),
        format!("Kernel Version: {}", info.kernel_version),
        format!("Operating System: {}", info.operating_system),
        format!("OSType: {}", info.os_type),
        format!("Architecture: {}", info.architecture),
        format!("CPUs: {}", info.ncpu),
        format!("Total Memory: {}", human_size(info.mem_total)),
        format!("Name: {}", info.name),
    ]);
    if !info.labels.is_empty() {
        lines.push("Labels:".to_owned());
        lines.extend(info.labels.iter().map(|label| format!(" {label}")));
    }
    lines.extend(info.warnings.iter().cloned());
    lines.join("\n") + "\n"
}

fn swarm(swarm: &SwarmInfo) -> Vec<String> {
    let mut lines = vec![format!("Swarm: {}", swarm.local_node_state)];
    if swarm.local_node_state == "inactive" {
        return lines;
    }
    if !swarm.node_id.is_empty() {
        lines.push(format!(" NodeID: {}", swarm.node_id));
    }
    if !swarm.error.is_empty() {
        lines.push(format!(" Error: {}", swarm.error));
    }
    lines.push(format!(" Is Manager: {}", swarm.control_available));
    if let Some(cluster) = &swarm.cluster {
        lines.push(format!(" ClusterID: {}", cluster.id));
        lines.push(format!(" Managers: {}", swarm.managers));
        lines.push(format!(" Nodes: {}", swarm.nodes));
        lines.extend(settings(cluster));
    }
    if !swarm.node_addr.is_empty() {
        lines.push(format!(" Node Address: {}", swarm.node_addr));
    }
    let managers = swarm.remote_managers.iter().flatten();
    let addresses: Vec<_> = managers.map(|manager| format!("  {}", manager.addr)).collect();
    if !addresses.is_empty() {
        lines.push(" Manager Addresses:".to_owned());
        lines.extend(addresses);
    }
    lines
}

fn dataplane(usage: &MapUsage) -> Vec<String> {
    let mut lines = vec![
        "Dataplane:".to_owned(),
        format!(
            " Virtual IPs: {} ({})",
            usage.vips,
            plural(usage.vip_backends, "backend")
        ),
        format!(
            " Published Ports: {} ({})",
            usage.published_ports,
            plural(usage.published_backends, "backend")
        ),
        format!(
            " Endpoints: {} local, {} remote",
            usage.local_endpoints, usage.remote_endpoints
        ),
        format!(" eBPF Map Memory: {}", human_size(usage.map_bytes)),
        " Flow Entries:".to_owned(),
    ];
    lines.extend(
        usage
            .flow_tables
            .iter()
            .map(|it| format!("  {}: {} of {}", it.name, it.entries, it.limit)),
    );
    lines
}

fn settings(cluster: &Swarm) -> Vec<String> {
    let spec = &cluster.spec;
    vec![
        format!(" Default Address Pool: {}", cluster.default_addr_pool.join("  ")),
        format!(" SubnetSize: {}", cluster.subnet_size),
        format!(
            " Gateway Subnet: {}",
            spec.labels.get(GATEWAY_SUBNET).map_or("none", String::as_str)
        ),
        format!(" Data Path Port: {}", cluster.data_path_port),
        format!(" Encryption: {}", cluster.encryption.stage),
        format!(
            " IPv6: {}",
            spec.labels
                .get(mesh_api::label::IPV6)
                .map_or("off", String::as_str)
        ),
        " Orchestration:".to_owned(),
        format!(
            "  Task History Retention Limit: {}",
            spec.orchestration
                .task_history_retention_limit
                .unwrap_or_default()
        ),
        " Raft:".to_owned(),
        format!("  Snapshot Interval: {}", spec.raft.snapshot_interval),
        format!(
            "  Number of Old Snapshots to Retain: {}",
            spec.raft.keep_old_snapshots.unwrap_or_default()
        ),
        format!("  Heartbeat Tick: {}", spec.raft.heartbeat_tick),
        format!("  Election Tick: {}", spec.raft.election_tick),
        " Dispatcher:".to_owned(),
        format!(
            "  Heartbeat Period: {}",
            go_duration(spec.dispatcher.heartbeat_period)
        ),
        format!(
            "  Replace Tasks After: {} without a heartbeat",
            replace_after(spec)
        ),
        " CA Configuration:".to_owned(),
        format!(
            "  Expiry Duration: {}",
            go_duration(spec.ca_config.node_cert_expiry)
        ),
        format!("  Force Rotate: {}", spec.ca_config.force_rotate),
        format!(
            " Autolock Managers: {}",
            spec.encryption_config.auto_lock_managers.unwrap_or_default()
        ),
        format!(
            " Root Rotation In Progress: {}",
            cluster.root_rotation_in_progress
        ),
    ]
}

/// Formats the cluster setting for how long a node may go without a heartbeat before its tasks are replaced.
fn replace_after(spec: &SwarmSpec) -> String {
    let labels = Parsed::<ClusterValues>::from(spec.labels.clone());
    go_duration(
        labels
            .parsed()
            .replace_after
            .as_nanos()
            .try_into()
            .unwrap_or(i64::MAX),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_shows_default_or_configured_delay_before_replacing_tasks() {
        let mut cluster = Swarm::default();
        for (label, shown) in [(None, "10s"), (Some("90000ms"), "1m30s")] {
            let label = label.map(|text| (mesh_api::label::REPLACE_AFTER.to_owned(), text.to_owned()));
            cluster.spec.labels.extend(label);
            let line = format!("  Replace Tasks After: {shown} without a heartbeat");
            assert!(settings(&cluster).contains(&line), "{line}");
        }
    }

    #[test]
    fn info_omits_swarm_details_for_node_outside_cluster() {
        let info = SystemInfo {
            server_version: "0.1.0".to_owned(),
            ncpu: 2,
            mem_total: 1 << 30,
            name: "n1".to_owned(),
            swarm: SwarmInfo {
                local_node_state: "inactive".to_owned(),
                ..SwarmInfo::default()
            },
            ..SystemInfo::default()
        };
        let text = pretty(&info);
        assert!(text.contains("\nSwarm: inactive\nDefault Runtime: \n"), "{text}");
        assert!(
            text.ends_with("CPUs: 2\nTotal Memory: 1GiB\nName: n1\n"),
            "{text}"
        );
    }

    #[test]
    fn info_shows_error_and_warnings_while_join_is_pending() {
        let swarm = SwarmInfo {
            local_node_state: "pending".to_owned(),
            error: "192.0.2.99:2377: no answer".to_owned(),
            ..SwarmInfo::default()
        };
        let warning = "WARNING: this manager cannot accept writes: no space left";
        let info = SystemInfo {
            swarm,
            warnings: vec![warning.to_owned()],
            ..SystemInfo::default()
        };
        let text = pretty(&info);
        assert!(
            text.contains(
                "\nSwarm: pending\n Error: 192.0.2.99:2377: no answer\n Is Manager: false\nDefault Runtime: \n"
            ),
            "{text}"
        );
        assert!(
            text.ends_with("\nWARNING: this manager cannot accept writes: no space left\n"),
            "{text}"
        );
    }
}

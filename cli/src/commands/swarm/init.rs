//! The `meshctl swarm init` command.

use clap::Args;
use mesh_api::engine::swarm::{InitRequest, SwarmSpec};
use mesh_api::label::IPV6;
use mesh_api::mesh::NewCluster;

use super::join_token::join_command;
use super::node_flags::NodeFlags;
use super::settings::SettingFlags;
use super::{encryption, unlock_key};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::text::plural;

/// Arguments of `meshctl swarm init`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm init\n  meshctl swarm init --advertise-addr 192.0.2.11 --default-addr-pool 10.64.0.0/12\n  meshctl swarm init --gateway-subnet 172.29.0.0/18\n  meshctl swarm init --autolock --cert-expiry 720h\n  meshctl swarm init --encryption on --ipv6 on\n  meshctl swarm init --force-new-cluster --dry-run"
)]
pub struct InitArgs {
    #[command(flatten)]
    node: NodeFlags,
    /// Force create a new cluster from the current state, after a majority of managers is permanently lost. Services,
    /// networks, join tokens and running tasks are kept. Only the address flags can be combined with this flag. Never
    /// restart the lost managers with their old state
    #[arg(long)]
    force_new_cluster: bool,
    /// Show what --force-new-cluster would keep and which managers it would drop, without changing anything
    #[arg(long, requires = "force_new_cluster")]
    dry_run: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Default length of the subnet mask of an overlay network, in bits.
const MASK_LENGTH: u32 = 24;

/// Flags for the settings of a new cluster.
#[derive(Debug, Args)]
pub struct ClusterFlags {
    /// Port number to use for data path traffic (1024 - 49151) [default: 4789]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    pub data_path_port: u32,
    /// Default address pool for overlay networks, in CIDR format (can be repeated) [default: 10.0.0.0/8, starting at
    /// 10.248.0.0]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    default_addr_pool: Vec<String>,
    /// Default address pool subnet mask length
    #[arg(long, value_name = "LENGTH", default_value_t = MASK_LENGTH)]
    default_addr_pool_mask_length: u32,
    #[command(flatten)]
    pub settings: SettingFlags,
}

impl ClusterFlags {
    /// Fails on a malformed flag. `node add` must find it before a daemon exists that could.
    pub fn check(&self) -> Result<(), CliError> {
        self.settings.check()?;
        if self.data_path_port != 0 && !(1024..=49151).contains(&self.data_path_port) {
            let port = self.data_path_port;
            return Err(CliError::Usage(format!(
                "invalid --data-path-port {port}: expected 1024 to 49151"
            )));
        }
        let Some(pool) = self
            .default_addr_pool
            .iter()
            .find(|pool| pool.parse::<ipnet::Ipv4Net>().is_err())
        else {
            return Ok(());
        };
        Err(CliError::Usage(format!(
            "invalid --default-addr-pool {pool:?}: expected a network such as 10.64.0.0/12"
        )))
    }

    /// Returns whether any flag differs from its default.
    pub fn is_set(&self) -> bool {
        self.data_path_port != 0
            || !self.default_addr_pool.is_empty()
            || self.default_addr_pool_mask_length != MASK_LENGTH
            || !self.settings.is_empty()
    }
}

/// Creates the cluster and prints instructions for joining it. With `--dry-run`, prints a preview of
/// `--force-new-cluster` instead.
pub async fn run(args: &InitArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    args.cluster.settings.check()?;
    let request = InitRequest {
        force_new_cluster: args.force_new_cluster,
        ..request(&args.node, &args.cluster)
    };
    if args.dry_run {
        return Ok(output.raw(&describe_preview(&client.preview_new_cluster(&request).await?))?);
    }
    let node = client.init(&request).await?;
    output.line(&format!(
        "Swarm initialized: current node ({node}) is now a manager."
    ))?;
    if !args.force_new_cluster {
        describe_choices(&args.cluster, client, output).await?;
    }
    output.line("\nTo add a worker to this swarm, run the following command:\n")?;
    output.line(&format!("    {}", join_command(client, false).await?))?;
    output.line(
        "\nTo add a manager to this swarm, run 'meshctl swarm join-token manager' and follow the instructions.\n",
    )?;
    if request.auto_lock_managers {
        unlock_key::show(client, output).await?;
    }
    Ok(())
}

/// Prints whether the new cluster has encryption and IPv6 turned on, and why.
pub async fn describe_choices(
    flags: &ClusterFlags,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let swarm = client.swarm().await?;
    output.line(&encryption::describe_choice(
        &swarm.encryption,
        flags.settings.encryption.is_some(),
    ))?;
    Ok(output.line(describe_ipv6(&swarm.spec, flags.settings.ipv6.is_some()))?)
}

fn describe_ipv6(spec: &SwarmSpec, is_requested: bool) -> &'static str {
    match spec.labels.get(IPV6) {
        Some(mode) if mode == "on" => {
            "IPv6 is on: published ports are also open on every IPv6 address of the nodes."
        }
        _ if is_requested => "IPv6 is off, as requested.",
        _ => {
            "IPv6 is off, because a node with a private IPv4 address can have a public IPv6 address.\n\
             To open published ports on IPv6 too, run 'meshctl swarm update --ipv6 on'."
        }
    }
}

/// Returns the request that creates a cluster.
pub fn request(node: &NodeFlags, cluster: &ClusterFlags) -> InitRequest {
    let mut spec = SwarmSpec::default();
    cluster.settings.apply(&mut spec);
    InitRequest {
        listen_addr: node.listen_addr.clone(),
        advertise_addr: node.advertise_addr.clone(),
        data_path_addr: node.data_path_addr.clone(),
        data_path_port: cluster.data_path_port,
        force_new_cluster: false,
        spec,
        auto_lock_managers: cluster.settings.autolock() == Some(true),
        availability: node.availability.clone(),
        default_addr_pool: cluster.default_addr_pool.clone(),
        subnet_size: cluster.default_addr_pool_mask_length,
        runtime: node.runtime.clone().unwrap_or_default(),
    }
}

/// Describes what `--force-new-cluster` would keep and drop.
fn describe_preview(cluster: &NewCluster) -> String {
    let mut lines = vec![format!(
        "This manager would form a new cluster from its state at raft index {}. Nothing was changed.",
        cluster.index
    )];
    let kept = [
        plural(cluster.nodes, "node"),
        plural(cluster.services, "service"),
        plural(cluster.networks, "network"),
        plural(cluster.tasks, "task"),
    ];
    lines.push(format!(" Kept: {}", kept.join(", ")));
    if cluster.uncertain > 0 {
        lines.push(format!(
            " The last {} would be kept but may never have been committed.",
            plural(cluster.uncertain, "change")
        ));
    }
    match cluster.dropped.len() {
        0 => lines.push(" Dropped managers: none".to_owned()),
        _ => lines.push(" Dropped managers (each must leave the swarm before it can rejoin):".to_owned()),
    }
    for manager in &cluster.dropped {
        let details = [&manager.hostname, &manager.node_id, &manager.addr];
        let details: Vec<_> = details
            .into_iter()
            .filter(|detail| !detail.is_empty())
            .map(String::as_str)
            .collect();
        let details = if details.is_empty() {
            "a manager with an unknown address".to_owned()
        } else {
            details.join(" ")
        };
        lines.push(format!("  {details}"));
    }
    lines.push("Run the command without --dry-run to create the new cluster.".to_owned());
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use mesh_api::mesh::DroppedManager;

    use super::*;

    #[test]
    fn preview_of_force_new_cluster_shows_what_is_kept_and_dropped() {
        let dropped = DroppedManager {
            node_id: "abc".to_owned(),
            hostname: "n2".to_owned(),
            addr: "192.0.2.12:2377".to_owned(),
        };
        let preview = NewCluster {
            dropped: vec![dropped, DroppedManager::default()],
            uncertain: 1,
            index: 812,
            nodes: 3,
            services: 1,
            networks: 2,
            tasks: 10,
        };
        assert_eq!(
            describe_preview(&preview),
            "This manager would form a new cluster from its state at raft index 812. Nothing was changed.\n Kept: 3 nodes, \
             1 service, 2 networks, 10 tasks\n The last 1 change would be kept but may \
             never have been committed.\n Dropped managers (each must leave the swarm before it can rejoin):\n  n2 abc \
             192.0.2.12:2377\n  a manager with an unknown address\nRun the command without --dry-run to create the new cluster.\n"
        );
        let single = describe_preview(&NewCluster {
            index: 5,
            nodes: 1,
            ..NewCluster::default()
        });
        assert!(single.contains(" Dropped managers: none\n"), "{single}");
    }

    #[test]
    fn malformed_cluster_flags_are_found_without_a_daemon() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            flags: ClusterFlags,
        }
        let check = |flag, value| {
            <Line as clap::Parser>::parse_from(["init", flag, value])
                .flags
                .check()
        };
        for (flag, good, bad) in [
            ("--default-addr-pool", "10.64.0.0/12", "junk"),
            ("--data-path-port", "4790", "22"),
        ] {
            check(flag, good).unwrap();
            assert!(
                check(flag, bad)
                    .unwrap_err()
                    .to_string()
                    .contains(&format!("invalid {flag}"))
            );
        }
    }
}

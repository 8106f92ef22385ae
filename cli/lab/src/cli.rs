//! Parses and dispatches the subcommands of `meshctl lab`.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use crate::error::LabError;
use crate::layout::{CLIENT_ADDRESS, LabName, Layout, Machine, NodeName};
use crate::link_model::LinkConditions;
use crate::namespaces::Namespaces;
use crate::site::{Site, SiteKind};
use crate::state::{LabState, NodeRecord};
use crate::{Output, down, engine, exec, fault, link, up};

/// The default lab name.
pub const DEFAULT_NAME: &str = "lab";

/// Arguments of `meshctl lab`.
#[derive(Debug, Args)]
pub struct LabArgs {
    /// Name of the lab [default: the value of `MESH_LAB`, or lab]
    #[arg(long, global = true)]
    name: Option<LabName>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a lab: a cluster of nodes in namespaces on this host, and a client outside the cluster
    #[command(
        after_help = "Examples:\n  meshctl lab up\n  meshctl lab up --nodes 5 --managers 3 --name big\n  meshctl lab up --site n2=one-to-one --site n3=home --site n4=ipv6\n  meshctl --node n1 node ls"
    )]
    Up(UpArgs),
    /// List the nodes of the lab and their state
    Status {
        /// Output format
        #[arg(long, value_enum, default_value_t = Format::Table)]
        format: Format,
    },
    /// Run a command on a node or on the client
    #[command(
        after_help = "Examples:\n  meshctl lab exec client -- curl -s http://192.0.2.12:8080/\n  meshctl lab exec n2 -- ip addr"
    )]
    Exec {
        /// Node name (n1, n2, …) or 'client'
        machine: Machine,
        /// Command to run with its arguments
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Add a node to the lab and to its cluster
    #[command(
        after_help = "Examples:\n  meshctl lab add\n  meshctl lab add --manager\n  meshctl lab add --site home"
    )]
    Add {
        /// Join the cluster as a manager
        #[arg(long)]
        manager: bool,
        /// Place the node in a separate network of this kind
        #[arg(long, value_enum, value_name = "KIND")]
        site: Option<SiteKind>,
    },
    /// Remove the lab, including its processes and data
    Down,
    /// Inject or repair a fault
    #[command(
        subcommand,
        after_help = "Examples:\n  meshctl lab fault kill n2\n  meshctl lab fault start n2\n  meshctl lab fault partition n1 n2,n3\n  meshctl lab fault heal"
    )]
    Fault(FaultVerb),
    /// Run the link emulator that `fault link` starts
    #[command(hide = true)]
    EmulateLink {
        /// Node name, such as n2
        node: NodeName,
    },
}

#[derive(Debug, Args)]
struct UpArgs {
    /// Number of nodes [default: 3, or more if --site names a higher node]
    #[arg(long)]
    nodes: Option<u8>,
    /// Number of nodes that are managers
    #[arg(long, default_value_t = 1)]
    managers: u8,
    /// Container runtime for tasks; 'docker' starts a separate Docker Engine for the lab
    #[arg(long, default_value = "native", value_parser = ["native", "docker"])]
    runtime: String,
    /// MTU of the network between the nodes, in bytes
    #[arg(long, default_value_t = 1500)]
    mtu: u16,
    /// XDP mode of the nodes' uplinks (for testing; XDP does not speed up veth devices)
    #[arg(long, env = "MESH_LAB_XDP", default_value = "off", value_parser = ["off", "auto", "generic"])]
    xdp: String,
    /// Keep the nodes' data and a copy of meshd in memory, so that a slow disk does not affect the lab
    #[arg(long, env = "MESH_LAB_TMPFS")]
    tmpfs: bool,
    /// Encrypt all task traffic between the nodes [default: on with --site, otherwise off]
    #[arg(long, env = "MESH_LAB_ENCRYPTION", value_parser = ["on", "off"])]
    encryption: Option<String>,
    /// Place a node in a separate network: one-to-one (1:1 NAT), home (a home router), random-ports (a NAT that
    /// randomises ports) or ipv6 (no IPv4); needs the programs ip and nft
    #[arg(long, value_name = "NODE=KIND", value_parser = parse_site)]
    site: Vec<(NodeName, SiteKind)>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct LinkArgs {
    /// Delay in each direction, such as 25ms
    #[arg(long, value_parser = |text: &str| parse_quantity(text, "ms"))]
    delay: Option<u16>,
    /// Percentage of datagrams to drop in each direction, such as 1%
    #[arg(long, value_parser = parse_permille)]
    loss: Option<u32>,
    /// Drop IP packets that are larger than this number of bytes, without an ICMP error
    #[arg(long, value_parser = clap::value_parser!(u16).range(576..))]
    mtu: Option<u16>,
    /// Bandwidth in each direction, such as 10mbit; the queue holds 100 ms of traffic
    #[arg(long, value_parser = |text: &str| parse_quantity(text, "mbit"))]
    rate: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
enum FaultVerb {
    /// Send SIGKILL to a node's meshd; its tasks and eBPF programs keep running
    Kill {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Pause a node's meshd with SIGSTOP
    Stop {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Send SIGTERM to a node's meshd, which notifies the managers of a restart and exits
    Term {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Simulate a power failure on a node; only its disk survives
    Crash {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Delete the disk of a crashed node, so that it starts as a new machine
    Wipe {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Freeze every process on a node and take its uplink down
    Freeze {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Start or resume a node after kill, stop, term, crash or freeze
    Start {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Drop all packets between a node and every other machine
    Isolate {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Drop all packets between a node and the listed nodes; other machines can still reach both sides
    Partition {
        /// Node name, such as n2
        node: NodeName,
        /// Nodes to cut off from NODE, separated by commas
        #[arg(value_delimiter = ',', required = true)]
        others: Vec<NodeName>,
    },
    /// Drop a percentage of the packets to and from a node
    Loss {
        /// Node name, such as n2
        node: NodeName,
        /// Percentage of packets to drop, such as 5% or 0.5%
        #[arg(value_parser = parse_permille)]
        share: u32,
    },
    /// Add delay, loss per datagram, a smaller MTU or a bandwidth limit to a node's link, replacing earlier values
    #[command(
        after_help = "Examples:\n  meshctl lab fault link n2 --delay 25ms --loss 1%\n  meshctl lab fault link n3 --mtu 1300 --rate 10mbit"
    )]
    Link {
        /// Node name, such as n2
        node: NodeName,
        #[command(flatten)]
        conditions: LinkArgs,
    },
    /// Give the site of a worker a new public address, and print the address
    #[command(after_help = "Examples:\n  meshctl lab up --site n3=home\n  meshctl lab fault readdress n3")]
    Readdress {
        /// Node name, such as n2
        node: NodeName,
    },
    /// Remove all isolations, partitions, packet loss and link faults (use `start` for stopped or crashed nodes)
    Heal,
    /// Send SIGKILL to the Docker Engine of a lab with --runtime docker; its containers keep running
    KillEngine,
    /// Restart the Docker Engine after kill-engine
    StartEngine,
}

/// Parses a node and the kind of its site, such as `n2=home`.
fn parse_site(text: &str) -> Result<(NodeName, SiteKind), String> {
    let parse = |(node, kind): (&str, &str)| node.parse().ok().zip(SiteKind::from_str(kind, false).ok());
    text.split_once('=').and_then(parse).ok_or_else(|| {
        "expected a node and one of one-to-one, home, random-ports and ipv6, such as n2=home".to_owned()
    })
}

/// Parses a positive integer that is followed by `unit`.
fn parse_quantity(text: &str, unit: &str) -> Result<u16, String> {
    let number = text.strip_suffix(unit).and_then(|number| number.parse().ok());
    number
        .filter(|number| *number > 0)
        .ok_or_else(|| format!("expected a value from 1{unit} to 65535{unit}"))
}

/// Parses a percentage such as `5%` or `0.5%` and returns it in per mille. Fails outside the range 0.1% to 100%.
fn parse_permille(text: &str) -> Result<u32, String> {
    let refused = || format!("invalid percentage {text:?}: expected a value from 0.1% to 100%");
    let percent: f64 = text
        .strip_suffix('%')
        .unwrap_or(text)
        .parse()
        .map_err(|_| refused())?;
    if !(0.1..=100.0).contains(&percent) {
        return Err(refused());
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the range check above limits the value to 1..=1000"
    )]
    Ok((percent * 10.0).round() as u32)
}

/// The output of `lab status --format json`.
#[derive(Debug, Serialize)]
struct Status {
    name: LabName,
    runtime: String,
    nodes: Vec<NodeStatus>,
    client: ClientStatus,
}

#[derive(Debug, Serialize)]
struct NodeStatus {
    name: NodeName,
    /// The address that other machines see.
    address: std::net::IpAddr,
    #[serde(skip_serializing_if = "Option::is_none")]
    site: Option<SiteKind>,
    #[serde(skip_serializing_if = "Option::is_none")]
    private_address: Option<std::net::Ipv4Addr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<LinkConditions>,
    role: &'static str,
    socket: std::path::PathBuf,
    pid: i32,
    netns: std::path::PathBuf,
    state: crate::node_state::NodeState,
}

#[derive(Debug, Serialize)]
struct ClientStatus {
    address: std::net::Ipv4Addr,
    netns: std::path::PathBuf,
}

/// Runs a `meshctl lab` subcommand and returns the exit status. For `lab exec`, this is the status of the executed
/// command. For other subcommands, it is 0.
///
/// `default` is the lab to use if `--name` is absent. Fails with [`LabError::NotRoot`] unless the caller is root.
pub fn run(args: LabArgs, default: LabName, output: &mut dyn Output) -> Result<u8, LabError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(LabError::NotRoot);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| LabError::Step {
            step: "cannot start the async runtime".to_owned(),
            message: error.to_string(),
        })?;
    let layout = Layout {
        name: args.name.unwrap_or(default),
    };
    match args.verb {
        Verb::Exec { machine, command } => return exec::run(&layout, machine, &command),
        Verb::Up(up) => runtime.block_on(bring_up(&layout, up, output))?,
        Verb::Add { manager, site } => {
            let name = runtime.block_on(up::add(&layout, manager, site, output))?;
            output.print(&name.to_string());
        }
        Verb::Status { format } => status(&layout, format, output)?,
        Verb::Down => {
            output.progress(&format!(
                "removing lab {} (this can take a while with large images)",
                layout.name
            ));
            down::run(&layout)?;
        }
        Verb::Fault(verb) => runtime.block_on(apply_fault(&layout, verb, output))?,
        Verb::EmulateLink { node } => link::emulate(&layout, node)?,
    }
    Ok(0)
}

async fn bring_up(layout: &Layout, args: UpArgs, output: &mut dyn Output) -> Result<(), LabError> {
    let options = up::Options {
        nodes: args
            .nodes
            .unwrap_or_else(|| args.site.iter().map(|(node, _)| node.number()).fold(3, u8::max)),
        managers: args.managers,
        mtu: args.mtu,
        tmpfs: args.tmpfs,
        runtime: args.runtime,
        xdp: args.xdp,
        encryption: args
            .encryption
            .or_else(|| (!args.site.is_empty()).then(|| "on".to_owned())),
        sites: args.site,
    };
    up::run(layout, &options, output).await?;
    let name = &layout.name;
    let named = if name.to_string() == DEFAULT_NAME {
        String::new()
    } else {
        format!(" --name {name}")
    };
    output.progress(&format!(
        "lab {name} is up; try `meshctl{named} --node n1 node ls`, `meshctl{named} lab exec client -- …`, `meshctl{named} \
         lab down`"
    ));
    Ok(())
}

async fn apply_fault(layout: &Layout, verb: FaultVerb, output: &mut dyn Output) -> Result<(), LabError> {
    match verb {
        FaultVerb::Kill { node } => fault::kill(layout, node),
        FaultVerb::Stop { node } => fault::stop(layout, node),
        FaultVerb::Term { node } => fault::term(layout, node),
        FaultVerb::Crash { node } => fault::crash(layout, node).await,
        FaultVerb::Wipe { node } => fault::wipe(layout, node),
        FaultVerb::Freeze { node } => fault::freeze(layout, node).await,
        FaultVerb::Start { node } => fault::start(layout, node).await,
        FaultVerb::Isolate { node } => fault::partition(layout, node, None).await,
        FaultVerb::Partition { node, others } => fault::partition(layout, node, Some(&others)).await,
        FaultVerb::Loss { node, share } => fault::loss(layout, node, share).await,
        FaultVerb::Link {
            node,
            conditions:
                LinkArgs {
                    delay,
                    loss,
                    mtu,
                    rate,
                },
        } => {
            let conditions = LinkConditions {
                delay_ms: delay,
                loss_permille: loss,
                mtu,
                rate_mbit: rate,
            };
            fault::degrade_link(layout, node, conditions).await
        }
        FaultVerb::Readdress { node } => fault::readdress(layout, node)
            .await
            .map(|new| output.print(&new.to_string())),
        FaultVerb::Heal => fault::heal(layout).await,
        FaultVerb::KillEngine => engine::kill(layout),
        FaultVerb::StartEngine => engine::start(layout),
    }
}

fn status(layout: &Layout, format: Format, output: &mut dyn Output) -> Result<(), LabError> {
    let state = LabState::load(layout)?;
    let nodes: Vec<NodeStatus> = state
        .nodes
        .iter()
        .map(|record| node_status(layout, record))
        .collect();
    if format == Format::Json {
        let client = ClientStatus {
            address: CLIENT_ADDRESS,
            netns: Namespaces::at(layout.namespaces_dir(Machine::Client)).netns(),
        };
        let status = Status {
            name: layout.name.clone(),
            runtime: state.settings.runtime,
            nodes,
            client,
        };
        let text = serde_json::to_string_pretty(&status).map_err(|error| LabError::CorruptState {
            path: layout.state(),
            reason: error.to_string(),
        })?;
        output.print(&text);
        return Ok(());
    }
    let mut header = vec!["NODE", "ADDRESS", "ROLE", "STATE", "PID", "SOCKET"];
    if nodes
        .iter()
        .any(|node| node.site.is_some() || node.link.is_some())
    {
        header.extend(["SITE", "PRIVATE ADDRESS", "LINK"]);
    }
    let rows = nodes
        .iter()
        .map(|node| {
            let socket = node.socket.display().to_string();
            let cells = [
                node.name.to_string(),
                node.address.to_string(),
                node.role.to_owned(),
                node.state.to_string(),
                node.pid.to_string(),
                socket,
                node.site.map_or_default(|site| site.to_string()),
                node.private_address.map_or_default(|address| address.to_string()),
                node.link.map_or_default(|link| link.to_string()),
            ];
            cells.into_iter().take(header.len()).collect()
        })
        .collect();
    output.table(&header, rows);
    Ok(())
}

fn node_status(layout: &Layout, record: &NodeRecord) -> NodeStatus {
    NodeStatus {
        name: record.name,
        address: record
            .site
            .map_or(record.name.address().into(), Site::public_address),
        site: record.site.map(|site| site.kind),
        private_address: record
            .site
            .and_then(|site| Some(site.kind.private_network(record.name)?.node)),
        link: record.link,
        role: if record.manager { "manager" } else { "worker" },
        socket: layout.socket(record.name),
        pid: record.pid,
        netns: Namespaces::at(layout.namespaces_dir(Machine::Node(record.name))).netns(),
        state: record.state(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_permille_converts_percentages_and_checks_range() {
        assert_eq!(parse_permille("5%"), Ok(50));
        assert_eq!(parse_permille("0.5%"), Ok(5));
        assert_eq!(parse_permille("100"), Ok(1000));
        for bad in ["", "%", "-1%", "101%", "nan%", "0%", "x"] {
            assert!(parse_permille(bad).is_err(), "{bad}");
        }
    }
}

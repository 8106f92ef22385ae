//! Parses and dispatches the subcommands of `meshctl lab`.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use crate::error::LabError;
use crate::layout::{CLIENT_ADDRESS, LabName, Layout, Machine, NodeName};
use crate::namespaces::Namespaces;
use crate::state::{LabState, NodeRecord};
use crate::{Output, down, engine, exec, fault, up};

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
        after_help = "Examples:\n  meshctl lab up\n  meshctl lab up --nodes 5 --managers 3 --name big\n  meshctl --node n1 node ls"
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
    #[command(after_help = "Examples:\n  meshctl lab add\n  meshctl lab add --manager")]
    Add {
        /// Join the cluster as a manager
        #[arg(long)]
        manager: bool,
    },
    /// Remove the lab, including its processes and data
    Down,
    /// Inject or repair a fault
    #[command(
        subcommand,
        after_help = "Examples:\n  meshctl lab fault kill n2\n  meshctl lab fault start n2\n  meshctl lab fault partition n1 n2,n3\n  meshctl lab fault heal"
    )]
    Fault(FaultVerb),
}

#[derive(Debug, Args)]
struct UpArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: u8,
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
    /// Remove all isolations, partitions and packet loss (use `start` for stopped or crashed nodes)
    Heal,
    /// Send SIGKILL to the Docker Engine of a lab with --runtime docker; its containers keep running
    KillEngine,
    /// Restart the Docker Engine after kill-engine
    StartEngine,
}

/// Parses a percentage such as `5%` or `0.5%` and returns it in per mille. Fails outside the range 0.1% to 100%.
fn parse_permille(text: &str) -> Result<u32, String> {
    let refused = || format!("invalid percentage {text:?}: expected a value from 0.1% to 100%");
    let percent: f64 = text.strip_suffix('%').unwrap_or(text).parse().map_err(|_| refused())?;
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
    address: std::net::Ipv4Addr,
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
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| {
        LabError::Step { step: "cannot start the async runtime".to_owned(), message: error.to_string() }
    })?;
    let layout = Layout { name: args.name.unwrap_or(default) };
    match args.verb {
        Verb::Exec { machine, command } => return exec::run(&layout, machine, &command),
        Verb::Up(up) => runtime.block_on(bring_up(&layout, up, output))?,
        Verb::Add { manager } => {
            let name = runtime.block_on(up::add(&layout, manager, output))?;
            output.print(&name.to_string());
        }
        Verb::Status { format } => status(&layout, format, output)?,
        Verb::Down => {
            output
                .progress(&format!("removing lab {} (this can take a while with large images)", layout.name));
            down::run(&layout)?;
        }
        Verb::Fault(verb) => runtime.block_on(apply_fault(&layout, verb))?,
    }
    Ok(0)
}

async fn bring_up(layout: &Layout, args: UpArgs, output: &mut dyn Output) -> Result<(), LabError> {
    let options = up::Options {
        nodes: args.nodes,
        managers: args.managers,
        mtu: args.mtu,
        tmpfs: args.tmpfs,
        runtime: args.runtime,
        xdp: args.xdp,
    };
    up::run(layout, &options, output).await?;
    let name = &layout.name;
    let named = if name.to_string() == DEFAULT_NAME { String::new() } else { format!(" --name {name}") };
    output.progress(&format!(
        "lab {name} is up; try `meshctl{named} --node n1 node ls`, `meshctl{named} lab exec client -- …`, `meshctl{named} \
         lab down`"
    ));
    Ok(())
}

async fn apply_fault(layout: &Layout, verb: FaultVerb) -> Result<(), LabError> {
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
        FaultVerb::Heal => fault::heal(layout).await,
        FaultVerb::KillEngine => engine::kill(layout),
        FaultVerb::StartEngine => engine::start(layout),
    }
}

fn status(layout: &Layout, format: Format, output: &mut dyn Output) -> Result<(), LabError> {
    let state = LabState::load(layout)?;
    let nodes: Vec<NodeStatus> = state.nodes.iter().map(|record| node_status(layout, record)).collect();
    if format == Format::Json {
        let client = ClientStatus {
            address: CLIENT_ADDRESS,
            netns: Namespaces::at(layout.namespaces_dir(Machine::Client)).netns(),
        };
        let status = Status { name: layout.name.clone(), runtime: state.settings.runtime, nodes, client };
        let text = serde_json::to_string_pretty(&status)
            .map_err(|error| LabError::CorruptState { path: layout.state(), reason: error.to_string() })?;
        output.print(&text);
        return Ok(());
    }
    let rows = nodes
        .iter()
        .map(|node| {
            let socket = node.socket.display().to_string();
            vec![
                node.name.to_string(),
                node.address.to_string(),
                node.role.to_owned(),
                node.state.to_string(),
                node.pid.to_string(),
                socket,
            ]
        })
        .collect();
    output.table(&["NODE", "ADDRESS", "ROLE", "STATE", "PID", "SOCKET"], rows);
    Ok(())
}

fn node_status(layout: &Layout, record: &NodeRecord) -> NodeStatus {
    NodeStatus {
        name: record.name,
        address: record.name.address(),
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

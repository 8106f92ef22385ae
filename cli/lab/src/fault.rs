//! `lab fault`: injects and repairs faults in the lab's nodes and in the network between them.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::error::LabError;
use crate::layout::{Layout, Machine, NodeName};
use crate::link_model::LinkConditions;
use crate::node_state::NodeState;
use crate::packet_loss::{self, LossRule};
use crate::state::{Fault, LabState, NodeRecord};
use crate::{cgroup, daemon, fabric, link, node, site_network};

/// Timeout for meshd to exit after `SIGTERM` or `SIGKILL`.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends `SIGKILL` to a node's meshd and waits for it to exit. Tasks and eBPF programs keep running. Fails if meshd is
/// not running.
pub fn kill(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    signal_and_wait(layout, node, Signal::SIGKILL)
}

/// Sends `SIGTERM` to a node's meshd and waits for it to exit. meshd first notifies the managers that it is restarting.
/// Fails if meshd is not running.
pub fn term(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    signal_and_wait(layout, node, Signal::SIGTERM)
}

fn signal_and_wait(layout: &Layout, node: NodeName, signal: Signal) -> Result<(), LabError> {
    let record = running_node(layout, node)?;
    daemon::signal(&record, signal)?;
    if daemon::wait_for_exit(&record, EXIT_TIMEOUT) {
        return Ok(());
    }
    Err(LabError::Daemon {
        node,
        what: "did not exit",
        last: format!("the process is still running after {signal}"),
        log: layout.log(node),
    })
}

/// Pauses a node's meshd with `SIGSTOP`. Fails if meshd is not running.
pub fn stop(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    daemon::signal(&running_node(layout, node)?, Signal::SIGSTOP)
}

fn running_node(layout: &Layout, node: NodeName) -> Result<NodeRecord, LabError> {
    let record = LabState::load(layout)?.node(layout, node)?.clone();
    match record.state() {
        NodeState::Running => Ok(record),
        state => Err(LabError::NotRunning { node, state }),
    }
}

/// Simulates a power failure by removing a node's uplink, processes, interfaces and BPF pins. The disk is kept. Fails
/// if the node has already crashed.
pub async fn crash(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    let mut state = LabState::load(layout)?;
    let record = state.node(layout, node)?;
    if record.state() == NodeState::Crashed {
        return Err(LabError::NotRunning {
            node,
            state: NodeState::Crashed,
        });
    }
    record.fault = Fault::Crashed;
    state.save(layout)?;
    node::power_off(layout, node).await
}

/// Deletes a node's disk, so that it next starts as a new machine. Fails unless the node has crashed.
pub fn wipe(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    match LabState::load(layout)?.node(layout, node)?.state() {
        NodeState::Crashed => node::delete_disk(layout, node),
        state => Err(LabError::NotCrashed { node, state }),
    }
}

/// Freezes every process on a node and takes its uplink down. Fails if the node has crashed or is already frozen.
pub async fn freeze(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    let mut state = LabState::load(layout)?;
    let record = state.node(layout, node)?;
    match record.state() {
        NodeState::Crashed | NodeState::Frozen => {
            return Err(LabError::NotRunning {
                node,
                state: record.state(),
            });
        }
        NodeState::Running | NodeState::Stopped | NodeState::Dead => record.fault = Fault::Frozen,
    }
    state.save(layout)?;
    fabric::set_uplink(layout, Machine::Node(node), false).await?;
    cgroup::freeze(&layout.node_cgroup(node), true)
}

/// Starts or resumes a node that is stopped, frozen, dead or crashed. Does nothing if the node is running.
pub async fn start(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    let mut state = LabState::load(layout)?;
    let settings = state.settings.clone();
    let record = state.node(layout, node)?;
    match record.state() {
        NodeState::Running => return Ok(()),
        NodeState::Stopped => return daemon::signal(record, Signal::SIGCONT),
        NodeState::Frozen => {
            cgroup::freeze(&layout.node_cgroup(node), false)?;
            fabric::set_uplink(layout, Machine::Node(node), true).await?;
            site_network::configure_uplink(layout, record).await?;
        }
        NodeState::Dead => daemon::start(layout, record, &settings)?,
        NodeState::Crashed => node::boot(layout, record, &settings).await?,
    }
    record.fault = Fault::None;
    state.save(layout)?;
    // Apply the packet loss rules again, because a node that restarts after a crash gets a new port on the lab's
    // bridge.
    if state.packet_loss.is_empty() {
        Ok(())
    } else {
        packet_loss::apply(layout, &state.packet_loss).await
    }
}

/// Drops all packets between `node` and `others`. If `others` is `None`, isolates `node` from every other machine.
pub async fn partition(layout: &Layout, node: NodeName, others: Option<&[NodeName]>) -> Result<(), LabError> {
    let state = LabState::load(layout)?;
    let others = match others {
        Some(nodes) => nodes.iter().map(|node| Machine::Node(*node)).collect(),
        None => all_machines(&state),
    };
    add_loss(layout, state, node, &others, mesh_abi::net::FABRIC_CUT).await
}

/// Simulates packet loss between `node` and every other machine, in both directions. `permille` is the loss rate in
/// parts per thousand.
pub async fn loss(layout: &Layout, node: NodeName, permille: u32) -> Result<(), LabError> {
    let state = LabState::load(layout)?;
    let others = all_machines(&state);
    add_loss(layout, state, node, &others, permille).await
}

/// Replaces the conditions of the link between `node`, or its router, and all other machines.
pub async fn degrade_link(
    layout: &Layout,
    node: NodeName,
    conditions: LinkConditions,
) -> Result<(), LabError> {
    let mut state = LabState::load(layout)?;
    state.node(layout, node)?.link = Some(conditions);
    link::apply(layout, node, conditions, state.settings.mtu).await?;
    state.save(layout)?;
    // The emulator has its own port on the lab's bridge.
    packet_loss::apply(layout, &state.packet_loss).await
}

/// Gives the site of `node` a new public address, and returns the address. Fails unless the node is a worker at a site.
pub async fn readdress(layout: &Layout, node: NodeName) -> Result<IpAddr, LabError> {
    let mut state = LabState::load(layout)?;
    let used: Vec<Ipv4Addr> = state
        .nodes
        .iter()
        .filter_map(|record| Some(record.site?.address))
        .collect();
    let record = state.node(layout, node)?;
    let mut site = record
        .site
        .filter(|_| !record.manager)
        .ok_or(LabError::FixedAddress { node })?;
    // Take the next free address above the client's, and wrap around at the end of the subnet.
    let free = (201..=254)
        .map(|host| Ipv4Addr::new(192, 0, 2, host))
        .filter(|address| !used.contains(address));
    site.address = free
        .min_by_key(|address| *address < site.address)
        .ok_or_else(|| fabric::fabric_error("choose a new address")("all spare addresses are in use"))?;
    if record.state() != NodeState::Crashed {
        site_network::change_address(layout, node, site).await?;
    }
    record.site = Some(site);
    state.save(layout).map(|()| site.public_address())
}

/// Removes all isolations, partitions, packet loss and link conditions.
pub async fn heal(layout: &Layout) -> Result<(), LabError> {
    let mut state = LabState::load(layout)?;
    for record in &mut state.nodes {
        if record.link.take().is_some() {
            link::remove(layout, record.name).await?;
        }
    }
    state.packet_loss.clear();
    packet_loss::apply(layout, &state.packet_loss).await?;
    state.save(layout)
}

fn all_machines(state: &LabState) -> Vec<Machine> {
    state
        .nodes
        .iter()
        .map(|record| Machine::Node(record.name))
        .chain([Machine::Client])
        .collect()
}

/// Adds packet loss rules between `node` and `others` in both directions. A new rule replaces any earlier rule for the
/// same pair of machines.
async fn add_loss(
    layout: &Layout,
    mut state: LabState,
    node: NodeName,
    others: &[Machine],
    loss_permille: u32,
) -> Result<(), LabError> {
    state.node(layout, node)?;
    let own = Machine::Node(node);
    for other in others.iter().copied().filter(|other| *other != own) {
        if let Machine::Node(name) = other {
            state.node(layout, name)?;
        }
        for (from, to) in [(own, other), (other, own)] {
            state
                .packet_loss
                .retain(|rule| (rule.from, rule.to) != (from, to));
            state.packet_loss.push(LossRule {
                from,
                to,
                loss_permille,
            });
        }
    }
    packet_loss::apply(layout, &state.packet_loss).await?;
    state.save(layout)
}

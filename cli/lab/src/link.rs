//! `lab fault link`: inserts a link emulator between a node's port and the lab's bridge.
//!
//! The emulator is a `meshctl` process that copies frames between two TAP devices, so the kernel needs no netem.
//!
//! ```text
//! port n2 ── bridge n2-link ── TAP n2-near ── emulator ── TAP n2-far ── the lab's bridge
//! ```

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use mesh_dataplane::netlink::{Netlink, NetlinkError};
use mesh_dataplane::{open_tap, set_checksum_offload};
use nix::poll::{PollFd, PollFlags, ppoll};

use crate::error::LabError;
use crate::fabric::{self, BRIDGE, fabric_error};
use crate::layout::{Layout, Machine, NodeName};
use crate::link_model::{Direction, LinkConditions};
use crate::namespaces::open_log;
use crate::{cgroup, process};

/// Timeout for a new emulator to create its devices and its socket.
const START_DEADLINE: Duration = Duration::from_secs(30);

/// Length of each TAP device's queue, in frames. The default of 1,000 adds loss while the emulator waits for a CPU.
const TAP_QUEUE: u32 = 16_384;

/// Maximum number of frames that the emulator reads from one device before it serves the other device.
const BATCH: usize = 64;

/// Returns the name of the TAP device that replaces a machine's port on the lab's bridge while an emulator runs.
pub fn emulated_port(machine: Machine) -> String {
    format!("{machine}-far")
}

fn tap_names(node: NodeName) -> [String; 2] {
    [format!("{node}-near"), emulated_port(Machine::Node(node))]
}

/// Returns the name of an emulator's bridge, which also names its cgroup, socket and log.
fn link_name(node: NodeName) -> String {
    format!("{node}-link")
}

fn socket_path(layout: &Layout, node: NodeName) -> PathBuf {
    layout.run().join(link_name(node))
}

/// Sets the conditions of a node's link, and starts its emulator if necessary. `mtu` is the MTU of the lab's network.
pub async fn apply(
    layout: &Layout,
    node: NodeName,
    conditions: LinkConditions,
    mtu: u16,
) -> Result<(), LabError> {
    if send_conditions(layout, node, conditions).is_err() {
        start(layout, node, conditions)?;
    }
    let (netns, bridge) = (fabric::bridge_netns(layout)?, link_name(node));
    let result: Result<(), NetlinkError> = async {
        let netlink = Netlink::open(&netns)?;
        if netlink.find_link(&bridge).await?.is_none() {
            netlink.add_bridge(&bridge).await?;
        }
        netlink.set_up(&bridge, true).await?;
        for (tap, controller) in tap_names(node).iter().zip([&bridge, BRIDGE]) {
            netlink.set_mtu(tap, mtu.into()).await?;
            netlink.set_queue_length(tap, TAP_QUEUE).await?;
            netlink.set_up(tap, true).await?;
            netlink.set_controller(tap, Some(controller)).await?;
        }
        move_port(&netlink, node, &bridge).await
    }
    .await;
    result.map_err(fabric_error(format!("insert the link emulator of {node}")))
}

/// Connects a node's port directly to the lab's bridge again, and stops the emulator. Packets in flight are lost.
pub async fn remove(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    let netns = fabric::bridge_netns(layout)?;
    let result: Result<bool, NetlinkError> = async {
        let netlink = Netlink::open(&netns)?;
        move_port(&netlink, node, BRIDGE).await?;
        netlink.delete_link(&emulated_port(Machine::Node(node))).await?;
        netlink.delete_link(&link_name(node)).await
    }
    .await;
    result.map_err(fabric_error(format!("remove the link emulator of {node}")))?;
    cgroup::kill(&layout.cgroup().join(link_name(node)))
}

/// Moves a node's port to `bridge`. Does nothing for a crashed node, which has no port.
async fn move_port(netlink: &Netlink, node: NodeName, bridge: &str) -> Result<(), NetlinkError> {
    match netlink.find_link(&node.to_string()).await? {
        Some(port) => netlink.set_controller(&port.name, Some(bridge)).await,
        None => Ok(()),
    }
}

fn send_conditions(layout: &Layout, node: NodeName, conditions: LinkConditions) -> io::Result<usize> {
    UnixDatagram::unbound()?.send_to(&serde_json::to_vec(&conditions)?, socket_path(layout, node))
}

/// Starts the process that runs [`emulate`], and sends `conditions` to it.
fn start(layout: &Layout, node: NodeName, conditions: LinkConditions) -> Result<(), LabError> {
    let log = socket_path(layout, node).with_extension("log");
    let mut command =
        Command::new(std::env::current_exe().map_err(LabError::file("find", "/proc/self/exe"))?);
    command.args([
        "lab",
        "--name",
        &layout.name.to_string(),
        "emulate-link",
        &node.to_string(),
    ]);
    let mut child = process::start(&mut command, open_log(&log)?)?;
    cgroup::add(&layout.cgroup().join(link_name(node)), child.id())?;
    let deadline = Instant::now() + START_DEADLINE;
    while send_conditions(layout, node, conditions).is_err() {
        if Instant::now() > deadline || child.try_wait().is_ok_and(|ended| ended.is_some()) {
            return Err(fabric_error(format!("start the link emulator of {node}"))(
                format!("see {}", log.display()),
            ));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// Runs a node's link emulator. Returns only after an error.
pub fn emulate(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    let run = || {
        let [near, far] = tap_names(node).map(|name| {
            let tap = open_tap(&name, false)?;
            // Without checksum offload, the kernel also segments large frames, so that loss hits single datagrams.
            set_checksum_offload(&name, false).map(|_| tap)
        });
        forward([&near?, &far?], &socket_path(layout, node))
    };
    let result = fabric::bridge_netns(layout)?
        .run(run)
        .map_err(fabric_error("enter the bridge's namespace"))?;
    result.map_err(fabric_error(format!("emulate the link of {node}")))
}

/// Copies frames between `taps`, under the conditions that were last sent to the socket at `path`.
fn forward(mut taps: [&File; 2], path: &Path) -> io::Result<()> {
    let _absent = fs::remove_file(path);
    let control = UnixDatagram::bind(path)?;
    control.set_nonblocking(true)?;
    let (mut conditions, mut directions) = (LinkConditions::default(), <[Direction; 2]>::default());
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        while let Ok(length) = control.recv(&mut buffer) {
            conditions = serde_json::from_slice(&buffer[..length])?;
        }
        for (side, direction) in directions.iter_mut().enumerate() {
            for _ in 0..BATCH {
                let length = match taps[side].read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    result => result?,
                };
                direction.push(
                    &buffer[..length],
                    conditions,
                    Instant::now(),
                    RandomState::new().hash_one(0),
                );
            }
            while let Some(frame) = direction.pop(Instant::now()) {
                // A write fails while the device is down, which is packet loss on a real link too.
                let _lost = taps[1 - side].write(&frame);
            }
        }
        let next = directions.iter().filter_map(Direction::next_delivery).min();
        let timeout = next.map(|due| due.saturating_duration_since(Instant::now()).into());
        let files = [taps[0].as_fd(), taps[1].as_fd(), control.as_fd()];
        ppoll(
            &mut files.map(|file| PollFd::new(file, PollFlags::POLLIN)),
            timeout,
            None,
        )?;
    }
}

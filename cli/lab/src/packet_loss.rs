//! Simulates packet loss, partitions and isolation. An eBPF program on each bridge port drops packets depending on the
//! bridge ports through which they enter and leave.

use std::fs;
use std::path::Path;

use aya::EbpfLoader;
use aya::maps::{HashMap, Map};
use aya::programs::{LinkOrder, SchedClassifier, TcAttachType};
use mesh_abi::net::FabricKey;
use mesh_abi::{map, program};
use mesh_dataplane::bpf::object::{OBJECT, load_with_retry};
use mesh_dataplane::bpf::tcx;
use mesh_dataplane::netlink::Netlink;
use mesh_dataplane::netns::Netns;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde::{Deserialize, Serialize};

use crate::error::LabError;
use crate::fabric::{bridge_netns, fabric_error};
use crate::layout::{Layout, Machine};
use crate::link::emulated_port;

/// A rule that drops a fraction of the packets that one machine sends to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossRule {
    pub from: Machine,
    pub to: Machine,
    /// Number of packets dropped per 1,000.
    pub loss_permille: u32,
}

/// Replaces the packet loss rules on the lab's bridge, or detaches the eBPF program if `rules` is empty.
///
/// Rules for a crashed machine are skipped, because the machine has no bridge port. Call this function again after the
/// machine has booted.
pub async fn apply(layout: &Layout, rules: &[LossRule]) -> Result<(), LabError> {
    let pins = layout.fabric_pins();
    if rules.is_empty() {
        return remove(&pins);
    }
    mount_bpffs(&pins)?;
    let fabric = bridge_netns(layout)?;
    let ports = ports(&fabric).await?;
    let mut ebpf = EbpfLoader::new()
        .map_pin_path(map::FABRIC, pins.join(map::FABRIC))
        .load(OBJECT)
        .map_err(fabric_error("load the packet loss program"))?;
    let table = ebpf.map_mut(map::FABRIC).ok_or_else(|| {
        fabric_error("load the packet loss program")("the eBPF object does not contain the rules map")
    })?;
    write(table, rules, &ports)?;
    let program: &mut SchedClassifier = ebpf
        .program_mut(program::FABRIC)
        .ok_or_else(|| {
            fabric_error("load the packet loss program")("the eBPF object does not contain the program")
        })?
        .try_into()
        .map_err(fabric_error("load the packet loss program"))?;
    load_with_retry(|| program.load()).map_err(fabric_error("load the packet loss program"))?;
    for (name, _) in &ports {
        tcx::attach_pinned(
            program,
            &fabric,
            name,
            TcAttachType::Egress,
            LinkOrder::first(),
            &pins.join(format!("link-{name}")),
        )
        .map_err(fabric_error(format!(
            "attach the packet loss program to the bridge port of {name}"
        )))?;
    }
    Ok(())
}

/// Returns the names and interface indexes of the bridge's ports.
async fn ports(fabric: &Netns) -> Result<Vec<(String, u32)>, LabError> {
    let netlink = Netlink::open(fabric).map_err(fabric_error("open a netlink socket"))?;
    let links = netlink
        .links()
        .await
        .map_err(fabric_error("list the bridge's ports"))?;
    Ok(links
        .into_iter()
        .filter(|link| link.controller.is_some())
        .map(|link| (link.name, link.index))
        .collect())
}

/// Replaces the rules in the BPF map.
fn write(table: &mut Map, rules: &[LossRule], ports: &[(String, u32)]) -> Result<(), LabError> {
    let mut table: HashMap<_, FabricKey, u32> =
        HashMap::try_from(table).map_err(fabric_error("open the packet loss rules"))?;
    let old: Vec<FabricKey> = table.keys().filter_map(Result::ok).collect();
    for key in old {
        table
            .remove(&key)
            .map_err(fabric_error("clear the packet loss rules"))?;
    }
    let index = |machine: Machine| {
        let find = |name: String| {
            ports
                .iter()
                .find(|(port, _)| *port == name)
                .map(|(_, index)| *index)
        };
        find(emulated_port(machine)).or_else(|| find(machine.to_string()))
    };
    for rule in rules {
        if let (Some(from), Some(to)) = (index(rule.from), index(rule.to)) {
            table
                .insert(&FabricKey { from, to }, &rule.loss_permille, 0)
                .map_err(fabric_error("write the packet loss rules"))?;
        }
    }
    Ok(())
}

fn mount_bpffs(pins: &Path) -> Result<(), LabError> {
    if pins.exists() {
        return Ok(());
    }
    fs::create_dir_all(pins).map_err(LabError::file("create", pins))?;
    mount(Some("bpf"), pins, Some("bpf"), MsFlags::empty(), None::<&str>).map_err(LabError::system(format!(
        "mount a BPF file system at {}",
        pins.display()
    )))
}

/// Detaches the packet loss program by unmounting the BPF file system at `pins`, where its links are pinned.
fn remove(pins: &Path) -> Result<(), LabError> {
    if !pins.exists() {
        return Ok(());
    }
    umount2(pins, MntFlags::MNT_DETACH).map_err(LabError::system(format!("unmount {}", pins.display())))?;
    fs::remove_dir(pins).map_err(LabError::file("remove", pins))
}

//! Boots and powers off the simulated nodes of a lab (a local test cluster). Each node has its own namespaces, network
//! interface, data directory and meshd process.

use std::fs;
use std::io;
use std::path::Path;

use crate::error::LabError;
use crate::layout::{Layout, Machine, NodeName};
use crate::namespaces::{Namespaces, NodeMounts};
use crate::state::{NodeRecord, NodeSettings};
use crate::{cgroup, daemon, fabric, link, site_network};

/// Creates the namespaces of a lab node, connects it to the lab's simulated network and starts its meshd.
pub async fn boot(layout: &Layout, record: &mut NodeRecord, settings: &NodeSettings) -> Result<(), LabError> {
    let (node, machine) = (record.name, Machine::Node(record.name));
    let disk = layout.disk(node);
    mesh_archive::tree::create_shared(&disk).map_err(LabError::file("create", &disk))?;
    let resolv_conf = disk.join("resolv.conf");
    if !resolv_conf.exists() {
        // Give the node a `resolv.conf` without name servers, because the host's resolvers are not reachable from the
        // lab.
        fs::write(&resolv_conf, "# no upstream servers in this lab\n")
            .map_err(LabError::file("write", &resolv_conf))?;
    }
    let mounts = NodeMounts {
        run: layout.run(),
        disks: layout.disks(),
        resolv_conf,
    };
    Namespaces::at(layout.namespaces_dir(machine)).create(&node.to_string(), Some(&mounts))?;
    site_network::connect(layout, record, settings).await?;
    if let Some(conditions) = record.link {
        link::apply(layout, node, conditions, settings.mtu).await?;
    }
    cgroup::create(&layout.node_cgroup(node))?;
    daemon::start(layout, record, settings)
}

/// Takes a node's uplink down, kills all its processes, and removes its namespaces and cgroups. The disk is kept.
pub async fn power_off(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    let machine = Machine::Node(node);
    fabric::set_uplink(layout, machine, false).await?;
    cgroup::kill(&layout.node_cgroup(node))?;
    fabric::disconnect(layout, machine).await?;
    site_network::remove_router(layout, node)?;
    remove_dir(&layout.container_files(node))?;
    let mut leftovers = Namespaces::at(layout.namespaces_dir(machine)).remove();
    leftovers.extend(cgroup::remove(&layout.node_cgroup(node)));
    if leftovers.is_empty() {
        Ok(())
    } else {
        Err(LabError::Leftovers(leftovers))
    }
}

/// Deletes a node's data directory, if it exists.
pub fn delete_disk(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    remove_dir(&layout.disk(node))
}

fn remove_dir(dir: &Path) -> Result<(), LabError> {
    match mesh_archive::tree::remove(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(LabError::file("remove", dir)(error)),
        _ => Ok(()),
    }
}

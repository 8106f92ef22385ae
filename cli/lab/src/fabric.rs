//! The fabric, which is the lab's underlay network: a bridge in its own network namespace, with one veth port per
//! machine.

use std::net::IpAddr;

use ipnet::IpNet;
use mesh_dataplane::netlink::{Mac, Netlink, NetlinkError, Veth, VethEnd};
use mesh_dataplane::netns::Netns;
use mesh_dataplane::sysctl;

use crate::error::LabError;
use crate::layout::{FABRIC_PREFIX, Layout, Machine, UPLINK};
use crate::namespaces::Namespaces;

/// Name of the bridge that connects the lab's machines. The bridge is in its own network namespace.
pub const BRIDGE: &str = "fabric";

/// Returns a `map_err` function that turns an error into [`LabError::Fabric`] for the operation `what`.
pub(crate) fn fabric_error<E: std::fmt::Display>(what: impl Into<String>) -> impl FnOnce(E) -> LabError {
    let what = what.into();
    move |error| LabError::Fabric {
        what,
        reason: error.to_string(),
    }
}

/// Opens the network namespace of the lab's bridge.
pub fn bridge_netns(layout: &Layout) -> Result<Netns, LabError> {
    Netns::open(&layout.fabric()).map_err(fabric_error("open the bridge's namespace"))
}

/// Opens a machine's network namespace.
pub fn netns(layout: &Layout, machine: Machine) -> Result<Netns, LabError> {
    Netns::open(&Namespaces::at(layout.namespaces_dir(machine)).netns())
        .map_err(fabric_error("open the machine's namespace"))
}

/// Creates the bridge that connects the lab's machines, in its own network namespace and without ports. Must be called
/// in a tokio runtime.
pub async fn create(layout: &Layout) -> Result<(), LabError> {
    let netns = Netns::create(&layout.fabric()).map_err(fabric_error("create the bridge's namespace"))?;
    // The bridge and its ports need no IPv6 addresses, and their autoconfiguration would clutter packet captures.
    sysctl::write(&netns, "net/ipv6/conf/default/disable_ipv6", "1").map_err(fabric_error("disable IPv6"))?;
    let netlink = Netlink::open(&netns).map_err(fabric_error("open a netlink socket"))?;
    let result: Result<(), NetlinkError> = async {
        netlink.set_up("lo", true).await?;
        netlink.add_bridge(BRIDGE).await?;
        netlink.set_up(BRIDGE, true).await
    }
    .await;
    result.map_err(fabric_error("create the bridge"))
}

/// Connects a machine to the lab's bridge with a veth pair. One end is a bridge port that is named after the machine.
/// The other end is the machine's uplink, and is assigned the machine's IP address.
pub async fn connect(layout: &Layout, machine: Machine, mtu: u16) -> Result<(), LabError> {
    let inside = netns(layout, machine)?;
    add_port(layout, machine, &inside, mtu).await?;
    let address = IpNet::new_assert(IpAddr::V4(machine.address()), FABRIC_PREFIX);
    let done: Result<(), NetlinkError> =
        async { Netlink::open(&inside)?.add_address(UPLINK, address).await }.await;
    done.map_err(fabric_error(format!("connect {machine}")))
}

/// Returns the locally administered MAC address of a machine's uplink. As with a real NIC, a reboot does not change the
/// address, so the other machines' neighbour caches stay valid.
fn uplink_mac(machine: Machine) -> Mac {
    Mac([0x06, 0, 0, 0, 0, machine.address().octets()[3]])
}

/// Creates a machine's bridge port. The port's peer is an uplink without an address in the namespace `inside`.
pub async fn add_port(layout: &Layout, machine: Machine, inside: &Netns, mtu: u16) -> Result<(), LabError> {
    let fabric = bridge_netns(layout)?;
    let port = machine.to_string();
    let result: Result<(), NetlinkError> = async {
        let netlink = Netlink::open(&fabric)?;
        // Delete any old bridge port with this name. The kernel destroys namespaces asynchronously, so the port of a
        // crashed node may still exist.
        netlink.delete_link(&port).await?;
        netlink
            .add_veth(&Veth {
                here: VethEnd {
                    name: &port,
                    mac: None,
                    netns: None,
                },
                there: VethEnd {
                    name: UPLINK,
                    mac: Some(uplink_mac(machine)),
                    netns: Some(inside),
                },
                mtu: u32::from(mtu),
            })
            .await?;
        netlink.set_controller(&port, Some(BRIDGE)).await?;
        netlink.set_up(&port, true).await?;
        let netlink = Netlink::open(inside)?;
        netlink.set_up("lo", true).await?;
        netlink.set_up(UPLINK, true).await
    }
    .await;
    result.map_err(fabric_error(format!("connect {machine}")))
}

/// Sets a machine's uplink up or down.
pub async fn set_uplink(layout: &Layout, machine: Machine, up: bool) -> Result<(), LabError> {
    let inside = netns(layout, machine)?;
    let done: Result<(), NetlinkError> = async { Netlink::open(&inside)?.set_up(UPLINK, up).await }.await;
    done.map_err(fabric_error(format!("change the uplink state of {machine}")))
}

/// Removes a machine's port from the bridge.
pub async fn disconnect(layout: &Layout, machine: Machine) -> Result<(), LabError> {
    let fabric = bridge_netns(layout)?;
    let done: Result<bool, NetlinkError> =
        async { Netlink::open(&fabric)?.delete_link(&machine.to_string()).await }.await;
    done.map(|_| ())
        .map_err(fabric_error(format!("disconnect {machine}")))
}

/// Removes the network namespace that holds the lab's bridge and the bridge's ports. Returns an empty list on success,
/// or a list with one error message on failure.
pub fn remove(layout: &Layout) -> Vec<String> {
    Netns::delete(&layout.fabric())
        .err()
        .map(|error| error.to_string())
        .into_iter()
        .collect()
}

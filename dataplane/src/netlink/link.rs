//! Netlink operations that create, query, change and delete links.

use std::os::fd::AsRawFd;
use std::time::Duration;

use futures_util::TryStreamExt;
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage,
    State,
};
use nix::errno::Errno;
use rtnetlink::{LinkBridge, LinkGetRequest, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan};

use super::{Mac, Netlink, NetlinkError, dump};
use crate::netns::Netns;

/// Link group used to delete several links with one request. The value is "mesh" in ASCII
/// (`ip link show group 1835365224`).
const DELETE_GROUP: u32 = 0x6d65_7368;

/// Interval between checks of whether the peer of a veth is operational.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum number of times to check whether the peer of a veth is operational. The kernel delays a change of the
/// operational state by at most one second.
const PEER_POLLS: u32 = 1000;

/// Device type of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkKind {
    /// One end of a veth pair.
    Veth,
    Bridge,
    Vxlan {
        /// UDP port on which the device receives.
        port: u16,
        /// Whether the device is in collect-metadata mode, in which each packet specifies its own VNI and peer.
        external: bool,
    },
    /// Any other device type, with the kernel's name for that type. The name is empty for a physical device.
    Other(String),
}

/// A network interface as reported by the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the flags are independent properties of the interface"
)]
pub struct Link {
    /// Interface index within the namespace.
    pub index: u32,
    pub name: String,
    pub kind: LinkKind,
    /// MAC address, or `None` if the link has no Ethernet address.
    pub mac: Option<Mac>,
    /// Whether packets on the link start with the IP header, as on WireGuard, TUN and PPP devices. It is `false` for
    /// GRE, IPIP and XFRM devices, whose received packets can still have an outer header at the tc hook.
    pub is_raw_ip: bool,
    pub mtu: u32,
    /// Whether the link is administratively up.
    pub up: bool,
    /// Whether the link has carrier. For a veth, this means that its peer is up.
    pub carrier: bool,
    /// Whether the operational state (RFC 2863) is up. After a carrier change, the kernel updates this state with a
    /// delay.
    pub operational: bool,
    /// Index of the bridge or bond that this link is a port of.
    pub controller: Option<u32>,
    /// For a veth, the interface index of its peer in the peer's namespace.
    pub peer: Option<u32>,
    /// ID (`ip netns list-id`) of the network namespace of this link's veth peer, if that is a different namespace.
    pub peer_netns: Option<i32>,
}

/// Parameters for one end of a new veth pair.
#[derive(Debug, Clone)]
pub struct VethEnd<'a> {
    pub name: &'a str,
    /// MAC address. If `None`, the kernel generates a random one.
    pub mac: Option<Mac>,
    /// Namespace in which to create this end. `None` uses the netlink socket's namespace.
    pub netns: Option<&'a Netns>,
}

/// Parameters for a new veth pair.
#[derive(Debug, Clone)]
pub struct Veth<'a> {
    /// First end, usually in the netlink socket's namespace.
    pub here: VethEnd<'a>,
    /// Peer end.
    pub there: VethEnd<'a>,
    /// MTU of both ends.
    pub mtu: u32,
}

/// Parameters for a new VXLAN device in collect-metadata mode. The device does not learn addresses, and accepts zero
/// UDP checksums.
#[derive(Debug, Clone)]
pub struct Vxlan<'a> {
    pub name: &'a str,
    /// UDP port.
    pub port: u16,
    /// MTU for inner IP packets.
    pub mtu: u32,
}

impl Netlink {
    /// Returns all links in the namespace.
    pub async fn links(&self) -> Result<Vec<Link>, NetlinkError> {
        let messages = dump("interfaces", || self.handle.link().dump().execute()).await?;
        Ok(messages.iter().map(read_link).collect())
    }

    /// Returns the link with this name, or `None` if it does not exist.
    pub async fn find_link(&self, name: &str) -> Result<Option<Link>, NetlinkError> {
        Self::first_link(self.handle.link().dump().match_name(name), name).await
    }

    /// Returns the link with this index, or `None` if it does not exist.
    pub async fn link_at(&self, index: u32) -> Result<Option<Link>, NetlinkError> {
        Self::first_link(
            self.handle.link().dump().match_ifindex(index),
            &format!("interface {index}"),
        )
        .await
    }

    async fn first_link(request: LinkGetRequest, name: &str) -> Result<Option<Link>, NetlinkError> {
        let mut responses = Box::pin(request.execute());
        let response = responses
            .try_next()
            .await
            .map_err(|error| NetlinkError::new(format!("find {name}"), error));
        match response {
            Ok(found) => Ok(found.as_ref().map(read_link)),
            Err(error) if error.errno() == Some(Errno::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the link with this name. Fails with [`NetlinkError::NoSuchLink`] if it does not exist.
    pub async fn link(&self, name: &str) -> Result<Link, NetlinkError> {
        self.find_link(name)
            .await?
            .ok_or_else(|| NetlinkError::NoSuchLink {
                name: name.to_owned(),
                netns: self.netns.name().to_owned(),
            })
    }

    /// Creates a veth pair with each end directly in its target namespace. Both ends are down.
    pub async fn add_veth(&self, veth: &Veth<'_>) -> Result<(), NetlinkError> {
        let peer = end(
            LinkMessageBuilder::<LinkUnspec>::new().name(veth.there.name),
            &veth.there,
            veth.mtu,
        );
        let mut peer_message = peer.build();
        // If no namespace is requested for the peer end, pass the netlink socket's namespace explicitly instead of
        // relying on the kernel's default.
        if veth.there.netns.is_none() {
            peer_message
                .attributes
                .push(LinkAttribute::NetNsFd(self.netns.as_raw_fd()));
        }
        let here = LinkMessageBuilder::<LinkVeth>::new(veth.here.name, veth.there.name)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer_message)]));
        let message = end(here, &veth.here, veth.mtu).build();
        self.add(message, || {
            format!("create veth pair {} and {}", veth.here.name, veth.there.name)
        })
        .await
    }

    /// Creates a bridge without bringing it up.
    pub async fn add_bridge(&self, name: &str) -> Result<(), NetlinkError> {
        self.add(LinkBridge::new(name).build(), || format!("create bridge {name}"))
            .await
    }

    /// Creates a VXLAN device without bringing it up.
    pub async fn add_vxlan(&self, vxlan: &Vxlan<'_>) -> Result<(), NetlinkError> {
        let message = LinkMessageBuilder::<LinkVxlan>::new(vxlan.name)
            .mtu(vxlan.mtu)
            .learning(false)
            .port(vxlan.port)
            .append_info_data(InfoVxlan::CollectMetadata(true))
            .append_info_data(InfoVxlan::UdpCsum(false))
            .append_info_data(InfoVxlan::UdpZeroCsumRx(true))
            .build();
        self.add(message, || {
            format!("create VXLAN device {} on UDP port {}", vxlan.name, vxlan.port)
        })
        .await
    }

    /// Adds a link to `bridge`, or removes the link from its bridge if `bridge` is `None`.
    pub async fn set_controller(&self, name: &str, bridge: Option<&str>) -> Result<(), NetlinkError> {
        let index = match bridge {
            Some(bridge) => self.link(bridge).await?.index,
            None => 0,
        };
        self.change(name, "change the bridge membership of interface", |message| {
            message.controller(index)
        })
        .await
    }

    /// Brings a link up or down. If the link is a veth whose peer is up, both ends can send when this returns.
    pub async fn set_up(&self, name: &str, up: bool) -> Result<(), NetlinkError> {
        let (link, action) = (self.link(name).await?, if up { "bring up" } else { "bring down" });
        self.change_link(
            &link,
            action,
            |message| if up { message.up() } else { message.down() },
        )
        .await?;
        if up && link.kind == LinkKind::Veth {
            self.wait_for_peer(&link).await
        } else {
            Ok(())
        }
    }

    /// Waits up to about two seconds for the peer of `veth` to become operational, unless the peer has no carrier. A
    /// timeout is not an error.
    ///
    /// Whichever end of a veth pair was brought up first drops outgoing packets until a kernel work item activates its
    /// queue (`net/core/link_watch.c`).
    async fn wait_for_peer(&self, veth: &Link) -> Result<(), NetlinkError> {
        let Some(index) = veth.peer else { return Ok(()) };
        for _ in 0..PEER_POLLS {
            let mut request = self.handle.link().dump().match_ifindex(index);
            request
                .message_mut()
                .attributes
                .extend(veth.peer_netns.map(LinkAttribute::IfNetNsId));
            match Self::first_link(request, &format!("the peer of {}", veth.name)).await? {
                Some(peer) if peer.carrier && !peer.operational => {
                    tokio::time::sleep(PEER_POLL_INTERVAL).await;
                }
                _ => break,
            }
        }
        Ok(())
    }

    /// Disables ARP on a link.
    pub async fn disable_arp(&self, name: &str) -> Result<(), NetlinkError> {
        self.change(name, "disable ARP on", |message| message.arp(false))
            .await
    }

    /// Sets the MTU of a link.
    pub async fn set_mtu(&self, name: &str, mtu: u32) -> Result<(), NetlinkError> {
        self.change(name, "set the MTU of", |message| message.mtu(mtu))
            .await
    }

    /// Sets the length of a link's transmit queue, in packets.
    pub async fn set_queue_length(&self, name: &str, packets: u32) -> Result<(), NetlinkError> {
        self.change(name, "set the queue length of", |message| {
            message.txqueuelen(packets)
        })
        .await
    }

    /// Sets the MAC address of a link.
    pub async fn set_mac(&self, name: &str, mac: Mac) -> Result<(), NetlinkError> {
        self.change(name, "set the MAC address of", |message| {
            message.address(mac.0.to_vec())
        })
        .await
    }

    /// Deletes a link. Returns `false` if it did not exist.
    pub async fn delete_link(&self, name: &str) -> Result<bool, NetlinkError> {
        let Some(link) = self.find_link(name).await? else {
            return Ok(false);
        };
        NetlinkError::deleted(
            self.handle.link().del_ifindex(link.index).execute().await,
            format!("delete {name}"),
        )
    }

    /// Deletes several links with one request, so that the kernel waits for RCU readers only once. Skips links that do
    /// not exist.
    pub async fn delete_links(&self, names: &[String]) -> Result<(), NetlinkError> {
        let mut found = 0;
        for name in names {
            match self
                .change(name, "set the link group of", |message| {
                    message.link_group(DELETE_GROUP)
                })
                .await
            {
                Ok(()) => found += 1,
                Err(error) if error.is_gone() => {}
                Err(error) => return Err(error),
            }
        }
        if found == 0 {
            return Ok(());
        }
        let group = LinkMessageBuilder::<LinkUnspec>::new()
            .link_group(DELETE_GROUP)
            .build();
        let result = self.handle.link().del(group).execute().await;
        NetlinkError::deleted(result, format!("delete {}", names.join(", "))).map(drop)
    }

    async fn add(&self, message: LinkMessage, action: impl Fn() -> String) -> Result<(), NetlinkError> {
        self.handle
            .link()
            .add(message)
            .execute()
            .await
            .map_err(|error| NetlinkError::new(action(), error))
    }

    async fn change(
        &self,
        name: &str,
        action: &str,
        edit: impl FnOnce(LinkMessageBuilder<LinkUnspec>) -> LinkMessageBuilder<LinkUnspec>,
    ) -> Result<(), NetlinkError> {
        self.change_link(&self.link(name).await?, action, edit).await
    }

    async fn change_link(
        &self,
        link: &Link,
        action: &str,
        edit: impl FnOnce(LinkMessageBuilder<LinkUnspec>) -> LinkMessageBuilder<LinkUnspec>,
    ) -> Result<(), NetlinkError> {
        let message = edit(LinkMessageBuilder::<LinkUnspec>::new().ifindex(link.index)).build();
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(|error| NetlinkError::new(format!("{action} {}", link.name), error))
    }
}

/// Adds the MTU, MAC address and namespace of one veth end to `message`.
fn end<T>(message: LinkMessageBuilder<T>, end: &VethEnd<'_>, mtu: u32) -> LinkMessageBuilder<T> {
    let message = message.mtu(mtu);
    let message = match end.mac {
        Some(mac) => message.address(mac.0.to_vec()),
        None => message,
    };
    match end.netns {
        Some(netns) => message.setns_by_fd(netns.as_raw_fd()),
        None => message,
    }
}

fn read_link(message: &LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        kind: LinkKind::Other(String::new()),
        mac: None,
        is_raw_ip: false,
        mtu: 0,
        up: message.header.flags.contains(LinkFlags::Up),
        carrier: message.header.flags.contains(LinkFlags::LowerUp),
        operational: false,
        controller: None,
        peer: None,
        peer_netns: None,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Address(bytes) => link.mac = <[u8; 6]>::try_from(bytes.as_slice()).ok().map(Mac),
            LinkAttribute::Controller(index) => link.controller = (*index != 0).then_some(*index),
            LinkAttribute::Link(index) => link.peer = Some(*index),
            LinkAttribute::LinkNetNsId(id) => link.peer_netns = Some(*id),
            LinkAttribute::OperState(state) => link.operational = *state == State::Up,
            LinkAttribute::LinkInfo(infos) => link.kind = read_kind(infos),
            _ => {}
        }
    }
    link.is_raw_ip = link.kind != LinkKind::Other(InfoKind::Xfrm.to_string())
        && matches!(
            message.header.link_layer_type,
            LinkLayerType::None | LinkLayerType::Ppp | LinkLayerType::Rawip
        );
    link
}

fn read_kind(infos: &[LinkInfo]) -> LinkKind {
    let kind = infos.iter().find_map(|info| match info {
        LinkInfo::Kind(kind) => Some(kind),
        _ => None,
    });
    match kind {
        Some(InfoKind::Veth) => LinkKind::Veth,
        Some(InfoKind::Bridge) => LinkKind::Bridge,
        Some(InfoKind::Vxlan) => read_vxlan(infos),
        Some(other) => LinkKind::Other(other.to_string()),
        None => LinkKind::Other(String::new()),
    }
}

fn read_vxlan(infos: &[LinkInfo]) -> LinkKind {
    let (mut port, mut external) = (0, false);
    for info in infos {
        let LinkInfo::Data(InfoData::Vxlan(attributes)) = info else {
            continue;
        };
        for attribute in attributes {
            match attribute {
                InfoVxlan::Port(value) => port = *value,
                InfoVxlan::CollectMetadata(value) => external = *value,
                _ => {}
            }
        }
    }
    LinkKind::Vxlan { port, external }
}

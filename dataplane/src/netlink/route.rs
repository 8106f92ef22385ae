//! Netlink operations on routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::RuleMessage;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST};
use rtnetlink::{RouteMessageBuilder, RuleMessageBuilder};

use super::{Netlink, NetlinkError, dump};

/// The routing table of [`Netlink::set_source_route`].
const SOURCE_TABLE: u8 = 100;

/// A route in the main routing table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// Destination prefix. `0.0.0.0/0` is the default route.
    pub destination: IpNet,
    /// Next hop, or `None` if the destination is directly reachable on the link.
    pub gateway: Option<IpAddr>,
    /// Name of the output interface.
    pub link: String,
}

impl Route {
    /// Returns a default route through `gateway`.
    pub fn default_via(gateway: IpAddr, link: &str) -> Self {
        let any = match gateway {
            IpAddr::V4(_) => IpNet::V4(Ipv4Net::default()),
            IpAddr::V6(_) => IpNet::V6(Ipv6Net::default()),
        };
        Self {
            destination: any,
            gateway: Some(gateway),
            link: link.to_owned(),
        }
    }

    /// Returns a route to a destination that is directly reachable on `link`.
    pub fn on_link(destination: IpNet, link: &str) -> Self {
        Self {
            destination,
            gateway: None,
            link: link.to_owned(),
        }
    }
}

impl Netlink {
    /// Adds a route, replacing any route to the same destination. An IPv4 gateway does not have to be in a connected
    /// subnet.
    pub async fn set_route(&self, route: &Route) -> Result<(), NetlinkError> {
        let message = self.message(route).await?;
        self.handle
            .route()
            .replace(message)
            .execute()
            .await
            .map_err(|error| NetlinkError::new(format!("add {route}"), error))
    }

    /// Routes `address` through `link`, with `source` as the preferred source address. The route is added to the
    /// `local` table, so that policy routing rules, such as those of a VPN, cannot override it.
    pub async fn set_priority_route(
        &self,
        address: Ipv4Addr,
        link: &str,
        source: Ipv4Addr,
    ) -> Result<(), NetlinkError> {
        let message = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(address, 32)
            .output_interface(self.link(link).await?.index)
            .table_id(LOCAL_TABLE)
            .scope(RouteScope::Link)
            .pref_source(source)
            .build();
        let added = self.handle.route().replace(message).execute().await;
        added
            .map_err(|error| NetlinkError::new(format!("add route {address} dev {link} src {source}"), error))
    }

    /// Does the work of [`Self::set_priority_route`] for IPv6.
    pub async fn set_ipv6_priority_route(
        &self,
        address: Ipv6Addr,
        link: &str,
        source: Option<Ipv6Addr>,
    ) -> Result<(), NetlinkError> {
        let route = Route::on_link(IpAddr::V6(address).into(), link);
        let mut message = self.message(&route).await?;
        message.attributes.push(RouteAttribute::Table(LOCAL_TABLE));
        message
            .attributes
            .extend(source.map(|source| RouteAttribute::PrefSource(source.into())));
        let added = self.handle.route().replace(message).execute().await;
        added.map_err(|error| NetlinkError::new(format!("add {route}"), error))
    }

    /// Sends all packets with the address `source` along `route`, whatever the main table says. A namespace can have
    /// one such route for each IP version.
    pub async fn set_source_route(&self, source: IpAddr, route: &Route) -> Result<(), NetlinkError> {
        let failed = |error| NetlinkError::new(format!("add {route} for packets from {source}"), error);
        let mut message = self.message(route).await?;
        message.header.table = SOURCE_TABLE;
        self.handle
            .route()
            .replace(message)
            .execute()
            .await
            .map_err(failed)?;
        let rule = RuleMessageBuilder::<IpAddr>::new()
            .table_id(SOURCE_TABLE.into())
            .source_prefix(source, IpNet::from(source).prefix_len())
            .build();
        let request = self.handle.rule().add(rule);
        let replacing = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        request.set_flags(replacing).execute().await.map_err(failed)
    }

    /// Deletes a route. Returns `false` if the route did not exist. Fails if the route's interface does not exist.
    pub async fn delete_route(&self, route: &Route) -> Result<bool, NetlinkError> {
        let message = self.message(route).await?;
        self.delete(message, format!("delete {route}")).await
    }

    async fn delete(&self, message: RouteMessage, action: String) -> Result<bool, NetlinkError> {
        NetlinkError::deleted(self.handle.route().del(message).execute().await, action)
    }

    /// Returns the IPv4 routes in the main table.
    pub async fn routes(&self) -> Result<Vec<Route>, NetlinkError> {
        self.main_routes(AddressFamily::Inet).await
    }

    /// Returns the IPv6 routes in the main table.
    pub async fn ipv6_routes(&self) -> Result<Vec<Route>, NetlinkError> {
        self.main_routes(AddressFamily::Inet6).await
    }

    async fn main_routes(&self, family: AddressFamily) -> Result<Vec<Route>, NetlinkError> {
        let links = self.links().await?;
        let messages = self.list_routes(family).await?;
        let name = |index| {
            links
                .iter()
                .find(|link| link.index == index)
                .map(|link| link.name.clone())
        };
        Ok(messages
            .iter()
            .filter_map(|message| read_route(message, &name))
            .collect())
    }

    /// Returns the prefix and interface index of each IPv4 route that was added as with `ip route add local`.
    pub async fn local_routes(&self) -> Result<Vec<(Ipv4Net, u32)>, NetlinkError> {
        // Let the kernel filter the routes, because a router can have a million others.
        let routes = Self::connect(&self.netns, true)?.handle.route();
        let messages = dump("local routes", || {
            let request = routes.dump().match_family(AddressFamily::Inet);
            request
                .match_table(LOCAL_TABLE)
                .match_kind(RouteType::Local)
                .execute()
        })
        .await?;
        let added = messages
            .iter()
            .filter(|message| message.header.protocol != RouteProtocol::Kernel);
        Ok(added.filter_map(read_local_route).collect())
    }

    pub(super) async fn list_routes(&self, family: AddressFamily) -> Result<Vec<RouteMessage>, NetlinkError> {
        dump("routes", || {
            self.handle.route().dump().match_family(family).execute()
        })
        .await
    }

    pub(super) async fn list_rules(&self, family: AddressFamily) -> Result<Vec<RuleMessage>, NetlinkError> {
        dump("rules", || {
            self.handle.rule().dump().match_family(family).execute()
        })
        .await
    }

    pub(super) async fn message(&self, route: &Route) -> Result<RouteMessage, NetlinkError> {
        let index = self.link(&route.link).await?.index;
        Ok(match (route.destination, route.gateway) {
            (IpNet::V4(net), gateway) => {
                let builder = RouteMessageBuilder::<Ipv4Addr>::new_static()
                    .destination_prefix(net.addr(), net.prefix_len())
                    .output_interface(index);
                match gateway {
                    Some(IpAddr::V4(gateway)) => builder.gateway(gateway).onlink(),
                    _ => builder.scope(RouteScope::Link),
                }
                .build()
            }
            (IpNet::V6(net), gateway) => {
                let builder = RouteMessageBuilder::<Ipv6Addr>::new_static()
                    .destination_prefix(net.addr(), net.prefix_len())
                    .output_interface(index);
                match gateway {
                    Some(IpAddr::V6(gateway)) => builder.gateway(gateway),
                    _ => builder,
                }
                .build()
            }
        })
    }
}

impl std::fmt::Display for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.gateway {
            Some(gateway) => write!(f, "route {} via {gateway} dev {}", self.destination, self.link),
            None => write!(f, "route {} dev {}", self.destination, self.link),
        }
    }
}

/// ID of the main routing table (`RT_TABLE_MAIN`).
const MAIN_TABLE: u8 = 254;
/// ID of the routing table for local addresses (`RT_TABLE_LOCAL`).
const LOCAL_TABLE: u32 = 255;

fn read_route(message: &RouteMessage, name: &impl Fn(u32) -> Option<String>) -> Option<Route> {
    if message.header.table != MAIN_TABLE {
        return None;
    }
    let is_ipv6 = message.header.address_family == AddressFamily::Inet6;
    let mut destination = if is_ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    };
    let (mut gateway, mut link) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => destination = read_address(address)?,
            RouteAttribute::Gateway(address) => gateway = read_address(address),
            RouteAttribute::Oif(index) => link = name(*index),
            _ => {}
        }
    }
    let destination = IpNet::new(destination, message.header.destination_prefix_length).ok()?;
    Some(Route {
        destination,
        gateway,
        link: link?,
    })
}

fn read_local_route(message: &RouteMessage) -> Option<(Ipv4Net, u32)> {
    let (mut destination, mut link) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = Some(*address),
            RouteAttribute::Oif(index) => link = Some(*index),
            _ => {}
        }
    }
    Ipv4Net::new(destination?, message.header.destination_prefix_length)
        .ok()
        .zip(link)
}

fn read_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    }
}

//! Policy routing rule that blocks non-root users from sending to the overlay's UDP port.
//!
//! Other nodes accept such datagrams as this node's tunnel traffic. The `uplink_egress` program drops them, so the rule
//! is needed only where they can avoid that program. Any rule slows down all route lookups until the next reboot.

use netlink_packet_route::route::{
    RouteAttribute, RouteMessage, RouteNextHop, RouteNextHopAttribute, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange, RuleUidRange};
use netlink_packet_route::{AddressFamily, IpProtocol};

use super::{Netlink, NetlinkError, dump_first};
use crate::interface_names;

/// Priority of the routing rule that lets only root send to the overlay's UDP port. The kernel evaluates this rule
/// after the lookup in the `local` table (priority 0) and before the lookup in the `main` table (priority 32766).
const PRIORITY: u32 = 4789;

/// Maximum number of routes to inspect. A node with more routes gets the rule, so that they are not listed again.
const MAX_ROUTES: usize = 1024;

impl Netlink {
    /// Prohibits non-root users from sending UDP datagrams to `port` on other hosts, if the programs on `uplinks` could
    /// miss such a datagram. An existing restriction stays, because removing it would not restore the kernel's faster
    /// lookups. `None` removes the restriction. Packets that the kernel generates count as root's.
    pub async fn restrict_port_to_root(
        &self,
        port: Option<u16>,
        uplinks: &[String],
    ) -> Result<(), NetlinkError> {
        let refused = |error| {
            NetlinkError::new(
                "update the routing rule that lets only root send to the overlay's UDP port".to_owned(),
                error,
            )
        };
        let rules = self.list_rules(AddressFamily::Inet).await?;
        let present: Vec<u16> = rules.iter().filter_map(port_of).collect();
        for old in present.iter().filter(|old| Some(**old) != port) {
            self.handle
                .rule()
                .del(root_only_rule(*old))
                .execute()
                .await
                .map_err(refused)?;
        }
        if let Some(port) = port.filter(|port| !present.contains(port))
            && self.can_avoid_uplinks(uplinks).await.unwrap_or(true)
        {
            let request = self.handle.rule().add(root_only_rule(port));
            request.execute().await.map_err(refused)?;
        }
        Ok(())
    }

    /// Returns whether IPsec or a route in any table can hide a datagram from the programs on `uplinks`. Returns `None`
    /// if that is unknown.
    async fn can_avoid_uplinks(&self, uplinks: &[String]) -> Option<bool> {
        let mut indexes = Vec::new();
        for name in uplinks {
            indexes.extend(self.find_link(name).await.ok()?.map(|link| link.index));
        }
        let request = || {
            self.handle
                .route()
                .dump()
                .match_family(AddressFamily::Inet)
                .execute()
        };
        let routes = dump_first(MAX_ROUTES + 1, "routes", request).await.ok()?;
        let is_avoided = routes.iter().any(|route| avoids_uplinks(route, &indexes));
        Some(is_avoided || routes.len() > MAX_ROUTES || self.has_ipsec_policies())
    }
}

/// Returns whether `route` encapsulates packets, or leads to a gateway on an interface that is not in `uplinks`. A route
/// without a gateway does not count, because a socket that is bound to its interface bypasses the rule.
fn avoids_uplinks(route: &RouteMessage, uplinks: &[u32]) -> bool {
    let encapsulates = route
        .attributes
        .iter()
        .any(|it| matches!(it, RouteAttribute::EncapType(_)));
    let is_plain = |hop: &RouteNextHop| {
        !hop.attributes
            .iter()
            .any(|it| matches!(it, RouteNextHopAttribute::EncapType(_)))
    };
    let uses_uplinks = route.attributes.iter().any(|attribute| match attribute {
        RouteAttribute::Oif(index) => uplinks.contains(index),
        RouteAttribute::MultiPath(hops) => hops
            .iter()
            .all(|hop| uplinks.contains(&hop.interface_index) && is_plain(hop)),
        _ => false,
    });
    let is_direct = matches!(route.header.scope, RouteScope::Link | RouteScope::Host);
    route.header.kind == RouteType::Unicast && (encapsulates || !(is_direct || uses_uplinks))
}

fn root_only_rule(port: u16) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = AddressFamily::Inet;
    rule.header.action = RuleAction::Prohibit;
    rule.attributes = vec![
        RuleAttribute::Priority(PRIORITY),
        // In a routing rule, the input interface `lo` matches locally generated packets.
        RuleAttribute::IifName(interface_names::LOOPBACK.to_owned()),
        RuleAttribute::UidRange(RuleUidRange::new(1, u32::MAX - 1)),
        RuleAttribute::IpProtocol(IpProtocol::Udp),
        RuleAttribute::DestinationPortRange(RulePortRange::new(port, port)),
    ];
    rule
}

/// Returns the UDP port to which `rule` prohibits non-root users from sending. Returns `None` if this module did not
/// create the rule.
fn port_of(rule: &RuleMessage) -> Option<u16> {
    let port = rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::DestinationPortRange(range) => Some(range.start),
        _ => None,
    })?;
    let made = root_only_rule(port);
    let same = made
        .attributes
        .iter()
        .all(|attribute| rule.attributes.contains(attribute));
    (same && rule.header.action == made.header.action).then_some(port)
}

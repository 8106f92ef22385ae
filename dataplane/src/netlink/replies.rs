//! Routes the [`Replies`] of a task through an interface that does not have the default route.
//!
//! Three rules precede the main table. The first lets that table's other routes win, so that the reverse path filter still
//! refuses a client with an address from one of the task's networks. The others select the replies.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use netlink_packet_route::{AddressFamily, IpProtocol};

use super::{Netlink, NetlinkError, Route};
use crate::desired::Replies;
use crate::interface_names::LOOPBACK;

/// The routing table of the replies.
const TABLE: u8 = 101;

/// The priorities of the rules. A rule that a task adds without a priority precedes them.
const PRIORITIES: RangeInclusive<u32> = 32_001..=32_003;

impl Netlink {
    /// Sends `replies` along the default route `route`. `source` is the address of that route's interface.
    pub async fn route_replies(
        &self,
        source: IpAddr,
        route: &Route,
        replies: Replies,
    ) -> Result<(), NetlinkError> {
        let failed = |error| NetlinkError::new(format!("add {route} for the replies from {source}"), error);
        let mut message = self.message(route).await?;
        message.header.table = TABLE;
        self.handle
            .route()
            .replace(message)
            .execute()
            .await
            .map_err(failed)?;
        let wanted = rules(source, replies);
        let present = self.reply_rules(source).await?;
        for rule in wanted
            .iter()
            .filter(|rule| !present.iter().any(|it| is_same(it, rule)))
        {
            let request = self.handle.rule().add(rule.clone());
            request.execute().await.map_err(failed)?;
        }
        for rule in present
            .into_iter()
            .filter(|it| !wanted.iter().any(|rule| is_same(it, rule)))
        {
            self.handle.rule().del(rule).execute().await.map_err(failed)?;
        }
        Ok(())
    }

    /// Returns the gateway of the route that [`Self::route_replies`] has set for these arguments, if all of it is in place.
    pub async fn reply_gateway(
        &self,
        source: IpAddr,
        replies: Replies,
    ) -> Result<Option<IpAddr>, NetlinkError> {
        let wanted = rules(source, replies);
        let present = self.reply_rules(source).await?;
        if wanted.len() != present.len() || !wanted.iter().zip(&present).all(|(rule, it)| is_same(it, rule)) {
            return Ok(None);
        }
        Ok(self
            .list_routes(family(source))
            .await?
            .iter()
            .filter(|it| it.header.table == TABLE)
            .find_map(gateway))
    }

    /// Returns the rules with one of the [`PRIORITIES`] for the IP version of `source`, in their order.
    async fn reply_rules(&self, source: IpAddr) -> Result<Vec<RuleMessage>, NetlinkError> {
        let mut all = self.list_rules(family(source)).await?;
        let is_ours = |it: &RuleAttribute| matches!(it, RuleAttribute::Priority(priority) if PRIORITIES.contains(priority));
        all.retain(|rule| rule.attributes.iter().any(is_ours));
        Ok(all)
    }
}

fn family(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

fn gateway(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(address)) => Some((*address).into()),
        RouteAttribute::Gateway(RouteAddress::Inet6(address)) => Some((*address).into()),
        _ => None,
    })
}

/// Returns whether the `listed` rule is `wanted`. The kernel adds attributes with default values.
fn is_same(listed: &RuleMessage, wanted: &RuleMessage) -> bool {
    let has_ports = |rule: &RuleMessage| {
        rule.attributes
            .iter()
            .any(|it| matches!(it, RuleAttribute::SourcePortRange(_)))
    };
    has_ports(listed) == has_ports(wanted)
        && wanted.attributes.iter().all(|it| listed.attributes.contains(it))
}

fn rules(source: IpAddr, replies: Replies) -> Vec<RuleMessage> {
    let rule = |offset: u32, table, mut attributes: Vec<_>| {
        let mut rule = RuleMessage::default();
        rule.header.family = family(source);
        rule.header.action = RuleAction::ToTable;
        rule.header.table = table;
        attributes.push(RuleAttribute::Priority(PRIORITIES.start() + offset));
        rule.attributes = attributes;
        rule
    };
    let without_default = rule(
        0,
        RouteHeader::RT_TABLE_MAIN,
        vec![RuleAttribute::SuppressPrefixLen(0)],
    );
    let mut by_source = rule(1, TABLE, vec![RuleAttribute::Source(source)]);
    by_source.header.src_len = if source.is_ipv4() { 32 } else { 128 };
    let by_port = replies.udp_ports.map(|(start, end)| {
        // The input interface `lo` matches the task's own packets. A range cannot include the highest port.
        let mut attributes = vec![
            RuleAttribute::IifName(LOOPBACK.to_owned()),
            RuleAttribute::IpProtocol(IpProtocol::Udp),
        ];
        attributes.extend(
            (end < u16::MAX).then_some(RuleAttribute::SourcePortRange(RulePortRange::new(start, end))),
        );
        // A socket that has bound another address keeps its interface. IPv6 rules cannot match a missing source.
        attributes.extend(
            source
                .is_ipv4()
                .then_some(RuleAttribute::Source(Ipv4Addr::UNSPECIFIED.into())),
        );
        let mut by_port = rule(2, TABLE, attributes);
        by_port.header.src_len = if source.is_ipv4() { 32 } else { 0 };
        by_port
    });
    [without_default, by_source].into_iter().chain(by_port).collect()
}

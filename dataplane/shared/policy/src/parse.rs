//! Parses the values of the labels `mesh.allow`, `mesh.clients` and `mesh.egress`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::{DOMAIN_LABELS, INTERNET, Label, Peer, Ports, Rule};

/// Maximum number of rules in one network policy label, such as `mesh.allow`.
pub const RULES_MAX: usize = 1024;
/// Maximum number of rules for the same peer (service, subnet or domain) in one network policy label.
pub const RANGES_PER_PEER_MAX: usize = 15;
/// Maximum length in bytes of a service name, and of one label of a DNS name.
const NAME_MAX: usize = 63;
/// Maximum length of a DNS name in bytes (RFC 1035 section 2.3.4).
const DOMAIN_MAX: usize = 253;

/// The error returned when a rule is malformed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("rule {position} ({text:?}): {reason}")]
pub struct RuleError {
    /// Position of the rule in the label, starting at 1.
    pub position: usize,
    /// The rule, truncated to 64 characters.
    pub text: String,
    pub reason: RuleErrorKind,
}

/// The reason why a rule is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleErrorKind {
    #[error("the rule is empty; use \"none\" to allow nothing")]
    Empty,
    #[error("\"none\" cannot be combined with other rules")]
    NoneWithOthers,
    #[error("expected a host and port such as example.com:443, not a URL")]
    Url,
    #[error(
        "a rule has at most one port or port range; write an IPv6 subnet with a port as [2001:db8::/32]:443"
    )]
    SeveralColons,
    #[error("write an IPv4 address in its usual form, such as 203.0.113.7")]
    Mapped,
    #[error("invalid port; use a port or range from 1 to 65535, such as 443, 8000-8099 or 53/udp")]
    Port,
    #[error("expected a service name; addresses belong in mesh.clients")]
    AddressAsService,
    #[error("invalid service name; use NAME, /FULL_NAME or a prefix such as /monitor_*")]
    ServiceName,
    #[error("invalid address or subnet; use an address, or a subnet such as 203.0.113.0/24 or 2001:db8::/32")]
    Subnet,
    #[error("invalid destination; use a subnet, a DNS name or a wildcard such as *.example.com")]
    Destination,
    #[error("the subnet has host bits set; use {} or {}", .0.trunc(), .0.addr())]
    HostBits(IpNet),
    #[error("a wildcard must be followed by fewer than {DOMAIN_LABELS} DNS labels")]
    WildcardTooDeep,
    #[error("{0} has more than {RANGES_PER_PEER_MAX} rules; use a port range")]
    TooManyForPeer(Peer),
    #[error("a label can have at most {RULES_MAX} rules")]
    TooMany,
}

/// Parses a comma-separated list of rules, or `none`. Duplicates are removed.
///
/// `stack` is the name of the service's stack, or empty. A service name without a leading `/` is relative to that
/// stack. Fails if a rule is malformed, or if the list exceeds [`RULES_MAX`] or [`RANGES_PER_PEER_MAX`].
pub fn parse(label: Label, text: &str, stack: &str) -> Result<Vec<Rule>, RuleError> {
    let mut rules = Vec::new();
    if text.trim() == "none" {
        return Ok(rules);
    }
    let mut by_peer = BTreeMap::<Peer, Vec<Option<Ports>>>::new();
    for (position, text) in (1..).zip(text.split(',').map(str::trim)) {
        let error = |reason| RuleError {
            position,
            text: text.chars().take(64).collect(),
            reason,
        };
        let rule = rule(label, text, stack).map_err(error)?;
        let ranges = by_peer.entry(rule.peer.clone()).or_default();
        if ranges.contains(&rule.ports) {
            continue;
        }
        if ranges.len() == RANGES_PER_PEER_MAX {
            return Err(error(RuleErrorKind::TooManyForPeer(rule.peer)));
        }
        if rules.len() == RULES_MAX {
            return Err(error(RuleErrorKind::TooMany));
        }
        ranges.push(rule.ports);
        rules.push(rule);
    }
    Ok(rules)
}

fn rule(label: Label, text: &str, stack: &str) -> Result<Rule, RuleErrorKind> {
    let (peer, ports) = match text.split_once(':') {
        _ if text.is_empty() => return Err(RuleErrorKind::Empty),
        _ if text == "none" => return Err(RuleErrorKind::NoneWithOthers),
        Some((_, rest)) if rest.starts_with("//") => {
            return Err(RuleErrorKind::Url);
        }
        Some((_, rest)) if rest.contains(':') => split_ipv6(text)?,
        Some((peer, rest)) => (peer, Some(ports(rest)?)),
        None => (text, None),
    };
    let is_numeric = peer.contains(':')
        || peer
            .bytes()
            .all(|byte| byte.is_ascii_digit() || matches!(byte, b'.' | b'/'));
    let peer = match label {
        Label::Allow => service(peer, stack)?,
        Label::Egress if peer.eq_ignore_ascii_case(INTERNET) => Peer::Internet,
        Label::Egress if !is_numeric => domain(peer)?,
        Label::Clients | Label::Egress => subnet(peer)?,
    };
    Ok(Rule { peer, ports })
}

/// Splits a rule with several colons into its address or subnet and its ports. Ports require brackets, as in a URL.
fn split_ipv6(text: &str) -> Result<(&str, Option<Ports>), RuleErrorKind> {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((peer, "")) => Ok((peer, None)),
        Some((peer, rest)) => Ok((peer, Some(ports(rest.strip_prefix(':').unwrap_or_default())?))),
        None if subnet(text) == Err(RuleErrorKind::Subnet) => Err(RuleErrorKind::SeveralColons),
        None => Ok((text, None)),
    }
}

fn ports(text: &str) -> Result<Ports, RuleErrorKind> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    match (first.parse(), last.parse(), protocol) {
        (Ok(first @ 1..), Ok(last), "tcp" | "udp") if first <= last => Ok(Ports {
            first,
            last,
            udp: protocol == "udp",
        }),
        _ => Err(RuleErrorKind::Port),
    }
}

fn is_name(text: &str) -> bool {
    text.len() <= NAME_MAX
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

fn service(text: &str, stack: &str) -> Result<Peer, RuleErrorKind> {
    let name = match text.strip_prefix('/') {
        Some(full) => full.to_owned(),
        None if stack.is_empty() || text.is_empty() => text.to_owned(),
        None => format!("{stack}_{text}"),
    };
    match name.strip_suffix('*') {
        Some(prefix) if is_name(prefix) => Ok(Peer::ServicePrefix(prefix.to_owned())),
        None if is_name(&name) && !name.is_empty() => Ok(Peer::Service(name)),
        _ if subnet(text).is_ok() => Err(RuleErrorKind::AddressAsService),
        _ => Err(RuleErrorKind::ServiceName),
    }
}

fn subnet(text: &str) -> Result<Peer, RuleErrorKind> {
    let subnet = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    match subnet {
        Ok(IpNet::V6(subnet)) if subnet.addr().to_ipv4_mapped().is_some() => Err(RuleErrorKind::Mapped),
        Ok(subnet) if subnet == subnet.trunc() => Ok(Peer::Subnet(subnet)),
        Ok(subnet) => Err(RuleErrorKind::HostBits(subnet)),
        Err(_) => Err(RuleErrorKind::Subnet),
    }
}

fn domain(text: &str) -> Result<Peer, RuleErrorKind> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_valid = |name: &str| {
        name.len() <= DOMAIN_MAX && name.split('.').all(|label| is_name(label) && !label.is_empty())
    };
    match name.strip_prefix("*.") {
        _ if name == "*" => Ok(Peer::Subdomains(String::new())),
        Some(parent) if parent.split('.').count() >= DOMAIN_LABELS => Err(RuleErrorKind::WildcardTooDeep),
        Some(parent) if is_valid(parent) => Ok(Peer::Subdomains(parent.to_owned())),
        None if is_valid(&name) => Ok(Peer::Domain(name)),
        _ => Err(RuleErrorKind::Destination),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{domain_key, service_key};

    fn shown(label: Label, text: &str, stack: &str) -> String {
        let rules = parse(label, text, stack).unwrap();
        rules
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn rules_are_normalised() {
        let allow = "app:5432/tcp, app:5432,*:9000-9010/udp , /other";
        assert_eq!(
            shown(Label::Allow, allow, "shop"),
            "/shop_app:5432 /shop_*:9000-9010/udp /other"
        );
        assert_eq!(shown(Label::Allow, "app,*", ""), "/app /*");
        assert_eq!(
            shown(Label::Clients, "10.0.0.0/8:443,192.0.2.1/32", ""),
            "10.0.0.0/8:443 192.0.2.1"
        );
        assert_eq!(
            shown(Label::Egress, "API.example.com.:443,*.Example.org,*", ""),
            "api.example.com:443 *.example.org *"
        );
        assert_eq!(
            shown(Label::Egress, "Internet:443, internet.:443", ""),
            "internet:443 internet.:443"
        );
        assert_eq!(shown(Label::Egress, " none ", ""), "");
        let ipv6 = "[2001:DB8::/32]:53/udp, [2001:db8::1], ::/0, [2001:db8::2/128]:1-2";
        assert_eq!(
            shown(Label::Egress, ipv6, ""),
            "[2001:db8::/32]:53/udp 2001:db8::1 ::/0 [2001:db8::2]:1-2"
        );
    }

    #[test]
    fn malformed_rule_is_reported_with_its_position() {
        for (label, text, reason) in [
            (Label::Allow, "a,", "empty"),
            (Label::Allow, "a,none", "cannot be combined"),
            (Label::Allow, "a,b:0", "invalid port"),
            (Label::Allow, "a,b:9-8", "invalid port"),
            (Label::Allow, "a,b:80/sctp", "invalid port"),
            (Label::Allow, "a,b*c", "invalid service name"),
            (Label::Allow, "a,:80", "invalid service name"),
            (Label::Allow, "a,10.0.0.0/8", "mesh.clients"),
            (
                Label::Clients,
                "192.0.2.1,10.1.0.0/8",
                "use 10.0.0.0/8 or 10.1.0.0",
            ),
            (Label::Clients, "192.0.2.1,example.com", "invalid address"),
            (
                Label::Clients,
                "192.0.2.1,2001:db8::/32:443",
                "[2001:db8::/32]:443",
            ),
            (Label::Clients, "192.0.2.1,[2001:db8::1]443", "invalid port"),
            (Label::Clients, "192.0.2.1,::ffff:10.0.0.1", "usual form"),
            (Label::Allow, "a,2001:db8::1", "mesh.clients"),
            (Label::Egress, "a,https://b.com", "not a URL"),
            (Label::Egress, "a,10.0.0", "invalid address"),
            (Label::Egress, "a,api.*.com", "invalid destination"),
            (Label::Egress, "a,*.1.2.3.4.5.6.7.com", "fewer than 8"),
        ] {
            let error = parse(label, text, "shop").unwrap_err();
            assert!(
                error.position == 2 && error.reason.to_string().contains(reason),
                "{text}: {error}"
            );
        }
    }

    #[test]
    fn number_of_rules_is_limited() {
        let list = |rule: fn(usize) -> String| (1..2000).map(rule).collect::<Vec<_>>().join(",");
        let position = |text: String| parse(Label::Allow, &text, "").unwrap_err().position;
        assert_eq!(
            position(list(|port| format!("a:{port}"))),
            RANGES_PER_PEER_MAX + 1
        );
        assert_eq!(position(list(|number| format!("a{number}"))), RULES_MAX + 1);
    }

    fn matches(label: Label, rule: &str, key: [u8; 64]) -> bool {
        let (prefix, bits) = parse(label, rule, "").unwrap()[0].peer.key();
        (0..bits as usize).all(|bit| (prefix[bit / 8] ^ key[bit / 8]) & (0x80 >> (bit % 8)) == 0)
    }

    #[test]
    fn rule_keys_match_exact_and_wildcard_names() {
        let service = |rule, name| matches(Label::Allow, rule, service_key(name));
        assert!(
            service("web", "web") && service("web*", "web") && service("web*", "web2") && service("*", "a")
        );
        assert!(!service("web", "web2") && !service("web*", "we") && !matches(Label::Allow, "*", [0; 64]));
        let domain = |rule, name: &str| {
            matches(
                Label::Egress,
                rule,
                domain_key(name.rsplit('.').map(str::as_bytes)),
            )
        };
        assert!(domain("a.com", "A.com") && domain("*.a.com", "x.y.a.com") && domain("*", "com"));
        assert!(!domain("a.com", "x.a.com") && !domain("*.a.com", "a.com") && !domain("*.a.com", "x.ba.com"));
        let deep = "a.b.c.d.e.f.g.h.i.j";
        assert!(domain(deep, deep) && domain("*.d.e.f.g.h.i.j", deep));
        assert!(!domain(deep, "x.b.c.d.e.f.g.h.i.j") && !domain(deep, "ab.c.d.e.f.g.h.i.j"));
    }

    proptest! {
        #[test]
        fn rules_round_trip_through_display_and_parse(text in "[/*]?[a1.]{0,7}[*]?(:[189]{1,2}(-9[0-9])?(/udp)?)?") {
            for label in Label::ALL {
                for rule in parse(label, &text, "shop").unwrap_or_default() {
                    prop_assert_eq!(parse(label, &rule.to_string(), "other"), Ok(vec![rule]));
                }
            }
        }
    }
}

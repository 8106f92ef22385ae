//! Finds the observed traffic that a deployment would block, for `stack diff` and `stack deploy`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_api::engine::service::{PortConfig, ServiceSpec};
use mesh_api::human::{host_port, human_duration};
use mesh_api::label::{Mode, Rules};
use mesh_api::map::MapEdge;
use mesh_core::features::policy;
use mesh_model::object::Service;
use mesh_policy::{Label, Peer, Rule, domain_key, public_subnets, service_key};

/// A change of one policy label that can deny traffic which is allowed now.
#[derive(Debug)]
pub struct Restriction {
    service: String,
    label: Label,
    /// The enforced rules before the change, or `None` if all traffic passes.
    before: Option<Rules>,
    after: Rules,
}

/// The effect of a [`Restriction`] on an edge of the service map, with a description for the user.
#[derive(Debug, PartialEq, Eq)]
pub enum Impact {
    Blocked(String),
    /// The verdict depends on an address or name that the service map does not record.
    Unknown(String),
    /// The clients of a published port that is removed can use a new route to the same port of the service.
    Rerouted(String),
}

/// Returns the restrictions that result from changing a service from `old` to `new`. `default` is the cluster's policy.
pub fn restrictions(old: &Service, new: &Service, default: Mode) -> Vec<Restriction> {
    let enforced = |service: &Service, label: Label| {
        let policy = policy::of_service(service, default, &[label])?;
        Some(policy.list(label).filter(|list| !list.audit)?.rules.clone())
    };
    let restriction = |label: Label| {
        let before = enforced(old, label);
        let after = enforced(new, label)?;
        let is_narrower = before
            .as_ref()
            .is_none_or(|rules| rules.iter().any(|rule| !after.contains(rule)));
        is_narrower.then(|| Restriction {
            service: new.spec.name.to_string(),
            label,
            before,
            after,
        })
    };
    Label::ALL.into_iter().filter_map(restriction).collect()
}

impl Restriction {
    /// Returns the effect on `edge`, or `None` if its traffic still passes or did not pass before.
    pub fn impact(&self, edge: &MapEdge) -> Option<Impact> {
        let (label, owner) = match (edge.caller.kind.as_str(), edge.target.kind.as_str()) {
            ("outside" | "route", _) => (Label::Clients, &edge.target),
            (_, "external" | "other") => (Label::Egress, &edge.caller),
            _ => (Label::Allow, &edge.target),
        };
        let applies = label == self.label && owner.name == self.service && edge.caller != edge.target;
        if !applies
            || !edge.has_passed()
            || self
                .before
                .as_ref()
                .is_some_and(|rules| allows(rules, edge) == Some(false))
        {
            return None;
        }
        match allows(&self.after, edge) {
            Some(true) => None,
            Some(false) => Some(Impact::Blocked(describe(edge))),
            None => Some(Impact::Unknown(describe(edge))),
        }
    }
}

/// The specs of all services by name. The specs refer to networks by name.
pub type Specs = BTreeMap<String, ServiceSpec>;

fn networks(spec: &ServiceSpec) -> BTreeSet<&str> {
    spec.task_template
        .networks
        .iter()
        .flatten()
        .map(|it| it.target.as_str())
        .collect()
}

/// Returns the aliases of a service, each with its network.
fn aliases(spec: &ServiceSpec) -> BTreeSet<(&str, &str)> {
    let attachments = spec.task_template.networks.iter().flatten();
    attachments
        .flat_map(|it| {
            it.aliases
                .iter()
                .map(|alias| (it.target.as_str(), alias.as_str()))
        })
        .collect()
}

/// Returns the ports of `before` that `after` no longer publishes under the same number and to the same clients.
fn removed_ports<'a>(
    before: &'a ServiceSpec,
    after: &'a ServiceSpec,
) -> impl Iterator<Item = &'a PortConfig> {
    let ports = |spec: &'a ServiceSpec| spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    ports(before).filter(move |old| {
        !ports(after).any(|new| {
            (&new.protocol, new.published_port) == (&old.protocol, old.published_port)
                && (old.published_port != 0 || new.target_port == old.target_port)
                && (new.publish_mode != "host" || old.publish_mode == "host")
                && (!after.is_loopback_only(new) || before.is_loopback_only(old))
        })
    })
}

/// Returns whether changing a service from `before` to `after` removes a network, a published port or a route.
pub fn disconnects(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    !networks(before).is_subset(&networks(after)) || removed_ports(before, after).next().is_some() || {
        let kept = after.describe_routes();
        before.describe_routes().iter().any(|it| !kept.contains(it))
    }
}

/// Returns the effect on `edge` if the change from `before` to `after` removes its target, its published port or
/// route, or the last network that its two services share.
pub fn disconnection(before: &Specs, after: &Specs, edge: &MapEdge) -> Option<Impact> {
    let (old, new) = (before.get(&edge.target.name)?, after.get(&edge.target.name));
    let is_cut = if edge.caller.kind == "outside" {
        // A renamed service keeps its published ports.
        let is_taken_over = |port: &PortConfig| {
            new.is_none()
                && port.published_port != 0
                && after
                    .values()
                    .any(|heir| removed_ports(old, heir).all(|it| it != port))
        };
        removed_ports(old, new.unwrap_or(&ServiceSpec::default())).any(|port| {
            port.target_port == u32::from(edge.port) && port.protocol == edge.protocol && !is_taken_over(port)
        })
    } else if edge.caller.kind == "route" {
        let (host, path) = edge
            .caller
            .name
            .split_at(edge.caller.name.find('/').unwrap_or(edge.caller.name.len()));
        let serves = |spec: &ServiceSpec| {
            let routing = spec.routing();
            routing
                .routes
                .iter()
                .any(|it| it.host.as_str() == host && it.path.strip(path).is_some())
                || (host == "*" && routing.fallback.is_some())
        };
        serves(old) && !after.values().any(serves)
    } else if let Some(new) = new {
        let shares = |specs: &Specs, target| {
            Some(!networks(specs.get(&edge.caller.name)?).is_disjoint(&networks(target)))
        };
        shares(before, old)? && !shares(after, new)?
    } else {
        // A renamed service can keep its old name as an alias.
        after
            .values()
            .all(|heir| aliases(heir).is_disjoint(&aliases(old)))
    };
    if !is_cut || !edge.target.is_service() || !edge.has_passed() {
        return None;
    }
    let has_route = |spec: &ServiceSpec| spec.routing().ports().any(|port| port == edge.port);
    let is_rerouted = edge.caller.kind == "outside"
        && edge.protocol == "tcp"
        && new.is_some_and(has_route)
        && !has_route(old);
    Some(if is_rerouted {
        Impact::Rerouted(describe(edge))
    } else {
        Impact::Blocked(describe(edge))
    })
}

fn describe(edge: &MapEdge) -> String {
    let used = match edge
        .traffic
        .idle_seconds
        .and_then(|seconds| u32::try_from(seconds).ok())
    {
        _ if edge.traffic.open != 0 => "in use now".to_owned(),
        Some(seconds) => format!("last used {} ago", human_duration(seconds.into()).to_lowercase()),
        None => "used since meshd started".to_owned(),
    };
    format!(
        "{} -> {}, {used}",
        edge.caller.name,
        host_port(&edge.target.name, edge.port_name())
    )
}

/// Returns whether `rules` allow the traffic of `edge`, or `None` if the edge has too little detail to decide.
fn allows(rules: &[Rule], edge: &MapEdge) -> Option<bool> {
    if edge.target.kind == "other" {
        return None;
    }
    let has_port = |rule: &&Rule| {
        rule.ports
            .is_none_or(|ports| ports.contains(edge.port, edge.protocol == "udp"))
    };
    // An external target lists all names that share its address, and the caller may need any of them.
    let mut verdicts = edge.target.name.split(',').map(|target| {
        let found: Vec<_> = rules
            .iter()
            .filter(has_port)
            .map(|rule| covers(&rule.peer, edge, target))
            .collect();
        let is_allowed = found.contains(&Some(true));
        (is_allowed || !found.contains(&None)).then_some(is_allowed)
    });
    let first = verdicts.next()?;
    if verdicts.all(|verdict| verdict == first) {
        first
    } else {
        None
    }
}

/// Returns whether `peer` covers the other end of `edge`, or `None` if that end's address is needed but unknown. Names
/// are compared by the keys that the eBPF programs look up.
fn covers(peer: &Peer, edge: &MapEdge, target: &str) -> Option<bool> {
    let address = target.parse::<IpAddr>().ok();
    let key = match peer {
        // The IP version is unknown too. Tasks prefer IPv4.
        Peer::Subnet(subnet) if subnet.prefix_len() == 0 && address.is_none() => {
            return subnet.addr().is_ipv4().then_some(true);
        }
        Peer::Subnet(subnet) => return address.map(|address| subnet.contains(&address)),
        Peer::Internet => {
            let address = address?;
            return Some(public_subnets().iter().any(|subnet| subnet.contains(&address)));
        }
        Peer::Service(_) | Peer::ServicePrefix(_) if edge.caller.is_service() => {
            service_key(&edge.caller.name)
        }
        Peer::Domain(_) | Peer::Subdomains(_) if address.is_none() => {
            domain_key(target.rsplit_terminator('.').map(str::as_bytes))
        }
        _ => return Some(false),
    };
    let (prefix, bits) = peer.key();
    Some((0..bits as usize).all(|bit| (prefix[bit / 8] ^ key[bit / 8]) & (0x80_u8 >> (bit % 8)) == 0))
}

#[cfg(test)]
mod tests {
    use mesh_api::label::{ALLOW, CLIENTS, EGRESS, HTTP, POLICY};
    use mesh_api::map::{EdgeTraffic, MapParty};
    use mesh_core::testing::{VirtualCluster, service_spec};

    use super::*;

    /// `(KIND)` has the kind `KIND`, a name with a dot is external, and any other name is a service.
    fn party(name: &str) -> MapParty {
        let kind = name.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
        let otherwise = if name.contains('.') { "external" } else { "service" };
        MapParty {
            kind: kind.unwrap_or(otherwise).to_owned(),
            name: name.to_owned(),
            stack: String::new(),
        }
    }

    fn edge(caller: &str, target: &str, port: u16) -> MapEdge {
        MapEdge {
            caller: party(caller),
            target: party(target),
            port,
            protocol: "tcp".to_owned(),
            traffic: EdgeTraffic {
                opened: 60,
                ..EdgeTraffic::default()
            },
        }
    }

    fn denied_edge(caller: &str, target: &str, port: u16) -> MapEdge {
        MapEdge {
            traffic: EdgeTraffic {
                denied: 3,
                ..EdgeTraffic::default()
            },
            ..edge(caller, target, port)
        }
    }

    #[test]
    fn route_that_replaces_port_blocks_nothing() {
        let text =
            r#"{"EndpointSpec": {"Ports": [{"Protocol": "tcp", "PublishedPort": 8080, "TargetPort": 80}]}}"#;
        let before = [(
            "web".to_owned(),
            mesh_api::decode::decode(text.as_bytes()).unwrap(),
        )]
        .into();
        let impact = |route: &str| {
            let mut spec = ServiceSpec::default();
            spec.labels.insert(HTTP.to_owned(), route.to_owned());
            disconnection(
                &before,
                &[("web".to_owned(), spec)].into(),
                &edge("(outside)", "web", 80),
            )
        };
        assert!(matches!(impact("shop.example:80"), Some(Impact::Rerouted(_))));
        assert!(matches!(impact("shop.example:81"), Some(Impact::Blocked(_))));
    }

    #[test]
    fn removed_network_or_port_is_reported() {
        let specs = |network: &str, published: u16, target: u16| -> Specs {
            let spec = |network: &str| {
                let text = format!(
                    r#"{{"TaskTemplate": {{"Networks": [{{"Target": "{network}"}}]}}, "EndpointSpec":
                    {{"Ports": [{{"Protocol": "tcp", "PublishedPort": {published}, "TargetPort": {target}}}]}}}}"#
                );
                mesh_api::decode::decode(text.as_bytes()).unwrap()
            };
            [("app".to_owned(), spec(network)), ("db".to_owned(), spec("back"))].into()
        };
        let before = specs("back", 8080, 80);
        let (mut private, mut in_host_mode) = (before.clone(), before.clone());
        for (private, in_host_mode) in private.values_mut().zip(in_host_mode.values_mut()) {
            private
                .labels
                .insert("mesh.loopback-ports".to_owned(), "8080/tcp".to_owned());
            in_host_mode.endpoint_spec.as_mut().unwrap().ports[0].publish_mode = "host".to_owned();
        }
        for (after, expected) in [
            (Specs::new(), [true, true]),
            ([("new".to_owned(), before["db"].clone())].into(), [true, false]),
        ] {
            let found = ["app", "(outside)"]
                .map(|caller| disconnection(&before, &after, &edge(caller, "db", 80)).is_some());
            assert_eq!(
                found,
                expected,
                "db is removed, and these services remain: {:?}",
                after.keys()
            );
        }
        let mut aliased = before.clone();
        let db = aliased.get_mut("db").unwrap();
        db.task_template.networks.as_mut().unwrap()[0]
            .aliases
            .push("db".to_owned());
        let renamed = [("new".to_owned(), db.clone())].into();
        assert!(disconnection(&aliased, &renamed, &edge("app", "db", 80)).is_none());
        for (after, expected) in [
            (specs("back", 8080, 81), [false, false]),
            (specs("back", 8081, 80), [false, true]),
            (private, [false, true]),
            (in_host_mode, [false, true]),
            (specs("front", 8080, 80), [true, false]),
            (specs("back", 8081, 81), [false, true]),
        ] {
            let found = ["app", "(outside)"]
                .map(|caller| disconnection(&before, &after, &edge(caller, "db", 80)).is_some());
            assert_eq!(found, expected, "{after:?}");
            assert_eq!(
                disconnects(&before["app"], &after["app"]),
                expected.contains(&true)
            );
        }
    }

    #[test]
    fn only_newly_denied_traffic_is_reported() {
        let mut cluster = VirtualCluster::new(1, 1);
        let id = cluster.create_service(service_spec("db", 1)).unwrap();
        for (key, before, after, traffic, expected) in [
            (ALLOW, "app, worker", "app", edge("worker", "db", 80), "blocked"),
            (ALLOW, "app", "app:80/udp", edge("app", "db", 80), "blocked"),
            (ALLOW, "app", "", edge("app", "db", 80), "blocked"),
            (ALLOW, "app", "a*:80", edge("app", "db", 80), ""),
            (ALLOW, "app", "none", edge("worker", "db", 80), ""),
            (ALLOW, "*", "none", edge("db", "db", 80), ""),
            (ALLOW, "*", "none", denied_edge("app", "db", 80), ""),
            (
                POLICY,
                "audit",
                "enforce",
                edge("(container)", "db", 80),
                "blocked",
            ),
            (CLIENTS, "", "none", edge("(outside)", "db", 80), "blocked"),
            (CLIENTS, "", "192.0.2.1", edge("(outside)", "db", 80), "unknown"),
            (EGRESS, "", "*.example.com", edge("db", "a.example.com", 80), ""),
            (
                EGRESS,
                "",
                "*.example.com",
                edge("db", "example.com", 80),
                "blocked",
            ),
            (
                EGRESS,
                "",
                "a.example",
                edge("db", "a.example,b.example", 80),
                "unknown",
            ),
            (EGRESS, "", "10.0.0.0/8", edge("db", "10.0.0.1", 80), ""),
        ] {
            let [old, new] = [before, after].map(|value| {
                let mut service = Service::clone(cluster.store.service(id).unwrap());
                let label = (!value.is_empty()).then(|| (key.to_owned(), value.to_owned()));
                service.spec.labels.extend(label);
                service
            });
            let found = match restrictions(&old, &new, Mode::Deny)
                .iter()
                .find_map(|it| it.impact(&traffic))
            {
                Some(Impact::Blocked(_)) => "blocked",
                Some(Impact::Unknown(_)) => "unknown",
                Some(Impact::Rerouted(_)) => "rerouted",
                None => "",
            };
            assert_eq!(found, expected, "{key} from {before} to {after}: {traffic:?}");
        }
    }
}

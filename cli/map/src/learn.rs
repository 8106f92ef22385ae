//! Derives the labels `mesh.allow` and `mesh.egress` from observed traffic, for `meshctl policy learn`.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::human::{host_port, human_duration, printable};
use mesh_api::map::{MapEdge, MapParty, ServiceMap};
use mesh_policy::{Label, Peer};

use crate::summary::{Summary, edge_name, short_name};

/// The network policy that [`labels`] has derived from observed traffic.
#[derive(Debug, PartialEq, Eq)]
pub struct Learned {
    /// The YAML text of a Compose override file that adds the network policy labels to the stack's services. The text
    /// starts with `notes` as YAML comments.
    pub file: String,
    /// Sentences for the user, about how long the traffic was observed and about what the labels do not cover.
    pub notes: Vec<String>,
}

/// Quotes `text` as a YAML string that Compose does not interpolate.
fn quote(text: &str) -> String {
    serde_json::Value::from(text.replace('$', "$$")).to_string()
}

/// Returns the labels that allow exactly the traffic in `map` for `services`, which are the services of `stack`.
/// `window` is the period that `map` covers in seconds, or `None` for the whole time since meshd started.
pub fn labels(stack: &str, services: &[String], map: &ServiceMap, window: Option<u64>) -> Learned {
    let seconds = map.observed_seconds.min(window.unwrap_or(u64::MAX));
    let period = human_duration(i64::try_from(seconds).unwrap_or(i64::MAX)).to_lowercase();
    let observed = format!(
        "The traffic was observed for {period}. Anything else will be denied, including UDP flows that were idle."
    );
    let mut notes: Vec<_> = map
        .warnings
        .iter()
        .map(|warning| format!("The labels may be incomplete: {warning}."))
        .collect();
    let mut rules = BTreeMap::<(&str, Label), BTreeSet<String>>::new();
    let is_member = |party: &MapParty| party.is_service() && services.contains(&party.name);
    for edge in &map.edges {
        let MapEdge { caller, target, .. } = edge;
        let Summary { port, problems, .. } = Summary::of(edge);
        let name = edge_name(edge);
        if matches!(caller.kind.as_str(), "outside" | "route") || caller == target {
            // No rule is needed. `mesh.allow` does not restrict published ports, routes or traffic within one service.
        } else if target.kind == "other" {
            notes.push(format!(
                "Not covered: {} has contacted too many destinations to list them all.",
                caller.name
            ));
        } else if !edge.has_passed() && problems.is_empty() {
            notes.push(format!(
                "Not allowed, because the target never replied: {name}. Add a rule if it is one-way traffic."
            ));
        } else if !edge.has_passed() {
            notes.push(format!(
                "Not allowed, because it never succeeded: {name} ({problems})."
            ));
        } else if target.kind == "external" {
            // A client of an SRV record needs the record's name as well as the host's.
            let has_srv = target.name.split(',').any(|peer| peer.starts_with('_'));
            if target.name.contains(',') && !has_srv {
                notes.push(format!(
                    "Several names share one address. Remove those that are not needed: {name}."
                ));
            }
            // `Peer` escapes a host name that is also a keyword.
            let peers = target
                .name
                .split(',')
                .map(|peer| host_port(&Peer::Domain(peer.to_owned()).to_string(), &port));
            rules
                .entry((&caller.name, Label::Egress))
                .or_default()
                .extend(peers);
        } else if is_member(target) && caller.is_service() {
            let short = short_name(caller, stack);
            let peer = if short == caller.name {
                format!("/{short}")
            } else {
                short.to_owned()
            };
            rules
                .entry((&target.name, Label::Allow))
                .or_default()
                .insert(format!("{peer}:{port}"));
        } else if is_member(target) {
            notes.push(format!(
                "Not covered, because a rule cannot name a standalone container: {name}."
            ));
        } else {
            notes.push(format!(
                "Not covered, because the target is not in the stack now: {name}."
            ));
        }
    }
    let mut lines = vec!["services:".to_owned()];
    for service in services.iter().collect::<BTreeSet<_>>() {
        let Some(short) = service
            .strip_prefix(stack)
            .and_then(|rest| rest.strip_prefix('_'))
        else {
            notes.push(format!(
                "Not covered, because its name does not start with the stack's: {service}."
            ));
            continue;
        };
        lines.push(format!("  {}:\n    deploy:\n      labels:", quote(short)));
        for label in [Label::Allow, Label::Egress] {
            let list = rules
                .remove(&(service, label))
                .map(|rules| Vec::from_iter(rules).join(", "));
            let list = list.unwrap_or_else(|| "none".to_owned());
            if let Err(error) = mesh_policy::parse(label, &list, stack) {
                notes.push(format!(
                    "Edit {} of {service} before you deploy it: {error}.",
                    label.key()
                ));
            }
            lines.push(format!("        {}: {}", label.key(), quote(&list)));
        }
    }
    notes.insert(0, observed);
    let comments = notes.iter().map(|note| format!("# {}", printable(note)));
    let file: Vec<_> = ["# Network policy from `meshctl policy learn`.".to_owned()]
        .into_iter()
        .chain(comments)
        .chain(lines)
        .collect();
    Learned {
        file: file.join("\n") + "\n",
        notes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{denied_edge, edge};

    #[test]
    fn learned_labels_allow_only_successful_traffic() {
        let mut one_way = edge("shop_web", "shop_db", 8125);
        one_way.traffic.received = 0;
        let udp = |edge| MapEdge {
            protocol: "udp".to_owned(),
            ..edge
        };
        let mut denied_datagrams = udp(denied_edge("shop_web", "shop_db", 53));
        denied_datagrams.traffic.opened = 1;
        let edges = vec![
            edge("(outside)", "shop_web", 80),
            edge("(container)", "shop_db", 5432),
            edge("shop_web", "shop_db", 5432),
            edge("shop_db", "shop_db", 5433),
            edge("shop_web", "a.example,b.example", 443),
            udp(edge("shop_web", "10.8.0.1", 514)),
            udp(edge("ops_backup", "shop_db", 69)),
            edge("shop_web", "ops_mail", 25),
            denied_edge("shop_db", "shop_web", 80),
            denied_datagrams,
            udp(one_way),
            edge("shop_db", "(other)", 0),
        ];
        let map = ServiceMap {
            methods: Vec::new(),
            observed_seconds: 7300,
            edges,
            warnings: vec!["node n2 is down".to_owned()],
            tasks: Vec::new(),
            skews: Vec::new(),
        };
        let services = ["shop_web", "shop_db"].map(str::to_owned);
        let Learned { file, notes } = labels("shop", &services, &map, None);
        let expected = r#"
services:
  "db":
    deploy:
      labels:
        mesh.allow: "/ops_backup:69/udp, web:5432"
        mesh.egress: "none"
  "web":
    deploy:
      labels:
        mesh.allow: "none"
        mesh.egress: "10.8.0.1:514/udp, a.example:443, b.example:443"
"#;
        assert!(file.ends_with(expected), "{file}");
        let topics = [
            "2 hours",
            "n2",
            "(container)",
            "Several names",
            "ops_mail:25",
            "shop_web:80",
            "53/udp",
            "one-way",
            "too many",
        ];
        assert_eq!(notes.len(), topics.len(), "{notes:#?}");
        assert!(
            notes.iter().zip(topics).all(|(note, topic)| note.contains(topic)),
            "{notes:#?}"
        );
        assert!(notes[0].contains("UDP flows that were idle"));
        assert!(labels("shop", &services, &map, Some(300)).notes[0].contains("5 minutes"));
    }
}

//! Tests for parsing placement constraints and preferences, and for matching them against nodes.

use mesh_model::id::NodeId;
use mesh_model::object::Node;
use mesh_model::spec::{Constraint, ConstraintKey, SpreadPreference};
use mesh_model::time::Timestamp;

use crate::command;
use crate::store::Store;
use crate::testing::{Seeded, init_request};

fn node() -> Node {
    let mut request = init_request();
    request.node.spec.labels = [("zone".to_owned(), "a".to_owned())].into();
    request.node.description.engine.runtime = Some("docker".to_owned());
    let mut store = Store::default();
    let begin = command::init_cluster(&store, request, Timestamp(1), &mut Seeded(1)).unwrap();
    store.apply(1, &begin).unwrap();
    Node::clone(store.node(NodeId::from_bits(1)).unwrap())
}

#[test]
fn constraints_match_node_attributes() {
    let node = node();
    for (text, fulfilled) in [
        ("node.id==0000000000000000000000001", true),
        ("node.id != 0000000000000000000000001", false),
        ("node.hostname==N1", true),
        ("node.role==MANAGER", true),
        ("node.role!=worker", true),
        ("node.ip==172.16.0.1", true),
        ("node.ip==172.16.0.0/16", true),
        ("node.ip!=172.17.0.0/16", true),
        ("node.platform.os == linux", true),
        ("node.platform.arch==aarch64", false),
        ("node.labels.zone==a", true),
        ("node.labels.zone==A", true),
        ("node.labels.Zone==a", false),
        ("NODE.LABELS.zone==a", true),
        ("node.labels.none==a", false),
        ("node.labels.none!=a", true),
        ("engine.labels.runtime==docker", true),
    ] {
        let constraint: Constraint = text.parse().unwrap();
        assert_eq!(constraint.matches(&node), fulfilled, "{text}");
        assert_eq!(constraint.to_string(), text);
        assert_eq!(
            text.replace(' ', "").parse(),
            Ok(constraint),
            "whitespace is ignored"
        );
    }
}

#[test]
fn parse_rejects_malformed_constraints() {
    let long = format!("node.labels.a=={}", "x".repeat(300));
    for text in [
        "",
        "node.id",
        "node.id=a",
        "==a",
        "node.id==",
        "node.id== ",
        "node.name==a",
        "node.labels.==a",
        "node.labels.a b==c",
        "node.role==boss",
        "node.ip==here",
        "node.labels.a==b;c",
        "labels.a==b",
        &long,
        &format!("node.id=={}a", " ".repeat(2_000)),
    ] {
        assert!(text.parse::<Constraint>().is_err(), "{text}");
    }
    assert_eq!(
        "nodes==1".parse::<Constraint>().unwrap_err().to_string(),
        "invalid placement key \"nodes\": use node.id, node.hostname, node.ip, node.role, node.platform.os, \
         node.platform.arch, node.labels.KEY or engine.labels.KEY"
    );
}

#[test]
fn spread_preference_must_refer_to_a_node_attribute() {
    let zone = SpreadPreference {
        descriptor: ConstraintKey::NodeLabel("zone".to_owned()),
        is_bare_label: false,
    };
    assert_eq!("spread=node.labels.zone".parse(), Ok(zone.clone()));
    assert_eq!("node.labels.zone".parse(), Ok(zone.clone()));
    let bare: SpreadPreference = "spread=zone".parse().unwrap();
    assert_eq!(
        (&bare.descriptor, bare.to_string().as_str()),
        (&zone.descriptor, "zone")
    );
    // The parser accepts `spread=node.id`. The preference is redundant, because the scheduler spreads tasks across
    // nodes by default.
    let node = SpreadPreference {
        descriptor: ConstraintKey::NodeId,
        is_bare_label: false,
    };
    assert_eq!("spread=node.id".parse(), Ok(node));
    for text in ["spread=node.label.zone", "binpack=node.labels.zone", "spread="] {
        assert!(text.parse::<SpreadPreference>().is_err(), "{text}");
    }
}

//! Tests that a setting which restricts access is applied or refused, and that no input is dropped silently.

use mesh_api::label::{ALLOW, LOOPBACK_PORTS};

use super::{assert_errors, context, error_message, merged, read};
use crate::dotenv::{self, SyntaxError};
use crate::variables::Variables;

const BRIDGE: &str = "com.docker.network.bridge";

fn label(text: &str, key: &str) -> Option<String> {
    read(&[text]).unwrap().stack("shop", &context()).unwrap().services[0]
        .labels
        .get(key)
        .cloned()
}

fn with_networks(networks: &str) -> String {
    format!("services: {{web: {{image: a, ports: ['80:80'], networks: [a, b]}}}}\nnetworks: {networks}")
}

#[test]
fn ports_that_docker_keeps_private_are_loopback_ports() {
    let bound = format!("{{a: , b: {{driver_opts: {{{BRIDGE}.host_binding_ipv4: 127.0.0.1}}}}}}");
    for (networks, expected) in [
        ("{a: {internal: true}, b: {internal: true}}", Some("80/tcp")),
        ("{a: {internal: true}, b: }", None),
        (&bound, Some("80/tcp")),
    ] {
        assert_eq!(
            label(&with_networks(networks), LOOPBACK_PORTS).as_deref(),
            expected,
            "{networks}"
        );
    }
}

#[test]
fn loopback_network_also_restricts_the_stacks_that_join_it() {
    let own = with_networks(&format!(
        "{{a: , b: {{driver_opts: {{{BRIDGE}.host_binding_ipv4: 127.0.0.1}}}}}}"
    ));
    let networks = read(&[&own]).unwrap().stack("shop", &context()).unwrap().networks;
    let mut context = context();
    let bound = networks
        .into_iter()
        .filter(|it| crate::is_loopback_network(&it.labels));
    context.deployed.loopback_networks = bound.map(|it| it.name).collect();
    for (name, expected) in [("shop_a", None), ("shop_b", Some("80/tcp"))] {
        let other = with_networks(&format!("{{a: , b: {{external: true, name: {name}}}}}"));
        let stack = read(&[&other]).unwrap().stack("blog", &context).unwrap();
        assert_eq!(
            stack.services[0].labels.get(LOOPBACK_PORTS).map(String::as_str),
            expected,
            "{name}"
        );
    }
}

#[test]
fn other_restrictions_are_refused_with_advice() {
    for (option, advice) in [
        ("host_binding_ipv4: 10.8.0.1", "mesh.clients"),
        ("enable_icc: 'false'", "mesh.allow=none"),
        ("enable_ip_masquerade: 'false'", "make the network internal"),
    ] {
        let message = error_message(&with_networks(&format!(
            "{{a: , b: {{driver_opts: {{{BRIDGE}.{option}}}}}}}"
        )));
        assert!(message.contains(advice), "{message}");
    }
    assert_errors(&[("@userns_mode: auto", "4: services.web.userns_mode: not supported")]);
    assert!(error_message("@ports: ['10.8.0.1:80:80']").contains("mesh.clients"));
}

#[test]
fn service_labels_work_under_labels() {
    assert_eq!(
        label("@labels: {mesh.allow: none}", ALLOW).as_deref(),
        Some("none")
    );
}

#[test]
fn tags_in_flow_mappings_and_anchors_with_dots_are_read() {
    read(&["services: {web: {ports: !reset, image: a}}"]).unwrap();
    read(&["x-base: &base.v1 {image: a}\nservices: {web: *base.v1}"]).unwrap();
}

#[test]
fn flow_collections_can_end_in_any_column() {
    for text in [
        "@command: [\n  a,\n]",
        "services:\n  web:\n    image: a\n    command: [\n  a\n]",
        "{\n\t\"services\": {\n\t\t\"web\": {\"image\": \"a\"}\n\t}\n}",
    ] {
        read(&[text]).expect(text);
    }
}

#[test]
fn lone_dash_in_a_flow_list_is_text() {
    assert_eq!(
        merged(&["@command: [ä, -, 'a -,', -]"]),
        merged(&["@command: [ä, '-', 'a -,', '-']"])
    );
}

#[test]
fn errors_name_the_limits_of_nesting() {
    let variables = format!("x-a: {}{}", "${A:-".repeat(100), "}".repeat(100));
    assert!(error_message(&variables).contains("more than 16 levels"));
    assert!(error_message(&format!("x-a: {}", "[".repeat(5000))).contains("more than 100 levels"));
}

#[test]
fn block_scalar_at_the_end_of_a_file_gains_no_newline() {
    let text = "services:\n  web:\n    image: a\n    labels:\n      mesh.allow: |\n        none";
    assert_eq!(label(text, ALLOW).as_deref(), Some("none"));
}

#[test]
fn environment_file_loses_no_text() {
    let none = Variables::new();
    let mut unset = Vec::new();
    let mut parse = |text| dotenv::parse(text, &none, &none, &mut unset);
    assert!(matches!(
        parse("A=1\nB='x'y"),
        Err(SyntaxError::AfterQuote { line: 2 })
    ));
    assert!(matches!(
        parse("# \u{fffd}\nB=\u{fffd}"),
        Err(SyntaxError::Encoding { line: 2 })
    ));
    assert_eq!(parse("A='x' # y\nPW=pa$word").unwrap()["A"], "x");
    assert_eq!(unset, [2]);
}

//! Tests of the settings that give tasks the behaviour of `docker compose`.

use mesh_api::engine::container_spec::ContainerSpec;
use mesh_api::label::{OWN_NAMES, START_GRACE, UNTIL_EXIT};
use mesh_template::{Budget, Engine, Value, map_field};

use super::{Stack, context, error_message, read};

fn stack(text: &str) -> Stack {
    read(&[text]).unwrap().stack("shop", &context()).unwrap()
}

fn container(text: &str) -> ContainerSpec {
    stack(text)
        .services
        .remove(0)
        .task_template
        .container_spec
        .unwrap()
}

#[test]
fn restart_defaults_depend_only_on_restart_settings() {
    for (text, condition, until_exit, has_grace) in [
        ("@", Some("on-failure"), true, true),
        ("@mem_limit: 1g", Some("on-failure"), true, true),
        ("@restart: 'no'", Some("none"), true, true),
        ("@ports: [80]", Some("on-failure"), true, true),
        ("@labels: {mesh.https: 'a:80'}", Some("on-failure"), true, true),
        ("@restart: always", Some("any"), false, true),
        ("@deploy: {replicas: 1}", Some("on-failure"), true, true),
        (
            "@deploy: {update_config: {order: start-first}}",
            Some("on-failure"),
            true,
            true,
        ),
        ("@deploy: {labels: {mesh.schedule: manual}}", None, false, true),
        (
            "{version: '3.8', services: {web: {image: a}}}",
            None,
            false,
            false,
        ),
    ] {
        let policy = stack(text).services.remove(0).task_template.restart_policy;
        assert_eq!(policy.map(|it| it.condition).as_deref(), condition, "{text}");
        let labels = container(text).labels;
        assert_eq!(
            [UNTIL_EXIT, START_GRACE].map(|key| labels.contains_key(key)),
            [until_exit, has_grace],
            "{text}"
        );
    }
}

#[test]
fn own_names_omit_names_that_lead_elsewhere() {
    let text = "services:
      a: {image: a, container_name: box, extra_hosts: ['far:10.0.0.1'], networks: {default: {aliases: [all, far]}}}
      b: {image: a, networks: {default: {aliases: [all]}}}";
    assert_eq!(container(text).labels[OWN_NAMES], "a,box");
    assert!(
        !container("@deploy: {endpoint_mode: dnsrr}")
            .labels
            .contains_key(OWN_NAMES)
    );
}

#[test]
fn empty_entrypoint_clears_that_of_image() {
    assert_eq!(container("@entrypoint: []").command, [""]);
    for empty in ["[]", "''", "['']"] {
        let spec = container(&format!("@entrypoint: {empty}\ncommand: run it"));
        assert_eq!(spec.command, [""]);
        assert_eq!(spec.args, ["run", "it"]);
    }
}

#[test]
fn only_swarm_templates_are_rendered() {
    let file = |value: &str| format!("@environment: {{A: '{value}'}}");
    let engine = Engine::new(&Budget::new(1 << 20), map_field, Value::clone);
    for text in [
        "a.{{ .Ext }}",
        "{{",
        "{{{x}}}",
        "{{.}}",
        "{{ user | lower }}",
        "a {{- end }}",
        "{{.Task.Slott}}",
    ] {
        let rendered = engine
            .parse(&container(&file(text)).env[0])
            .unwrap()
            .render(&Value::Nil, 99);
        assert_eq!(rendered.unwrap(), format!("A={text}"));
        assert_eq!(
            stack(&file(text)).warnings.len(),
            usize::from(text.contains("Task"))
        );
    }
    for text in [
        "{{.Task.Slot}}",
        "{{.Service.Labels.tier}}",
        r#"{{join "-" .Node.ID .Node.Platform.OS}}"#,
    ] {
        assert_eq!(container(&file(text)).env, [format!("A={text}")]);
    }
}

#[test]
fn dots_in_network_names_never_join_networks() {
    let file = |networks| format!("services: {{a: {{image: a, networks: [a.b]}}}}\nnetworks: {networks}");
    assert_eq!(stack(&file("{a.b: {}}")).networks[0].name, "shop_a-b");
    assert_eq!(stack(&file("{a.b: {external: true}}")).external_networks, ["a-b"]);
    assert!(error_message(&file("{a.b: {}, a-b: {}}")).contains("would both be named shop_a-b"));
}

#[test]
fn swarm_dialect_warns_about_swarm_behaviour() {
    let text =
        "{version: '3.8', services: {a: {image: a, command: x, healthcheck: {test: 'curl http://a/'}}}}";
    let warnings = stack(text).warnings;
    assert_eq!(
        warnings
            .iter()
            .filter(|it| it.to_string().contains("--dialect compose"))
            .count(),
        2
    );
}

#[test]
fn published_server_at_own_name_gets_warning() {
    for (settings, count) in [
        ("ports: [80], command: gunicorn -b web:80 app", 1),
        ("ports: [80], environment: ['KAFKA_LISTENERS=A://web:80']", 1),
        (
            "ports: [80], environment: ['KAFKA_ADVERTISED_LISTENERS=A://web:80']",
            0,
        ),
        ("ports: [80], command: serve --bind 0.0.0.0 web", 0),
        ("command: gunicorn -b web:80 app", 0),
    ] {
        let warnings = stack(&format!("services: {{web: {{image: a, {settings}}}}}")).warnings;
        assert_eq!(warnings.len(), count, "{settings}: {warnings:?}");
    }
}

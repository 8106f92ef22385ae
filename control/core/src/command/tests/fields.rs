//! Tests for the validation of individual service fields.

use mesh_model::label::PUBLISH_NOT_READY;

use super::*;

/// Checks that service creation rejects invalid specs. Each case consists of a change that makes a valid spec invalid,
/// and the expected error message.
fn assert_each_rejected(cases: Vec<(Change, &str)>) {
    let fixture = Fixture::new();
    for (change, refusal) in cases {
        let mut spec = service_spec("web", 1);
        change(&mut spec);
        let outcome = create_service(&fixture.store, spec, AT, &mut Seeded(1));
        assert_eq!(
            kind_and_message(outcome),
            (RefusalKind::InvalidArgument, refusal.into())
        );
    }
}

fn attached(alias: &str) -> NetworkAttachment {
    NetworkAttachment {
        network: NetworkId::from_bits(1),
        aliases: vec![alias.to_owned()],
    }
}

#[test]
fn create_rejects_invalid_service_fields() {
    let cases: Vec<(Change, &str)> = vec![
        (
            |spec| spec.labels = [(String::new(), String::new())].into(),
            "invalid labels: label keys must not be empty",
        ),
        (
            |spec| spec.labels = (0..257).map(|n| (n.to_string(), String::new())).collect(),
            "invalid labels: 257 entries exceed the limit of 256",
        ),
        (
            |spec| spec.task.container.labels = [("k".into(), "v".repeat(65536))].into(),
            "invalid container labels: size of 65537 bytes exceeds the limit of 65536 bytes",
        ),
        (
            |spec| spec.mode = ServiceMode::Replicated { replicas: 100_001 },
            "invalid replicas: 100001 exceeds the limit of 100000",
        ),
        (
            |spec| spec.task.container.image.clear(),
            "invalid image: image reference must be provided",
        ),
        (
            |spec| spec.task.container.image = "A".into(),
            "invalid image: invalid reference format: \"A\"",
        ),
        (
            |spec| spec.task.container.env = vec!["A=1".into(), String::new()],
            "invalid env[1]: expected KEY=value, got \"\"",
        ),
        (
            |spec| spec.task.container.env = vec!["=1".into()],
            "invalid env[0]: expected KEY=value, got \"=1\"",
        ),
        (
            |spec| spec.task.container.env = vec!["A=\0".into()],
            "invalid env: must not contain a NUL character",
        ),
        (
            |spec| spec.task.container.args = vec![String::new(); 4097],
            "invalid args: 4097 entries exceed the limit of 4096",
        ),
        (
            |spec| spec.task.container.command = vec!["x".repeat(262_145)],
            "invalid command: size of 262145 bytes exceeds the limit of 262144 bytes",
        ),
        (
            |spec| spec.task.container.hostname = Some("ab_".into()),
            "invalid hostname: \"ab_\" is not a valid host name",
        ),
        (
            |spec| spec.task.container.hostname = Some(String::new()),
            "invalid hostname: \"\" is not a valid host name",
        ),
        (
            |spec| spec.task.container.hostname = Some("Tasks.web".into()),
            "invalid hostname: \"Tasks.web\": the prefix \"tasks.\" is reserved for service discovery",
        ),
        (
            |spec| spec.task.networks = vec![attached("tasks.web")],
            "invalid network aliases: \"tasks.web\": the prefix \"tasks.\" is reserved for service discovery",
        ),
        (
            |spec| spec.task.networks = vec![attached("a..b")],
            "invalid network aliases: \"a..b\" is not a DNS name",
        ),
        (
            |spec| spec.labels = [(PUBLISH_NOT_READY.into(), "yes".into())].into(),
            "invalid label mesh.publish-not-ready: expected \"on\" or \"off\", got \"yes\"",
        ),
        (
            |spec| spec.task.container.dir = Some("tmp".into()),
            "invalid workdir: \"tmp\" is not an absolute path",
        ),
        (
            |spec| spec.task.container.user = Some("a b".into()),
            "invalid user: \"a b\" is not a user name or UID[:GID]",
        ),
        (
            |spec| spec.task.container.stop_signal = Some("SIGNOPE".into()),
            "invalid stop signal: \"SIGNOPE\" is not a signal",
        ),
        (
            |spec| spec.task.container.stop_signal = Some("65".into()),
            "invalid stop signal: \"65\" is not a signal",
        ),
        (
            |spec| spec.task.container.stop_grace_period = Some(Duration::MAX),
            "invalid stop grace period: must not be longer than a year",
        ),
    ];
    assert_each_rejected(cases);
}

#[test]
fn service_with_invalid_limits_durations_or_ports_cannot_be_created() {
    let cases: Vec<(Change, &str)> = vec![
        (
            |spec| spec.task.restart.delay = Duration::MAX,
            "invalid restart delay: must not be longer than a year",
        ),
        (
            |spec| spec.task.restart.window = Duration::MAX,
            "invalid restart window: must not be longer than a year",
        ),
        (
            |spec| spec.update.monitor = Duration::MAX,
            "invalid update monitor: must not be longer than a year",
        ),
        (
            |spec| spec.rollback.delay = Duration::MAX,
            "invalid rollback delay: must not be longer than a year",
        ),
        (
            |spec| spec.update.max_failure_ratio = 1.5,
            "invalid update max failure ratio: cannot be less than 0 or bigger than 1",
        ),
        (
            |spec| spec.rollback.max_failure_ratio = f32::NAN,
            "invalid rollback max failure ratio: cannot be less than 0 or bigger than 1",
        ),
        (
            |spec| spec.task.resources.limits.memory_bytes = 1024,
            "invalid memory limit: 1024 bytes: must be at least 4MiB",
        ),
        (
            |spec| spec.task.resources.reservations.nano_cpus = 5,
            "invalid cpu reservation: 5 nano-CPUs: must be at least 1000000 (0.001 CPUs)",
        ),
        (
            |spec| spec.task.resources.pids_limit = u64::MAX,
            "invalid pids limit: too large",
        ),
        (
            |spec| spec.task.placement.constraints = vec!["node.id==a".parse().unwrap(); 65],
            "invalid placement constraints: 65 entries exceed the limit of 64",
        ),
        (
            |spec| spec.endpoint.ports = vec![tcp(80), tcp(80)],
            "invalid ports: duplicate published ports provided",
        ),
        (
            |spec| (spec.endpoint.mode, spec.endpoint.ports) = (EndpointMode::Dnsrr, vec![tcp(80)]),
            "invalid ports: port published with ingress mode can't be used with dnsrr mode",
        ),
        (
            |spec| spec.endpoint.ports = (10_000..=12_048).map(tcp).collect(),
            "invalid ports: 2049 entries exceed the limit of 2048",
        ),
    ];
    assert_each_rejected(cases);
}

#[test]
fn create_accepts_valid_service_fields() {
    let cases: Vec<Change> = vec![
        |spec| spec.task.container.env = vec!["A=".into(), "B=x=y".into(), "UNSET".into()],
        |spec| spec.task.container.hostname = Some("a.b-c.d".into()),
        |spec| spec.task.container.hostname = Some("app_1".into()),
        |spec| spec.task.container.hostname = Some("x".repeat(63)),
        |spec| spec.labels = [(PUBLISH_NOT_READY.into(), "on".into())].into(),
        |spec| spec.task.container.hostname = Some(format!("{}.y", "x".repeat(62))),
        |spec| spec.task.container.user = Some("1000:1000".into()),
        |spec| spec.task.container.stop_signal = Some("SIGUSR1".into()),
        |spec| spec.task.container.stop_signal = Some("QUIT".into()),
        |spec| spec.task.container.stop_signal = Some("9".into()),
        |spec| spec.endpoint.ports = vec![tcp(80), port(80, PublishMode::Ingress, Protocol::Udp)],
        |spec| {
            (spec.endpoint.mode, spec.endpoint.ports) = (
                EndpointMode::Dnsrr,
                vec![port(80, PublishMode::Host, Protocol::Tcp)],
            );
        },
        |spec| spec.mode = ServiceMode::Replicated { replicas: 0 },
        |spec| spec.mode = ServiceMode::Global,
        |spec| spec.update.max_failure_ratio = 1.0,
    ];
    for change in cases {
        let mut spec = service_spec("web", 1);
        change(&mut spec);
        Fixture::new().service(spec).unwrap();
    }
}

#[test]
fn untagged_image_defaults_to_latest() {
    let mut fixture = Fixture::new();
    let mut spec = service_spec("web", 1);
    spec.task.container.image = "mesh/whoami".to_owned();
    let id = fixture.service(spec).unwrap();
    assert_eq!(
        fixture.store.service(id).unwrap().spec.task.container.image,
        "mesh/whoami:latest"
    );
    fixture
        .update(id, |spec| spec.task.container.image = "mesh/whoami".to_owned())
        .unwrap();
}

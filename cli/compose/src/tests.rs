//! Tests for error messages, interpolation and merging. `cli/src/tests/stack.rs` compares whole files with the output
//! of the Docker CLI.

mod behaviour;
mod build;
mod client_paths;
mod dialects;
mod generated;
mod hostile;
mod privacy;
mod specification;

use std::io;

use super::*;

/// A file for which [`read`] selects the dialect `swarm`.
const VERSION_3: &str = "version: '3'";

fn context() -> LoadContext {
    let variables = [
        ("SET", "set"),
        ("NUMBER", "7"),
        ("EMPTY", ""),
        ("HOME", "/home/me"),
    ];
    LoadContext {
        variables: variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        base_dir: "/stack".into(),
        read: |path| match path.to_str() {
            Some("/stack/a.env") => Ok(b"\xef\xbb\xbfA=1\n # no\nSET\nNOPE\nEMPTY=\nB=x=y \n".to_vec()),
            Some("/stack/seccomp.json") => Ok(b"{\n  \"defaultAction\": \"SCMP_ACT_LOG\"\n}\n".to_vec()),
            Some("/stack/bad.env") => Ok(b"A B=1\n".to_vec()),
            Some("/stack/private.key") => Ok(b"key".to_vec()),
            Some("/stack/sub/.env") => Ok(b"TAG='from-sub'".to_vec()),
            Some("/stack/sub/db.yml") => {
                Ok(b"services: {db: {image: 'db:$TAG', volumes: ['./data:/data']}}".to_vec())
            }
            Some("/stack/loop.yml") => Ok(b"include: [loop.yml]".to_vec()),
            _ => Err(io::ErrorKind::NotFound.into()),
        },
        stat: |path| {
            let size = (context().read)(path).ok()?.len() as u64;
            Some(FileInfo {
                size,
                mode: if path.ends_with("private.key") {
                    0o600
                } else {
                    0o644
                },
                uid: 5,
                gid: 6,
            })
        },
        list: |path| match path.to_str() {
            Some("/stack/sub") => Ok(vec!["/stack/sub/.env".into(), "/stack/sub/db.yml".into()]),
            _ => Err(io::ErrorKind::NotFound.into()),
        },
        ..LoadContext::new("")
    }
}

/// Loads Compose files from strings. A string of the form `@KEYS` expands to a file with one service, `web`. That
/// service has the YAML keys `KEYS` and an `image` key. Files of version 3 are read with `--dialect swarm`.
fn read(files: &[&str]) -> Result<Compose, ComposeError> {
    let whole = |text: &&str| match text.strip_prefix('@') {
        Some(service) => {
            let lines: Vec<_> = service.lines().map(|line| format!("    {line}\n")).collect();
            format!("services:\n  web:\n    image: a\n{}", lines.concat())
        }
        None => (*text).to_owned(),
    };
    let source = |text| SourceFile {
        name: "c.yml".to_owned(),
        text: whole(text),
    };
    let files: Vec<_> = files.iter().map(source).collect();
    let dialect = project::declares_version_3(&files, &context()).then_some(Dialect::Swarm);
    Compose::read(&files, &LoadContext { dialect, ..context() }, true)
}

fn error_message(text: &str) -> String {
    let refused = read(&[text]).and_then(|compose| compose.stack("shop", &context()));
    refused.expect_err(text).to_string()
}

/// Merges the Compose documents in `files`. Returns the resulting YAML of the service `web`, without its `image` key.
fn merged(files: &[&str]) -> String {
    let yaml = read(files).unwrap().to_yaml();
    let lines = yaml.lines().skip_while(|line| *line != "  web:").skip(1);
    lines
        .filter_map(|line| line.strip_prefix("    "))
        .filter(|line| !line.starts_with("image:"))
        .fold(String::new(), |text, line| text + line + "\n")
}

/// Checks that each file is rejected with an error that starts with `c.yml:` and the given text.
fn assert_errors(cases: &[(&str, &str)]) {
    let errors = cases
        .iter()
        .map(|(text, start)| (text, start, error_message(text)));
    let wrong: Vec<_> = errors
        .filter(|(_, start, error)| !error.starts_with(&format!("c.yml:{start}")))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn schema_errors_give_file_line_and_key() {
    assert_errors(&[
        ("@foo: 1", "4: services.web.foo: unknown key; remove it"),
        (
            "@enviroment: {}",
            "4: services.web.enviroment: unknown key; did you mean `environment`?",
        ),
        ("foo: 1", "1: foo: unknown key"),
        (
            "services: {\"a b\": {image: a}}",
            "1: services.a b: a name can contain only",
        ),
        ("networks: {a: {foo: 1}}", "1: networks.a.foo: unknown key"),
        ("services: 5", "1: services: must be a mapping"),
        ("services: {web: 5}", "1: services.web: must be a mapping"),
        ("[1]", "1: top-level object must be a mapping"),
        ("", "1: top-level object must be a mapping"),
        ("a: 1\na: 2", "2: mapping key \"a\" already defined at line 1"),
        ("@ports: 80", "4: services.web.ports: must be a list"),
        ("@ports: [{foo: 1}]", "4: services.web.ports.0.foo: unknown key"),
        (
            "@ports:\n- 80\n- a",
            "6: services.web.ports.1: invalid port \"a\"",
        ),
        ("@command: {a: 1}", "4: services.web.command: must be a string"),
        (
            "@environment: {a: []}",
            "4: services.web.environment.a: must be a string",
        ),
        (
            "@deploy: {replicas: x}",
            "4: services.web.deploy.replicas: must be a whole number, not \"x\"",
        ),
        (
            "@deploy: {update_config: {delay: 5}}",
            "4: services.web.deploy.update_config.delay: must be a duration",
        ),
        (
            "@deploy: {update_config: {order: x}}",
            "4: services.web.deploy.update_config.order: must be one of",
        ),
        (
            "@volumes: [{source: a}]",
            "4: services.web.volumes.0: type is required",
        ),
        (
            "@volumes: ['aa:/b:']",
            "4: services.web.volumes.0: invalid spec: aa:/b:: empty section",
        ),
        (
            "@volumes: ['/a:/b:r0']",
            "4: services.web.volumes.0: invalid spec: /a:/b:r0: unknown option \"r0\"",
        ),
        (
            "@extra_hosts: [db]",
            "4: services.web.extra_hosts.0: expected HOST:IP",
        ),
        ("@networks: 5", "4: services.web.networks: must be a list"),
        (
            "@ulimits: {nofile: {soft: 1}}",
            "4: services.web.ulimits.nofile: hard is required",
        ),
        (
            "@tty: ${SET}",
            "4: services.web.tty: must be a boolean, not \"set\"",
        ),
        (
            "@hostname: a ${",
            "4: services.web.hostname: invalid interpolation format",
        ),
        (
            "@hostname: ${NOPE:?say it}",
            "4: services.web.hostname: required variable NOPE is missing a value: say it",
        ),
    ]);
}

#[test]
fn conflicting_options_and_undefined_references_are_rejected() {
    assert_errors(&[
        ("services: {web: {}}", "1: services.web.image: no image specified"),
        ("@secrets: [a]", "4: services.web.secrets: undefined secret \"a\""),
        ("@configs: [a]", "4: services.web.configs: undefined config \"a\""),
        (
            "@networks: [a]",
            "4: services.web.networks: undefined network \"a\"",
        ),
        (
            "@volumes: ['data:/data']",
            "4: services.web.volumes: undefined volume \"data\"",
        ),
        (
            "@volumes: [{type: bind, target: /a}]",
            "4: services.web.volumes: a bind mount needs a source",
        ),
        (
            "@volumes: [{type: tmpfs, target: /a, volume: {}}]",
            "4: services.web.volumes: volume options are",
        ),
        (
            "@deploy: {mode: global, replicas: 2}",
            "4: services.web.deploy.mode: replicas can only be used with",
        ),
        (
            "@deploy: {replicas: -1}",
            "4: services.web.deploy.replicas: invalid value: integer `-1`",
        ),
        (
            "@deploy: {mode: x}",
            "4: services.web.deploy.mode: unknown mode \"x\"",
        ),
        (
            "@network_mode: host\nnetworks: [default]",
            "5: services.web.networks: network_mode: host cannot be",
        ),
        (
            "@security_opt: [apparmor]",
            "4: services.web.security_opt: security option \"apparmor\" needs a value",
        ),
        (
            "@restart: x",
            "4: services.web.restart: unknown restart policy \"x\"",
        ),
        (
            "@pull_policy: x",
            "4: services.web.pull_policy: unknown pull policy \"x\"",
        ),
        (
            "version: '3'\nservices: {web: {image: a, healthcheck: {test: a, disable: true}}}",
            "2: services.web.healthcheck: test and disable can't be set",
        ),
        (
            "@env_file: nope.env",
            "4: services.web.env_file: cannot read /stack/nope.env: entity not found",
        ),
        (
            "@env_file: bad.env",
            "4: services.web.env_file: cannot read /stack/bad.env: line 1: expected KEY=value",
        ),
        (
            "@scale: 1\ndeploy: {replicas: 2}",
            "4: services.web.scale: conflicts with the value under `deploy`",
        ),
        ("@extends: b", "4: services.web.extends: undefined service \"b\""),
        (
            "@extends: web",
            "4: services.web.extends: the services extend each other in a cycle",
        ),
        ("@links: [b]", "4: services.web.links.0: undefined service \"b\""),
        (
            "@depends_on: [b]",
            "4: services.web.depends_on.b: undefined service",
        ),
        (
            "services: {a: {depends_on: [b]}, b: {depends_on: [c]},\n c: {depends_on: [b]}}",
            "2: services.c.depends_on.b: dependency cycle: b -> c -> b",
        ),
        (
            "secrets: {a: {file: nope}}",
            "1: secrets.a: cannot read /stack/nope: entity not found",
        ),
        (
            "secrets: {a: {environment: NOPE}}",
            "1: secrets.a: variable NOPE is not set",
        ),
        (
            "volumes: {a: {external: true, driver: b}}",
            "1: volumes.a: `external` and `driver` conflict",
        ),
        (
            "networks: {a: {external: {name: b}, name: c}}",
            "1: networks.a: `external.name` and `name` conflict",
        ),
        (
            "secrets: {a: {driver: b, file: c}}",
            "1: secrets.a: `file` and `driver` conflict",
        ),
    ]);
    assert!(
        error_message("include: [loop.yml]")
            .ends_with("include.0: the files include each other in a cycle, or more than 16 levels deep")
    );
    assert!(
        error_message("version: '3'\ninclude: [sub/db.yml]\nservices: {db: {}}")
            .contains("services.db is defined twice")
    );
}

#[test]
fn unsupported_key_errors_suggest_an_alternative() {
    assert_errors(&[
        (
            "@network_mode: service:vpn",
            "4: services.web.network_mode: not supported: tasks cannot share",
        ),
        (
            "@network_mode: none",
            "4: services.web.network_mode: not supported: attach the service only",
        ),
        (
            "@runtime: nvidia",
            "4: services.web.runtime: not supported: tasks use the runtime of their node",
        ),
        (
            "@volumes_from: [a]",
            "4: services.web.volumes_from: not supported: define a top-level volume",
        ),
        (
            "@ports: ['192.0.2.1:80:80']",
            "4: services.web.ports: host address 192.0.2.1 is not supported",
        ),
        (
            "@ports: ['127.0.0.1::80']",
            "4: services.web.ports: container port 80 is published only on 127.0.0.1, so it needs a host port",
        ),
        (
            "networks: {a: {driver: macvlan}}",
            "1: networks.a.driver: not supported: use `driver: overlay`",
        ),
    ]);
}

#[test]
fn environment_variables_and_paths_are_resolved() {
    let text = "version: '3.8'\nservices: {web: {env_file: a.env, environment: {EMPTY: , NUMBER: '', OTHER: '${NUMBER}'}}}";
    let expected = "environment:\n  A: \"1\"\n  B: 'x=y '\n  EMPTY: \"\"\n  NUMBER: \"7\"\n  OTHER: \"7\"\n  SET: set\n\
                    env_file:\n  - a.env\n";
    assert_eq!(merged(&[text]), expected);
    assert_eq!(
        merged(&["@tty: ${NOPE:-yes}\ndeploy: {replicas: '${NUMBER}'}"]),
        "deploy:\n  replicas: 7\ntty: true\n"
    );
    let mounts = merged(&["@volumes: ['./a/../b:/b', '~/c:/c', '../d:/d']"]);
    let sources: Vec<_> = mounts
        .lines()
        .filter_map(|line| line.trim().strip_prefix("source: "))
        .collect();
    assert_eq!(sources, ["/stack/b", "/home/me/c", "/d"]);
}

#[test]
fn ignored_keys_and_unset_variables_produce_warnings() {
    let compose = read(&[
        "@platform: linux\nuser: $NOPE\nnetworks: {a: {ipv4_address: 192.0.2.1}}\nvolumes: ['./data:/data:z']",
        "networks: {a: {external: {name: b}}}",
    ])
    .unwrap();
    let stack = compose.stack("shop", &context()).unwrap();
    let warnings = compose.warnings.iter().chain(&stack.warnings);
    assert_eq!(
        warnings
            .map(|it| (it.location.as_ref().unwrap().1, it.key.as_str()))
            .collect::<Vec<_>>(),
        [
            (5, "services.web.user"),
            (6, "services.web.networks.a.ipv4_address"),
            (7, "services.web.volumes.0.bind.selinux"),
            (4, "services.web.platform"),
        ]
    );
    assert_eq!(
        (stack.external_networks, stack.networks.len()),
        (vec!["b".to_owned()], 0)
    );
}

/// The expected results follow the Docker CLI's merge rules, as recorded in the golden files of
/// `cli/src/tests/stack.rs`.
#[test]
fn empty_or_zero_values_in_override_file_are_ignored_except_for_replicas() {
    let base = "@command: a b\nenvironment: {A: '1', B: '2'}\nstop_grace_period: 5s\ndeploy: {replicas: 2}";
    let over = "@command: []\nenvironment: {A: '', B: '3'}\nstop_grace_period: 0s\ndeploy: {replicas: 0}";
    let expected = "command:\n  - a\n  - b\ndeploy:\n  replicas: 0\nenvironment:\n  A: \"1\"\n  B: \"3\"\n\
                    stop_grace_period: 5s\n";
    assert_eq!(merged(&[base, over, VERSION_3]), expected);
}

/// When the Docker CLI merges two Compose files, it drops some values of the base file that the override file does not
/// mention. This crate deliberately keeps them.
#[test]
fn merging_compose_files_keeps_values_that_are_only_in_base_file() {
    let merged = |files: &[&str]| merged(&[files, &[VERSION_3]].concat());
    let ports = merged(&["@ports: ['53:53', '53:53/udp', 90, 91]", "@user: me"]);
    assert_eq!(ports.matches("target:").count(), 4, "{ports}");
    assert_eq!(
        merged(&[
            "@networks: {a: {aliases: [x]}}",
            "@networks: {a: {ipv4_address: 192.0.2.1}}"
        ]),
        "networks:\n  a:\n    aliases:\n      - x\n    ipv4_address: 192.0.2.1\n"
    );
    assert_eq!(
        merged(&["@logging: {driver: a}", "@logging: {driver: a, options: {b: c}}"]),
        "logging:\n  driver: a\n  options:\n    b: c\n"
    );
    assert_eq!(
        merged(&["@logging: {driver: a, options: {b: c}}", "@logging: {driver: d}"]),
        "logging:\n  driver: d\n"
    );
    assert_eq!(
        merged(&["@healthcheck: {test: a}", "@healthcheck: {test: b}"]),
        "healthcheck:\n  test:\n    - CMD-SHELL\n    - b\n"
    );
}

#[test]
fn privilege_and_device_options_are_converted_to_container_labels() {
    let file = "@privileged: true\nshm_size: 1gb\ndevices: ['/dev/fuse', '/dev/sda:/dev/xvda:r']\nnetwork_mode: host\n\
                security_opt: ['no-new-privileges:true', 'seccomp=seccomp.json', 'label:disable']";
    let compose = read(&[file]).unwrap();
    let stack = compose.stack("shop", &context()).unwrap();
    let notice = "has access to its node through: privileged, the host network, device /dev/fuse, \
                  device /dev/sda:/dev/xvda:r, seccomp=seccomp.json, label:disable";
    assert_eq!(
        stack
            .warnings
            .iter()
            .map(|it| it.message.as_str())
            .collect::<Vec<_>>(),
        [notice]
    );
    assert_eq!((stack.networks.len(), stack.external_networks.len()), (0, 0));
    let task = serde_json::to_value(&stack.services[0].task_template).unwrap();
    assert_eq!(task["Networks"], serde_json::json!([{"Target": "host"}]));
    let labels = serde_json::json!({
        NAMESPACE_LABEL: "shop",
        "mesh.devices": "/dev/fuse,/dev/sda:/dev/xvda:r",
        "mesh.privileged": "on",
        "mesh.security-opt.label": "disable",
        "mesh.security-opt.no-new-privileges": "true",
        "mesh.security-opt.seccomp": r#"{"defaultAction":"SCMP_ACT_LOG"}"#,
        "mesh.shm-size": "1073741824",
        "mesh.start-grace": "10m",
        "mesh.until-exit": "on",
    });
    assert_eq!(task["ContainerSpec"]["Labels"], labels);
}

/// The expected values are those of Docker 28. Docker 26 differs, so meshctl's tests cannot compare them with the
/// installed CLI.
#[test]
fn dates_and_volume_subpaths_are_converted_as_in_docker_28() {
    let file = "version: '3.13'\nvolumes: {data: }\nservices: {web: {image: app, environment: {DAY: 2026-01-02}, \
                volumes: [{type: volume, source: data, target: /data, volume: {subpath: sub}}]}}";
    let stack = read(&[file]).unwrap().stack("shop", &context()).unwrap();
    let task = serde_json::to_value(&stack.services[0].task_template).unwrap();
    assert_eq!(
        task["ContainerSpec"]["Env"][0],
        "DAY=2026-01-02 00:00:00 +0000 UTC"
    );
    assert_eq!(
        task["ContainerSpec"]["Mounts"][0]["VolumeOptions"]["Subpath"],
        "sub"
    );
}

//! Tests for Compose files that try to exhaust the client's memory, read its files or take over a node.

use super::*;

fn load(text: &str, context: &LoadContext) -> Result<Stack, ComposeError> {
    let file = SourceFile {
        name: "c.yml".to_owned(),
        text: text.to_owned(),
    };
    Compose::read(&[file], context, true)?.stack("shop", context)
}

#[test]
fn expansion_bombs_are_rejected() {
    let doubling = format!("A=x\n{}", "A=$A$A\n".repeat(24));
    let error = dotenv::parse(&doubling, &Variables::new(), &Variables::new(), &mut Vec::new())
        .map(drop)
        .unwrap_err();
    assert!(error.to_string().contains("more than 2 MiB"), "{error}");
    for (text, message) in [
        ("x-a: $A$A$A".to_owned(), "more than 2 MiB"),
        (format!("x-a: [{}]", "$A, ".repeat(70)), "more than 64 MiB"),
        (
            format!("x-a: &a {}\nx-b: [{}]", "x".repeat(20_000), "*a, ".repeat(2000)),
            "more than the limit of 200000 values",
        ),
        (
            format!(
                "services:\n  b: {{image: a, command: [{}]}}\n{}",
                "a,".repeat(4000),
                (0..200)
                    .map(|number| format!("  s{number}: {{extends: b}}\n"))
                    .collect::<Vec<_>>()
                    .concat()
            ),
            "more than 64 MiB",
        ),
    ] {
        let large = LoadContext {
            variables: [("A".to_owned(), "x".repeat(1 << 20))].into(),
            ..context()
        };
        let error = load(&text, &large).unwrap_err();
        assert!(error.message.contains(message), "{error}");
    }
}

#[test]
fn links_cannot_lead_out_of_project() {
    let linked = LoadContext {
        real_path: |path| Ok(path.to_str().unwrap().replace("/stack/sub", "/private").into()),
        ..context()
    };
    for text in [
        "secrets: {key: {file: sub/.env}}",
        "include: [sub/db.yml]",
        "services: {web: {extends: {file: sub/db.yml, service: db}}}",
        "services: {web: {image: a, env_file: [sub/.env]}}",
        "services: {web: {image: a, volumes: ['./sub:/data']}}",
    ] {
        let error = load(text, &linked).expect_err(text);
        assert!(error.message.contains("outside the project"), "{error}");
    }
}

#[test]
fn file_outside_project_produces_warning() {
    for (path, count) in [("../key", 1), ("/stack/../key", 1), ("private.key", 0)] {
        let text = format!("secrets:\n  key:\n    file: {path}");
        assert_eq!(read(&[text.as_str()]).unwrap().warnings.len(), count, "{path}");
    }
}

#[test]
fn equivalents_of_privileged_produce_warning() {
    let shared = "volumes: {root: {driver_opts: {type: nfs, o: bind, device: /etc}}}\n\
                  networks: {outer: {external: true, name: host}}";
    for (service, expected) in [
        ("@labels: {mesh.privileged: 'on'}", "label mesh.privileged"),
        ("@cap_add: [SYS_ADMIN]", "capability SYS_ADMIN"),
        (
            "@volumes: ['/var/run/docker.sock:/sock:ro']",
            "a mount of /var/run/docker.sock",
        ),
        ("@volumes: ['root:/host']", "a mount of /etc"),
        ("@networks: [outer]", "the host network"),
    ] {
        let stack = read(&[service, shared])
            .unwrap()
            .stack("shop", &context())
            .unwrap();
        assert!(
            stack.warnings.iter().any(|it| it.message.ends_with(expected)),
            "{service}"
        );
    }
}

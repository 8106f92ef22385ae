//! Tests the conversion of `build` sections.

use crate::keys::{BUILD, Shape};
use crate::{Build, Compose, ComposeError, Dialect, LoadContext, SourceFile};

fn read(texts: &[&str], dialect: Dialect) -> (Compose, LoadContext) {
    let mut context = LoadContext {
        dialect: Some(dialect),
        ..LoadContext::new("/shop")
    };
    context.variables.insert("TOKEN".into(), "t".into());
    context.read = |_| Ok(b"services: {a: {build: {target: x}}, b: {build: src}}".to_vec());
    let files: Vec<_> = texts
        .iter()
        .map(|text| SourceFile {
            name: "f".into(),
            text: (*text).into(),
        })
        .collect();
    (Compose::read(&files, &context, true).unwrap(), context)
}

fn builds(text: &str) -> Result<Vec<Build>, ComposeError> {
    let (compose, context) = read(&[text], Dialect::Compose);
    compose.builds("shop", &context)
}

#[test]
fn every_build_key_is_honoured_or_refused() {
    let plain = builds("services: {web: {build: {}}}");
    assert_eq!(plain.as_ref().unwrap()[0].context, "/shop");
    for key in BUILD.list {
        let value = match key.shape {
            Shape::Boolean => "true",
            Shape::StringList | Shape::Files => "[a]",
            Shape::Variables | Shape::Labels | Shape::Hosts | Shape::Ulimits => "{a: 1}",
            _ => "1",
        };
        assert_ne!(
            builds(&format!(
                "services: {{web: {{build: {{{}: {value}}}}}}}",
                key.name
            )),
            plain,
            "{key:?}"
        );
    }
}

#[test]
fn merged_build_becomes_flags_and_keeps_secrets_local() {
    let over =
        "services: {web: {build: {dockerfile: D, args: [A=1, TOKEN, UNSET], ssh: [default], secrets: [npm]}}}
secrets: {npm: {environment: TOKEN}}";
    for dialect in [Dialect::Compose, Dialect::Swarm] {
        let (compose, context) = read(&["services: {web: {build: src}}", over], dialect);
        let build = compose.builds("shop", &context).unwrap().remove(0);
        assert_eq!(
            (build.image.as_str(), build.context.as_str()),
            ("shop-web:latest", "/shop/src")
        );
        assert_eq!(
            build.flags.join(" "),
            "--file=/shop/src/D --build-arg=A=1 --build-arg=TOKEN=t --ssh=default \
             --secret=id=npm,env=MESH_BUILD_SECRET_0 --label=com.docker.stack.namespace=shop"
        );
        assert_eq!(compose.stack("shop", &context).unwrap().secrets, []);
    }
}

#[test]
fn included_builds_use_their_own_directory() {
    let contexts: Vec<_> = builds("include: [lib/c.yml]")
        .unwrap()
        .into_iter()
        .map(|it| it.context)
        .collect();
    assert_eq!(contexts, ["/shop/lib", "/shop/lib/src"]);
}

#[test]
fn shared_image_is_built_once() {
    let file =
        |other: &str| format!("services: {{a: {{image: x, build: .}}, b: {{image: x, build: {other}}}}}");
    assert_eq!(builds(&file(".")).unwrap().len(), 1);
    assert_eq!(builds(&file("b")).unwrap_err().key, "services.b.build");
}

#[test]
fn build_cannot_follow_link_or_write_file() {
    for section in [
        "context: link",
        "dockerfile: link",
        "additional_contexts: {x: link}",
        "tags: ['oci:file']",
    ] {
        let (compose, mut context) = read(
            &[&format!("services: {{a: {{build: {{{section}}}}}}}")],
            Dialect::Compose,
        );
        context.real_path = |path| {
            Ok(if path.ends_with("link") {
                "/home".into()
            } else {
                path.into()
            })
        };
        compose.builds("shop", &context).expect_err(section);
    }
}

//! Tests for mounts of relative directories. In these tests, only the directory `./sub` exists.

use mesh_api::engine::container_spec::ContainerSpec;

use super::*;

fn deploy(file: &str, deployed: Deployed) -> Result<Stack, ComposeError> {
    read(&[file])?.stack(
        "shop",
        &LoadContext {
            deployed,
            ..context()
        },
    )
}

fn container(stack: &Stack) -> ContainerSpec {
    stack.services[0].task_template.container_spec.clone().unwrap()
}

/// Returns the mounts of the first service as `TYPE SOURCE/SUBPATH TARGET`.
fn mounts(stack: &Stack) -> Vec<String> {
    let mounts = container(stack).mounts.into_iter();
    mounts
        .map(|it| {
            format!(
                "{} {}/{} {}",
                it.kind,
                it.source,
                it.volume_options.unwrap_or_default().subpath,
                it.target
            )
        })
        .collect()
}

fn with_volume(name: &str) -> Deployed {
    Deployed {
        volumes: [name.to_owned()].into(),
        ..Deployed::default()
    }
}

fn with_service(file: &str) -> Deployed {
    let web = container(&deploy(file, Deployed::default()).unwrap());
    Deployed {
        containers: [("shop_web".to_owned(), web)].into(),
        ..Deployed::default()
    }
}

#[test]
fn nested_directories_share_one_volume() {
    let file = "@volumes: ['./sub/a:/a:ro', './sub:/b', '../x:/c']";
    let stack = deploy(file, Deployed::default()).unwrap();
    assert_eq!(
        mounts(&stack),
        [
            "volume shop_dir.sub/a /a",
            "volume shop_dir.sub/ /b",
            "volume shop_dir-up1.x/ /c"
        ]
    );
    let new = stack
        .client_paths
        .new_volumes
        .iter()
        .map(|it| (it.has_content, it.subpaths.len()));
    assert_eq!(new.collect::<Vec<_>>(), [(true, 1), (false, 0)]);
    // The output of `stack config` describes the same stack in any other directory.
    let (text, elsewhere) = (
        read(&[file]).unwrap().to_yaml(),
        LoadContext {
            base_dir: "/a".into(),
            ..context()
        },
    );
    let compose = Compose::read(
        &[SourceFile {
            name: String::new(),
            text,
        }],
        &elsewhere,
        true,
    )
    .unwrap();
    assert_eq!(compose.stack("shop", &elsewhere).unwrap(), stack);
}

#[test]
fn copied_directory_yields_to_inner_mounts() {
    let file = "@volumes: ['./sub:/app:ro', './sub/uploads:/uploads', './a.env:/app/.env']";
    let stack = deploy(file, Deployed::default()).unwrap();
    let uploads = "volume shop_dir.sub.uploads/";
    assert_eq!(
        mounts(&stack),
        [
            format!("{uploads} /uploads"),
            "tmpfs / /app".into(),
            format!("{uploads} /app/uploads")
        ]
    );
    assert_eq!(stack.configs.len(), 2);
}

#[test]
fn writable_file_is_reported_as_read_only() {
    for (option, note) in [
        ("", "; tasks cannot write to it"),
        (":rw", "; tasks cannot write to it"),
        (":ro", ""),
    ] {
        let stack = deploy(&format!("@volumes: ['./a.env:/a{option}']"), Deployed::default()).unwrap();
        assert_eq!(
            stack.client_paths.report,
            [format!("web: ./a.env is copied to the nodes{note}")]
        );
    }
}

#[test]
fn directory_is_not_copied_if_too_large_or_link_escapes() {
    let many = LoadContext {
        list: |dir| Ok(vec![dir.join("a")]),
        ..context()
    };
    let escaping = LoadContext {
        real_path: |path| Ok(path.file_name().unwrap().into()),
        ..context()
    };
    let linked = LoadContext {
        real_path: |path| Ok(path.to_str().unwrap().replace("/sub", "-private").into()),
        ..context()
    };
    for (context, message) in [
        (many, "at most 200 entries"),
        (escaping, "leads out of the directory"),
        (linked, "outside the project"),
    ] {
        let error = read(&["@volumes: ['./sub:/a:ro']"])
            .unwrap()
            .stack("shop", &context)
            .unwrap_err();
        assert!(error.message.contains(message), "{error}");
    }
}

#[test]
fn first_deployment_determines_how_directory_is_mounted() {
    for (mount, deployed, expected) in [
        (
            "./sub:/a:ro",
            with_volume("shop_dir.sub"),
            "volume shop_dir.sub/ /a",
        ),
        (
            "./sub/db:/a",
            with_volume("shop_dir.sub"),
            "volume shop_dir.sub/db /a",
        ),
        (
            "./sub:/a",
            with_volume("shop_dir.sub.db"),
            "already the volume shop_dir.sub.db",
        ),
        (
            "./sub:/a",
            with_service("@volumes: ['/old/sub:/a']"),
            "bind /old/sub/ /a",
        ),
        (
            "./sub/db:/b', './sub:/a",
            with_service("@volumes: ['/old/sub:/a']"),
            "bind /old/sub/db/ /b",
        ),
        (
            "./gone:/a:ro",
            with_service("@volumes: ['./sub:/a:ro']"),
            "the service uses a copy of it",
        ),
    ] {
        let outcome = match deploy(&format!("@volumes: ['{mount}']"), deployed) {
            Ok(stack) => {
                format!("{:?} {}", stack.client_paths.new_volumes, mounts(&stack)[0]).replace("[] ", "")
            }
            Err(error) => error.message,
        };
        assert!(
            outcome.contains(expected) && !outcome.contains("NewVolume"),
            "{mount}: {outcome}"
        );
    }
}

#[test]
fn directory_volume_can_be_declared_with_labels_only() {
    let file =
        |entry| format!("services: {{web: {{image: a, volumes: ['./x:/x']}}}}\nvolumes: {{dir.x: {entry}}}");
    for deployed in [Deployed::default(), with_volume("shop_dir.x")] {
        let stack = deploy(&file("{labels: {mesh.scope: cluster}}"), deployed.clone()).unwrap();
        assert_eq!(
            container(&stack).mounts[0]
                .volume_options
                .as_ref()
                .unwrap()
                .labels["mesh.scope"],
            "cluster"
        );
        assert!(
            deploy(&file("{name: other}"), deployed)
                .unwrap_err()
                .message
                .contains("can only have labels")
        );
    }
}

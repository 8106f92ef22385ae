//! Tests the distribution of user-provided images between nodes, and image garbage collection.

use serde_json::Value;

use crate::support::harness::{Lab, is_in_docker, meshctl_stdin, use_native_runtime};
use crate::support::images::{WHOAMI_HEALTH_CHECK, empty_layer, pack_whoami, wait_for_log};
use crate::support::nodes::on;
use crate::support::traffic::{responders, whoami};

/// Imports an image on a worker, so that no manager or registry has it. Checks that a service can still run that image
/// on every node.
#[test]
fn image_imported_on_worker_runs_on_all_nodes() {
    let lab = Lab::up("images", 2);
    let (root, saved) = (lab.disk(2).join("root.tar"), lab.disk(2).join("app.tar"));
    let (root, saved) = (root.to_str().unwrap(), saved.to_str().unwrap());
    pack_whoami(root.as_ref());

    lab.ctl(&["service", "create", "-d", "--name", "web", "me/app:1"])
        .ok();
    lab.wait("the task to report the missing image", || {
        let tasks = lab.ctl(&["service", "ps", "--no-trunc", "web"]).ok();
        tasks
            .contains("No such image: me/app:1 (load it on any node")
            .then_some(())
    });
    lab.ctl(&["service", "rm", "web"]).ok();

    let changes = [
        "-c",
        "ENTRYPOINT [\"/bin/whoami\"]",
        "-c",
        "ENV WHOAMI_VERSION=mine",
    ];
    lab.ctl_on(
        2,
        &[&["image", "import", root, "me/app:1"], &changes[..]].concat(),
    )
    .ok();
    lab.must("service create -d --name unpinned --replicas 0 --no-resolve-image me/app:1");
    let image = lab
        .must("service inspect --format {{.Spec.TaskTemplate.ContainerSpec.Image}}{{.ImageDigest}} unpinned");
    assert_eq!(image.trim(), "me/app:1");
    lab.must("service rm unpinned");
    let spread = [
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--replicas-max-per-node",
        "1",
    ];
    let created = lab.ctl(&[&spread[..], &WHOAMI_HEALTH_CHECK, &["-p", "8080:80", "me/app:1"]].concat());
    // Check that `service create` reports finding the image on the worker `n2`. Skip this with the Docker runtime,
    // where all nodes share one engine and its images.
    assert!(
        is_in_docker()
            || created
                .stderr
                .contains("using image me/app:1 from node n2 (sha256:"),
        "{created:?}"
    );
    created.ok();
    let assert_version = |version: &str| {
        for node in [1, 2] {
            let seen = lab.client(|| {
                responders(20, || {
                    whoami(on(node, 8080)).inspect(|answer| assert_eq!(answer["version"], version))
                })
            });
            assert_eq!(seen.len(), 2);
        }
    };
    assert_version("mine");
    let shown = lab.ctl_on(2, &["image", "inspect", "me/app:1"]).ok();
    let id = serde_json::from_str::<Value>(&shown).unwrap()[0]["Id"]
        .as_str()
        .unwrap()
        .to_owned();
    for (node, name) in [(2, "me/app:1"), (1, id.as_str())] {
        let refused = lab.ctl_on(node, &["image", "rm", name]);
        let user = if is_in_docker() {
            "conflict: unable to"
        } else {
            "container web."
        };
        assert!(refused.stderr.contains(user), "{refused:?}");
    }

    // Import a new image under the same tag. The service keeps the old image until `service update --image` resolves
    // the tag again.
    let changes = [
        "-c",
        "ENTRYPOINT [\"/bin/whoami\"]",
        "-c",
        "ENV WHOAMI_VERSION=next",
    ];
    lab.ctl_on(
        2,
        &[&["image", "import", root, "me/app:1"], &changes[..]].concat(),
    )
    .ok();
    lab.ctl(&["service", "update", "--force", "web"]).ok();
    assert_version("mine");
    lab.ctl(&["service", "update", "--image", "me/app:1", "web"]).ok();
    assert_version("next");
    // Docker's CLI asks for a new lookup by sending the placeholder digest of a manager's image.
    lab.ctl(&["image", "import", root, "me/tool:1"]).ok();
    lab.must("service create -d --name tool --replicas 0 me/tool:1");
    let rebuilt = lab
        .ctl(&["image", "import", "-c", "ENV A=1", root, "me/tool:1"])
        .ok();
    lab.shell(
        "/",
        &format!(
            "docker -H unix://{} service update -d --image me/tool:1 tool",
            lab.socket(1).display()
        ),
    )
    .ok();
    assert_eq!(
        lab.must("service inspect --format {{.ImageDigest}} tool"),
        rebuilt
    );
    lab.must("service rm tool");
    let listed = lab.ctl(&["service", "ls"]).ok();
    assert!(listed.contains(" me/app:1@"), "{listed}");

    // If no node has the image tag any more, `service update --image` must keep the pinned digest.
    let pinned = || {
        lab.must("service inspect --format {{.Spec.TaskTemplate.ContainerSpec.Image}}@{{.ImageDigest}} web")
    };
    let rename = |old, new| {
        lab.ctl_on(2, &["image", "tag", old, new]).ok();
        lab.ctl_on(2, &["image", "rm", old]).ok();
    };
    let before = pinned();
    rename("me/app:1", "me/other:1");
    lab.must("service update -d --image me/app:1 web");
    assert_eq!(pinned(), before);
    rename("me/other:1", "me/app:1");
    lab.ctl(&["service", "rm", "web"]).ok();

    lab.ctl_on(2, &["image", "save", "-o", saved, "me/app:1"]).ok();
    assert_eq!(
        lab.ctl_on(1, &["image", "load", "-i", saved]).ok(),
        "Loaded image: me/app:1\n"
    );
}

#[test]
#[ignore = "slow"]
fn concurrent_image_transfers_copy_shared_layer_once() {
    const LAYER_BYTES: u64 = 32 << 20;
    let (lab, dir) = (
        Lab::native_with_managers("layers", 2, 1),
        tempfile::tempdir().unwrap(),
    );
    // The tasks wait for the node label `go`, so that their downloads start together.
    let script = format!(
        "head -c {LAYER_BYTES} /dev/urandom >data; tar -cf layer.tar data
         for app in a b c; do
             meshctl image import layer.tar $app:1 -c \"CMD $app\"
             meshctl service create -d --name $app --restart-condition none --constraint node.labels.go==yes $app:1 >&2
         done
         meshctl node update --label-add go=yes n2 >&2"
    );
    for id in lab.shell(&dir, &script).ok().lines() {
        lab.wait("n2 to fetch the image", || {
            (lab.ctl_on(2, &["image", "inspect", id]).code == 0).then_some(())
        });
    }
    let links = lab
        .lab(&[
            "exec", "n2", "--", "ip", "-json", "-stats", "link", "show", "eth0",
        ])
        .ok();
    let received = serde_json::from_str::<Value>(&links).unwrap()[0]["stats64"]["rx"]["bytes"]
        .as_u64()
        .unwrap();
    assert!(
        (LAYER_BYTES..2 * LAYER_BYTES).contains(&received),
        "n2 received {received} bytes"
    );
}

#[test]
fn image_gc_keeps_imports_rollback_images_and_last_copies() {
    // With the Docker runtime, all nodes share one engine, so they never fetch images from each other.
    use_native_runtime();
    let env = [
        ("MESHD_IMAGE_GC_AGE", "200ms"),
        ("MESHD_IMAGE_GC_INTERVAL", "100ms"),
    ];
    let lab = Lab::with_env("gc", &["--nodes", "2"], &env);
    let layer = empty_layer(&lab);
    let import = |tag| lab.must(&format!("image import {} app:{tag}", layer.display()));
    let ids = [1, 2, 3].map(|tag| import(tag).trim().to_owned());
    let present = |node| {
        ids.each_ref()
            .map(|id| lab.ctl_on(node, &["image", "inspect", id]).code == 0)
    };
    let options = "--constraint node.hostname==n2 --restart-condition none --update-failure-action continue";
    lab.must(&format!("service create -d --name web {options} app:1"));
    for tag in [2, 3] {
        lab.wait("n2 to fetch the image", || present(2)[tag - 2].then_some(()));
        lab.must(&format!("service update -d --image app:{tag} web"));
        // A rollback skips a version that is replaced during its update, before any of its tasks has run.
        let state = || lab.api(1, "/services/web")["UpdateStatus"]["State"].clone();
        lab.wait("the end of the update", || (state() != "updating").then_some(()));
    }
    wait_for_log(&lab, 2, "removed an unused image", "app:1@");
    lab.wait("n2 to fetch the image", || present(2)[2].then_some(()));
    assert_eq!(present(2), [false, true, true], "app:2 is needed for a rollback");

    // The manager replaces its image with a spare copy. Once no service needs the image, one of the two copies remains.
    lab.must("image rm app:2");
    wait_for_log(&lab, 1, "stored a spare copy", "app:2@");
    lab.must("service rm web");
    wait_for_log(&lab, 2, "removed an unused image", "app:3@");
    let holder = lab.wait("one node to remove app:2", || {
        match (present(1)[1], present(2)[1]) {
            (true, true) => None,
            (on_manager, _) => Some(if on_manager { 1 } else { 2 }),
        }
    });
    wait_for_log(&lab, holder, "last copy", "app:2@");
    assert_eq!(
        (present(1), present(2)),
        ([true, holder == 1, true], [false, holder == 2, false])
    );
}

#[test]
#[ignore = "slow"]
fn managers_keep_images_for_failover_and_rollback() {
    // With the Docker runtime, all nodes share one engine and its images.
    use_native_runtime();
    let env = [
        ("MESHD_IMAGE_GC_AGE", "200ms"),
        ("MESHD_IMAGE_GC_INTERVAL", "500ms"),
    ];
    let lab = Lab::with_env("spare", &["--nodes", "4", "--managers", "3"], &env);
    let run = |node, line: &str| lab.ctl_on(node, &line.split(' ').collect::<Vec<_>>());
    let wait_for_image = |node, id: &str| {
        let is_present = || (run(node, &format!("image inspect {id}")).code == 0).then_some(());
        lab.wait(&format!("n{node} to have {id}"), is_present);
    };
    // A file system that is too small for the image hides the image store of n3.
    let (root, small) = (
        lab.disk(1).join("root.tar"),
        lab.disk(3).join("native/images").display().to_string(),
    );
    let on_n3 = |script: String| lab.lab(&["exec", "n3", "--", "sh", "-ec", &script]).ok();
    on_n3(format!(
        "mkdir -p {small}; mount -t tmpfs -o size=64k small {small}"
    ));
    pack_whoami(&root);
    let import = |node, tag| {
        let line = format!("image import {} app:{tag} -c", root.display());
        let arguments: Vec<_> = line.split(' ').chain(["ENTRYPOINT [\"/bin/whoami\"]"]).collect();
        lab.ctl_on(node, &arguments).ok().trim().to_owned()
    };
    let (old, new) = (import(1, 1), import(4, 2));
    lab.must("node update --availability drain n2");
    lab.must("node update --availability drain n3");
    for (tag, id) in [(1, &old), (2, &new)] {
        let file = format!("services: {{web: {{image: 'app:{tag}', deploy: {{replicas: 0}}}}}}");
        meshctl_stdin(&lab.socket(1), &["stack", "deploy", "-c", "-", "shop"], &file).ok();
        let holders = (1..=4).filter(|node| run(*node, &format!("image inspect {id}")).code == 0);
        assert!(
            holders.count() > 1,
            "the deployment should wait for a spare copy of app:{tag}"
        );
    }
    // The update displaces `app:1` from the previous spec, so only the stack's first revision needs that image.
    lab.must("service update -d --env-add A=1 shop_web");
    for (node, id) in [(1, &new), (2, &new), (2, &old)] {
        wait_for_image(node, id);
    }
    lab.wait("the doctor to report the full disk", || {
        let found = run(3, "doctor --local").stdout;
        (found.contains("cannot keep a spare copy of image app:2@") && found.contains("too full"))
            .then_some(())
    });
    on_n3(format!("mount -o remount,size=8g {small}"));
    wait_for_image(3, &old);
    assert!(!run(3, "doctor --local").stdout.contains("spare copy"));
    assert!(!run(2, "image prune --all --force").ok().contains("sha256:"));

    lab.must(&format!(
        "service create -d --name lost --replicas 0 localhost/lost@sha256:{}",
        "1".repeat(64)
    ));
    lab.wait("the doctor to report the lost image", || {
        run(1, "doctor --local")
            .stdout
            .contains("no node that is up has image localhost/lost@")
            .then_some(())
    });
    lab.must("service rm lost");

    lab.must("node promote n4");
    wait_for_image(4, &old);
    lab.fault(&["crash", "n1"]);
    lab.wait("a new leader", || {
        (run(2, "node update --availability active n2").code == 0).then_some(())
    });
    run(2, "node update --availability drain n4").ok();
    run(2, "stack rollback --to 1 shop").ok();
    run(2, "service scale shop_web=1").ok();
    assert_eq!(
        run(2, "service inspect --format {{.ImageDigest}} shop_web")
            .ok()
            .trim(),
        old
    );
    let log = String::from_utf8_lossy(&lab.log(2)).into_owned();
    assert_eq!(
        log.matches("stored a spare copy").count(),
        2,
        "each image is copied once"
    );
}

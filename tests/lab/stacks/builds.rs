//! Tests `meshctl stack deploy --build` over SSH.

use crate::support::docs;
use crate::support::harness::{Lab, in_docker};
use crate::support::laptop::Laptop;
use crate::support::nodes::on;
use crate::support::remote_access::add_user;
use crate::support::shop::{PORT, Shop};
use crate::support::tasks::task_ids;
use crate::support::traffic::get;

const PROJECT: &str = r#"mkdir site; cd site; cp /usr/bin/busybox .
mkdir libs; ldd busybox | grep -o '/[^ ]*' | xargs -r cp --parents -L -t libs || true
echo 'FROM scratch
COPY libs busybox /
COPY index.html /www/
CMD ["/busybox", "sh", "-c", "/busybox grep crash /www/index.html && exit 3; exec /busybox httpd -f -h /www"]' >Dockerfile
echo 'services: {web: {build: ., init: true, configs: [page], deploy: {mode: global, update_config: {monitor: 2s, parallelism: 0}}}}
configs: {page: {file: index.html}}' >compose.yaml
echo 'services: {web: {ports: ["8080:80"]}}' >compose.override.yaml"#;

fn wait_for_page(lab: &Lab, text: &str) {
    lab.wait(&format!("the page to contain {text}"), || {
        lab.client(|| get(on(2, PORT), "/"))
            .ok()
            .filter(|it| it.contains(text))
    });
}

/// Releases a site several times. `deploy` is the command that builds and deploys it.
fn check_releases(lab: &Lab, deploy: &str) {
    let laptop = Laptop::new(lab);
    laptop.run(PROJECT).0.ok();
    let release = |page: &str| laptop.run(&format!("cd site; echo {page} >index.html; {deploy}"));
    let (first, full) = release("one");
    first.ok();
    let (second, sent) = release("two");
    let second = second.ok();
    assert!(
        second.contains(": 1 of 2 layers") && second.contains("its tasks are replaced"),
        "{second}"
    );
    assert!(sent < full / 10, "{sent} of {full} bytes");
    wait_for_page(lab, "two");

    let state = || {
        (
            task_ids(lab, "site_web"),
            lab.must("config ls -q"),
            lab.must("image ls -q"),
        )
    };
    let before = state();
    for command in [deploy, "meshctl stack deploy"] {
        let again = laptop.run(&format!("cd site/libs; {command} --detach")).0.ok();
        assert!(
            again.contains("Stack site is up to date with revision 2"),
            "{again}"
        );
    }
    let (planted, _) = laptop.run("cd site/libs; chown 54321 ../compose.yaml; meshctl stack diff");
    assert!(planted.stderr.contains("belongs to another user"), "{planted:?}");
    let (broken, _) = laptop.run(&format!("cd site; rm index.html; {deploy}"));
    assert!(
        broken.code == 1 && broken.stderr.contains("cannot build image"),
        "{broken:?}"
    );
    assert_eq!(state(), before);

    let (crashed, _) = release("crash");
    assert!(
        crashed.code == 1 && crashed.stderr.contains("output: crash"),
        "{crashed:?}"
    );
    assert!(
        crashed.stderr.contains("site_web runs revision 2\n"),
        "{crashed:?}"
    );
    lab.must("stack rollback site");
    wait_for_page(lab, "two");
    // The tag still names the failed release.
    let diff_after = |edit: &str| {
        laptop
            .run(&format!(
                "cd site; sed -i '{edit}' compose.yaml; meshctl stack diff"
            ))
            .0
            .ok()
    };
    let diff = diff_after("s/build:/image: site-web, build:/");
    assert!(!diff.contains("ContainerSpec.Image: "), "{diff}");
    let diff = diff_after("s/build: .,//");
    assert!(
        diff.contains("ContainerSpec.Image: ") && diff.contains("its tasks are replaced"),
        "{diff}"
    );
}

#[test]
fn release_sends_only_changed_layers() {
    check_releases(
        &Lab::up("build", 2),
        "meshctl stack deploy --build --builder buildah",
    );
}

/// The deployer connects to a manager that is not the leader.
#[test]
#[ignore = "slow"]
fn deployer_builds_releases_and_rolls_back() {
    let lab = Lab::with_env(
        "deployer",
        &["--nodes", "2", "--managers", "2"],
        &[("MESHD_TLS_ADDR", "0.0.0.0")],
    );
    let laptop = Laptop::new(&lab);
    let deploy = "meshctl stack deploy --build --builder buildah";
    laptop
        .run(&format!("{PROJECT}; echo one >index.html; {deploy}"))
        .0
        .ok();
    add_user(
        &lab,
        laptop.dir.path(),
        ("ci", "deployer --stack site"),
        2,
        "meshctl",
    );
    let as_deployer = |script: &str| {
        let connect = "meshctl() { command meshctl -H tcp://192.0.2.12 --cert-path ../ci \"$@\"; }";
        lab.client(|| laptop.run(&format!("cd site; {connect}; {script}")).0)
    };
    let tagged = || lab.api(1, "/images/site-web/json")["Id"].take();
    let before = tagged();
    as_deployer(&format!("echo two >index.html; {deploy}")).ok();
    wait_for_page(&lab, "two");
    assert_eq!(tagged(), before);
    let crashed = as_deployer(&format!("echo crash >index.html; {deploy}"));
    assert!(
        crashed.code == 1 && crashed.stderr.contains("output: crash"),
        "{crashed:?}"
    );
    as_deployer("for verb in history ps services logs 'rollback --to 1'; do meshctl stack $verb; done").ok();
    wait_for_page(&lab, "one");
    let refused = as_deployer("sed -i s/8080/8081/ compose.override.yaml; meshctl stack deploy");
    assert!(
        refused.code == 1 && refused.stderr.contains("cannot change the ports"),
        "{refused:?}"
    );
}

#[test]
#[ignore = "repeats a test with another builder"]
fn docker_builds_releases() {
    let lab = Lab::native_with_managers("dbuild", 2, 1);
    lab.start_default_engine(1);
    let engine = format!("DOCKER_HOST=unix://{}", lab.engine_socket().display());
    check_releases(&lab, &format!("{engine} meshctl stack deploy --build"));
}

/// With the containerd image store, buildx 0.29 writes a digest to `--iidfile` that the engine does not know.
#[test]
#[ignore = "repeats a test with another builder"]
fn docker_builds_releases_although_it_reports_unknown_id() {
    const WRAPPER: &str = r#"#!/bin/sh
PATH=${PATH#*:}; docker "$@" || exit
while [ $# -gt 1 ]; do [ "$1" != --iidfile ] || printf sha256:%064d 0 >"$2"; shift; done"#;
    let lab = Lab::native_with_managers("iidfile", 2, 1);
    lab.start_default_engine(1);
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("docker"), WRAPPER).unwrap();
    lab.shell(&dir, "chmod +x docker").ok();
    let deploy = format!(
        "PATH={}:$PATH DOCKER_HOST=unix://{} meshctl stack deploy --build",
        dir.path().display(),
        lab.engine_socket().display()
    );
    check_releases(&lab, &deploy);
}

#[test]
#[ignore = "repeats a test with another builder"]
fn preview_on_engine_of_node_keeps_its_tags() {
    in_docker(|| {
        let lab = Lab::up("ownbuild", 1);
        let script = format!(
            "{PROJECT}; export DOCKER_HOST=unix://{}
            echo one >index.html; meshctl stack deploy --build; before=$(docker images -q site-web)
            echo two >index.html; meshctl stack diff --build; test $before = $(docker images -q site-web)
            meshctl stack deploy --build; test $before != $(docker images -q site-web)",
            lab.engine_socket().display()
        );
        let dir = tempfile::tempdir().unwrap();
        lab.shell(&dir, &script).ok();
    });
}

#[test]
#[ignore = "builds and sends a Debian image"]
fn example_stack_is_released_with_one_command() {
    let shop = Shop::deployed(Lab::up("source", 3), "");
    let laptop = Laptop::new(&shop.lab);
    // The vfs driver would copy the whole base image for each build step.
    laptop
        .run(&format!(
            "sed -i s/vfs/overlay/ storage.conf; cp -r {}/docs .",
            docs::REPOSITORY
        ))
        .0
        .ok();
    let commands = docs::commands("docs/guides/example-stack.md", Some("Release the example stack"));
    let (database, mut last) = (task_ids(&shop.lab, "shop_db"), 0);
    for (_, command) in &commands[1..] {
        let (ran, sent) = laptop.run(&format!("{}\n{command}", commands[0].1));
        println!("{command}\n{}sent {sent} bytes", ran.ok());
        last = sent;
    }
    assert!(last < 200_000, "the release sent {last} bytes");
    wait_for_page(&shop.lab, "views");
    assert_eq!(task_ids(&shop.lab, "shop_db"), database);
}

//! Tests that the services of a Compose project behave as they do under `docker compose`.

use std::collections::BTreeSet;

use tempfile::TempDir;

use crate::support::harness::{Lab, in_docker};
use crate::support::images::copy_program;

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/lab/stacks/compose_behaviour.yaml");

/// Imports an image whose entrypoint fails, when appended to `docker` or `meshctl`.
const IMPORT: &str =
    r#"image import -c 'ENTRYPOINT ["false"]' -c 'CMD ["echo", "image command"]' root.tar probe:1"#;

const DEPLOY: &str =
    "timeout 120 meshctl stack deploy --detach=false --resolve-image never -c compose.yaml p";

/// Prints the logs of all services, and the state of each task.
const OBSERVE: &str = r"for service in web slow seed cleared; do meshctl service logs --raw p_$service; done
    meshctl stack ps p --format '{{.Name}} {{.CurrentState}}' | sed -E 's/p_(\w+)\.1 (\w+).*/\1 \2/'";

const EXPECTED: [&str; 8] = [
    "cleared Complete",
    "image command",
    "seed 1.{{ .Ext }}",
    "seed Complete",
    "slow Running",
    "slow waited",
    "web Running",
    "web bound",
];

fn project(lab: &Lab) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(PROJECT, dir.path().join("compose.yaml")).unwrap();
    copy_program("/bin/busybox", &dir.path().join("root"));
    let script =
        "for name in sh echo false grep httpd printf sleep wget; do ln -s busybox root/bin/$name; done
        mkdir root/www; echo ok >root/www/index.html; tar -C root -cf root.tar .";
    lab.shell(&dir, script).ok();
    dir
}

/// Waits until `script` prints the `EXPECTED` lines in any order.
fn wait_for_expected(lab: &Lab, dir: &TempDir, script: &str) {
    let mut seen = BTreeSet::new();
    lab.wait("the expected logs and states", || {
        let output = lab.shell(dir, script).ok();
        let mut lines: Vec<_> = output.lines().collect();
        lines.sort_unstable();
        if seen.insert(output.clone()) {
            println!("{lines:?}");
        }
        (lines == EXPECTED).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn compose_project_starts_once_and_survives_reboot() {
    let lab = Lab::up("behaves", 1);
    let dir = project(&lab);
    lab.shell(&dir, &format!("meshctl {IMPORT}; {DEPLOY}")).ok();
    wait_for_expected(&lab, &dir, OBSERVE);
    assert_eq!(
        lab.must("service ls --filter name=p_seed --format {{.Replicas}}")
            .trim(),
        "0/1 (1/1 completed)"
    );
    let web = lab.must("service ps -q p_web");

    lab.fault(&["crash", "n1"]);
    lab.fault(&["start", "n1"]);
    lab.wait("web to be replaced", || {
        let tasks = lab
            .ctl(&["service", "ps", "-q", "-f", "desired-state=running", "p_web"])
            .stdout;
        (!tasks.is_empty() && tasks != web).then_some(())
    });
    lab.shell(&dir, &format!("RELEASE=2 ATTACHABLE=true {DEPLOY}"))
        .ok();
    assert_eq!(lab.api(1, "/networks/p_app-net")["Attachable"], true);
    assert!(
        lab.must("events --since 1h --until 0s --filter type=audit")
            .contains("Attachable")
    );
    let runs = |service: &str| lab.must(&format!("service ps -q {service}")).lines().count();
    assert_eq!(["p_cleared", "p_seed", "p_slow", "p_web"].map(runs), [1, 2, 2, 2]);
}

#[test]
#[ignore = "needs docker-compose"]
fn both_runtimes_match_docker_compose() {
    let lab = Lab::native("composed");
    lab.start_default_engine(1);
    let (dir, engine) = (project(&lab), lab.engine_socket());
    let setup = format!(
        "export DOCKER_HOST=unix://{} COMPOSE_PROJECT_NAME=p PATH=$PATH:~/.cache/mesh/tools/compose/bin",
        engine.display()
    );
    lab.shell(
        &dir,
        &format!("{setup}; docker {IMPORT}; timeout 120 docker-compose up -d"),
    )
    .ok();
    let observe = r"docker-compose logs --no-log-prefix
        docker-compose ps -a --format '{{.Service}} {{.Status}}' | sed 's/Up.*(healthy)/Running/; s/Exited (0).*/Complete/'";
    wait_for_expected(&lab, &dir, &format!("{setup}; {observe}"));
    lab.shell(&dir, &format!("{setup}; docker-compose down")).ok();
    drop(lab);
    compose_project_starts_once_and_survives_reboot();
    in_docker(compose_project_starts_once_and_survives_reboot);
}

#[test]
#[ignore = "compares clients"]
fn flags_and_formats_match_docker_cli() {
    let lab = Lab::up("samecli", 1);
    let script = r#"echo 'services: {web: {image: "mesh/whoami:1"}}' | meshctl stack deploy --detach=0 -c - p
        echo hello | meshctl config create c -
        same() { ours=$(meshctl "$@"); theirs=$(docker -H "$MESH_HOST" "$@"); [ "$ours" = "$theirs" ]; }
        same node ps -q; same stack ps -q p; same service ps -q p_web; same stack ps -q=true --no-trunc=false p
        same node ls --format '{{.TLSStatus}}'
        same config inspect c --format '{{printf "%s" .Spec.Data}} {{json .Spec.Data}}'
        same service logs --raw --tail -1 p_web"#;
    lab.shell("/", script).ok();
}

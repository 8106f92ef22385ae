//! Tests a release pipeline that has only a clean checkout and a deployer's certificate.

use std::collections::BTreeSet;

use crate::support::harness::{CmdOutput, Lab};
use crate::support::laptop::Laptop;
use crate::support::remote_access::add_user;

/// Creates the checkout `site`, which has no `.env`.
const CHECKOUT: &str = r#"mkdir site; cd site; cp /usr/bin/busybox .
mkdir libs; ldd busybox | grep -o '/[^ ]*' | xargs -r cp --parents -L -t libs || true
echo 'FROM scratch
COPY libs busybox /
COPY version /www/
CMD ["/busybox", "httpd", "-f", "-h", "/www"]' >Dockerfile
echo 'services:
  web:
    build: .
    init: true
    env_file: .env
    environment: {DATABASE_URL: "postgres://app:${PASSWORD:?}@db"}
    deploy: {update_config: {monitor: 1s}}' >compose.yaml"#;

/// Runs `script` in the checkout, on the lab's client machine. meshctl has only the certificate of the user `ci`.
fn as_deployer(laptop: &Laptop, script: &str) -> CmdOutput {
    let connect =
        "unset MESH_HOST; meshctl() { command meshctl -H tcp://192.0.2.11 --cert-path ../ci \"$@\"; }";
    laptop
        .lab
        .client(|| laptop.run(&format!("cd site; {connect}; {script}")).0)
}

/// Returns the digest of the image that the only task of `stack` runs.
fn digest(lab: &Lab, stack: &str) -> String {
    let tasks = lab.running(&format!("{stack}_web"));
    assert_eq!(tasks.len(), 1, "{tasks:?}");
    let image = tasks[0].value["Spec"]["ContainerSpec"]["Image"].as_str().unwrap();
    let start = image
        .find("sha256:")
        .unwrap_or_else(|| panic!("{image} has no digest"));
    image[start..].to_owned()
}

/// Returns the IDs of the cluster's objects, and of the containers on the node.
fn objects(lab: &Lab) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for kind in [
        "services",
        "tasks",
        "secrets",
        "configs",
        "networks",
        "containers/json?all=1",
    ] {
        for object in lab.cluster(&format!("/{kind}")).as_array().unwrap() {
            let id = object.get("ID").unwrap_or(&object["Id"]);
            found.insert(format!("{kind} {id}"));
        }
    }
    found
}

#[test]
fn deployer_builds_runs_and_promotes_from_clean_checkout() {
    let lab = Lab::with_env("staging", &["--nodes", "1"], &[("MESHD_TLS_ADDR", "0.0.0.0")]);
    let laptop = Laptop::new(&lab);
    laptop.run(CHECKOUT).0.ok();
    // Only an admin can create a service, so the admin deploys an earlier version once.
    for stack in ["staging", "production"] {
        let set_up = format!(
            "printf 'STAGE={stack}\\nPASSWORD={stack}-password\\n' >{stack}.env
             meshctl stack env import -s {stack} {stack}.env; rm {stack}.env
             cd site; echo earlier >version; meshctl stack deploy --build --builder buildah {stack}"
        );
        laptop.run(&set_up).0.ok();
    }
    let role = "deployer --stack staging --stack production";
    add_user(&lab, laptop.dir.path(), ("ci", role), 1, "meshctl");
    let run = |stack: &str, status: u8| {
        let script =
            format!("/busybox cat /www/version; echo $STAGE $DATABASE_URL; echo warning >&2; exit {status}");
        as_deployer(
            &laptop,
            &format!("meshctl stack run -s {stack} web /busybox sh -c '{script}'"),
        )
    };

    as_deployer(
        &laptop,
        "echo tested >version; meshctl stack deploy --build --builder buildah staging",
    )
    .ok();
    let tested = digest(&lab, "staging");

    let before = objects(&lab);
    let ran = run("staging", 3);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert_eq!(ran.stdout, "tested\nstaging postgres://app:staging-password@db\n");
    assert!(ran.stderr.lines().any(|line| line == "warning"), "{ran:?}");
    lab.wait("the command's service, task and container to be removed", || {
        (objects(&lab) == before).then_some(())
    });

    // The checkout has changed since the build, so only the promoted image has the tested version.
    as_deployer(
        &laptop,
        "echo later >version; meshctl stack deploy --images-from staging production",
    )
    .ok();
    assert_eq!(digest(&lab, "production"), tested);
    assert_eq!(digest(&lab, "staging"), tested);
    assert_eq!(
        run("production", 0).ok(),
        "tested\nproduction postgres://app:production-password@db\n"
    );
}

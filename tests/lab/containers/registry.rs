//! Tests image pulls from a real registry (Debian's `docker-registry`) with TLS and authentication. The registry runs
//! on the lab's client machine.

use std::fs;
use std::process::Command;

use serde_json::json;

use crate::support::harness::{CmdOutput, Lab, bin, in_docker, is_in_docker};
use crate::support::images::{WHOAMI_HEALTH_CHECK, empty_layer, wait_for_log};
use crate::support::nodes::on;
use crate::support::registry::{PASSWORD, Registry, USER};
use crate::support::traffic::{responders, whoami};

#[test]
fn private_image_is_pulled_with_user_credentials() {
    let lab = Lab::up("registry", 2);
    let registry = Registry::start(&lab);
    // The test cluster's initial Docker Engine cannot reach the registry. Kill that engine and start a new one on node
    // n1.
    if is_in_docker() {
        lab.fault(&["kill-engine"]);
        lab.start_default_engine(1);
    }
    lab.client(|| registry.push_image("1", "mine"));
    let (image, home) = (
        format!("{}/app:1", registry.address),
        registry.dir.path().join("home"),
    );
    let host = format!("unix://{}", lab.socket(1).display());
    let ctl = |arguments: &[&str]| -> CmdOutput {
        let mut command = Command::new(bin().join("meshctl"));
        command
            .env("DOCKER_CONFIG", &home)
            .args(["-H", &host])
            .args(arguments)
            .output()
            .unwrap()
            .into()
    };

    // Create the service without registry credentials. Its task must report that the registry denied access.
    ctl(&["service", "create", "-d", "--name", "web", &image]).ok();
    let denied = if is_in_docker() {
        "no basic auth credentials".to_owned()
    } else {
        format!("access to {image} denied")
    };
    lab.wait("the task to report that access was denied", || {
        ctl(&["service", "ps", "--no-trunc", "web"])
            .ok()
            .contains(&denied)
            .then_some(())
    });
    ctl(&["service", "rm", "web"]).ok();
    assert!(ctl(&["pull", &image]).stderr.contains(&denied));
    let login = |password: &str| ctl(&["login", "-u", USER, "-p", password, &registry.address]);
    let refused = login("guess");
    assert!(refused.code != 0 && !home.exists(), "{refused:?}");
    assert_eq!(login(PASSWORD).ok(), "Login Succeeded\n");

    // Import a different image under the same name on the worker. The service must still run the registry's image. Labs
    // that use Docker skip this step, because their nodes share one Docker Engine.
    if !is_in_docker() {
        let (layer, changes) = (
            registry.dir.path().join("layer"),
            ["-c", "ENV WHOAMI_VERSION=forged"],
        );
        let forged = [
            "image",
            "import",
            layer.to_str().unwrap(),
            &image,
            "-c",
            "ENTRYPOINT [\"/bin/whoami\"]",
        ];
        lab.ctl_on(2, &[&forged[..], &changes].concat()).ok();
    }
    let spread = [
        "--replicas",
        "2",
        "--replicas-max-per-node",
        "1",
        "-p",
        "8080:80",
        "--with-registry-auth",
    ];
    ctl(&[
        &["service", "create", "--name", "web"],
        &spread[..],
        &WHOAMI_HEALTH_CHECK,
        &[&image],
    ]
    .concat())
    .ok();
    for node in [1, 2] {
        let seen = lab.client(|| {
            responders(20, || {
                whoami(on(node, 8080)).inspect(|answer| assert_eq!(answer["version"], "mine"))
            })
        });
        assert_eq!(seen.len(), 2);
    }
    let shown = ctl(&["service", "inspect", "web"]).ok();
    assert!(
        shown.contains(r#""ImageDigest": "sha256:"#) && !shown.contains("username"),
        "{shown}"
    );
    for node in [1, 2] {
        let found = Command::new("grep")
            .args(["-rlF", PASSWORD])
            .arg(lab.disk(node))
            .output()
            .unwrap();
        assert_eq!(
            String::from_utf8_lossy(&found.stdout),
            "",
            "the password is on the disk of n{node}"
        );
        assert!(!String::from_utf8_lossy(&lab.log(node)).contains(PASSWORD));
    }

    let pulled = ctl(&["image", "pull", &image]).ok();
    // The Docker Engine has so far pulled the image by digest and does not know its tag. It therefore reports a pull by
    // tag as a new download.
    let status = if is_in_docker() {
        "Downloaded newer image"
    } else {
        "Image is up to date"
    };
    assert!(
        pulled.contains(&format!("Status: {status} for {image}")),
        "{pulled}"
    );
    let missing = ctl(&["pull", &format!("{}/app:2", registry.address)]);
    // Docker's containerd image store has a message of its own.
    let is_from_containerd = is_in_docker() && missing.stderr.ends_with("/app:2: not found\n");
    assert!(
        is_from_containerd || missing.stderr.contains("app:2 not found: manifest unknown"),
        "{missing:?}"
    );
    assert!(
        ctl(&["logout", &registry.address])
            .ok()
            .starts_with("Removing login credentials")
    );
    ctl(&["service", "rm", "web"]).ok();
}

#[test]
#[ignore = "slow"]
fn deployment_costs_no_pull_and_private_image_outlives_its_registry() {
    let lab = Lab::up("pulls", 2);
    let registry = Registry::start(&lab);
    let dir = registry.dir.path();
    let ctl = |line: &str| {
        let mut command = Command::new(bin().join("meshctl"));
        command.current_dir(dir).env("DOCKER_CONFIG", dir.join("home"));
        command
            .arg("-H")
            .arg(format!("unix://{}", lab.socket(1).display()))
            .args(line.split(' '));
        CmdOutput::from(command.output().unwrap()).ok()
    };
    let image = format!("{}/app:1", registry.address);
    let service = json!({"image": image, "deploy": {"placement": {"constraints": ["node.hostname==n2"]}}});
    fs::write(
        dir.join("compose.yaml"),
        json!({"services": {"a": service, "b": service}}).to_string(),
    )
    .unwrap();
    ctl(&format!("login -u {USER} -p {PASSWORD} {}", registry.address));

    // The tag that a manager has pulled must not outrank the registry's newer image.
    lab.client(|| registry.push_image("1", "old"));
    ctl(&format!("image pull {image}"));
    lab.client(|| registry.push_image("1", "new"));
    // A service that has no digest yet must get one, or no later push would reach it.
    ctl("stack deploy --detach --resolve-image never shop");
    ctl("stack deploy --with-registry-auth shop");
    let version = |task: &str| ctl(&format!("exec {task} whoami get http://127.0.0.1/"));
    assert!(version("shop_a.1").contains("version=new"));

    let count = || ["GET", "HEAD"].map(|method| registry.manifest_requests(method));
    let [gets, heads] = count();
    ctl("stack deploy --with-registry-auth shop");
    lab.wait("the registry to log the lookup", || {
        (count()[1] > heads).then_some(())
    });
    assert_eq!(count(), [gets, heads + 1]);

    wait_for_log(&lab, 1, "stored a spare copy", &image);
    drop(registry);
    lab.fault(&["crash", "n2"]);
    lab.must("service update --detach --constraint-rm node.hostname==n2 shop_a");
    lab.wait("the replacement on n1 to serve", || {
        let page = lab
            .ctl(&["exec", "shop_a.1", "whoami", "get", "http://127.0.0.1/"])
            .stdout;
        page.contains("version=new").then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn unused_images_are_removed_when_disk_is_low_if_they_can_be_pulled_again() {
    let env = [
        ("MESHD_IMAGE_GC_THRESHOLD", "1%"),
        ("MESHD_IMAGE_GC_INTERVAL", "100ms"),
    ];
    let lab = Lab::with_env("pressure", &["--nodes", "1"], &env);
    let registry = Registry::start(&lab);
    if is_in_docker() {
        lab.fault(&["kill-engine"]);
        lab.start_default_engine(1);
    }
    let ctl = |line: &str| {
        let mut command = Command::new(bin().join("meshctl"));
        command.env("DOCKER_CONFIG", registry.dir.path().join("home"));
        command
            .arg("-H")
            .arg(format!("unix://{}", lab.socket(1).display()))
            .args(line.split(' '));
        CmdOutput::from(command.output().unwrap())
    };
    let (repository, layer) = (format!("{}/app", registry.address), empty_layer(&lab));
    ctl(&format!("login -u {USER} -p {PASSWORD} {}", registry.address)).ok();
    let fetch = |tag: &str| {
        lab.client(|| registry.push_with_layer(tag, tag, &layer));
        // Create a service that makes the node pull the image. The image contains no program, so the first task fails.
        // The long restart delay then keeps the replacement task in the state `Ready`.
        let options = "--with-registry-auth --restart-delay 1h";
        ctl(&format!(
            "service create -d {options} --name {tag} {repository}:{tag}"
        ))
        .ok();
        lab.wait("the task to be prepared", || {
            ctl(&format!("service ps {tag}"))
                .ok()
                .contains("Ready ")
                .then_some(())
        });
        let format = "{{.Spec.TaskTemplate.ContainerSpec.Image}}@{{.ImageDigest}}";
        ctl(&format!("service inspect --format {format} {tag}"))
            .ok()
            .trim()
            .to_owned()
    };
    let [current, old, lost] = ["current", "old", "lost"].map(fetch);
    let (_, digest) = lost.split_once("@sha256:").unwrap();
    let revisions = "data/docker/registry/v2/repositories/app/_manifests/revisions/sha256";
    fs::remove_dir_all(registry.dir.path().join(revisions).join(digest)).unwrap();

    // Remove the services `old` and `lost`, so that their images become unused. The node deletes an unused image only
    // if the registry still has a copy. Keep the service `current`, because the node needs its credentials to query the
    // registry.
    ctl("service rm old lost").ok();
    wait_for_log(&lab, 1, "removed an unused image", &old);
    wait_for_log(&lab, 1, "last copy", &lost);
    let is_present = |image: String| ctl(&format!("image inspect {image}")).code == 0;
    assert_eq!([current, old, lost].map(is_present), [true, false, true]);
}

#[test]
#[ignore = "slow"]
fn unused_images_are_removed_from_docker_engine_when_disk_space_is_low() {
    in_docker(unused_images_are_removed_when_disk_is_low_if_they_can_be_pulled_again);
}

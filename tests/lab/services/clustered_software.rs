//! Runs the guide to clustered software with real etcd.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::support::docs::{self, REPOSITORY};
use crate::support::harness::{Lab, count};

const PAGE: &str = "docs/guides/clustered-software.md";

fn run(lab: &Lab, dir: &Path, heading: &str) -> String {
    let commands = docs::commands(PAGE, Some(heading))
        .into_iter()
        .map(|(_, command)| command + "\n");
    // Tests download nothing. `.ci/setup` has unpacked the same packages.
    let commands: String = commands
        .filter(|it| !it.contains("apt-get") && !it.contains("dpkg"))
        .collect();
    lab.shell(dir, &commands).ok()
}

fn member_nodes(lab: &Lab, service: &str) -> BTreeSet<u8> {
    lab.running(service).iter().map(|task| task.node).collect()
}

#[test]
#[ignore = "needs etcd"]
fn etcd_members_are_spread_and_survive_loss_of_any_node() {
    let (lab, dir) = (Lab::with_managers("etcd", 3, 3), tempfile::tempdir().unwrap());
    let (dir, page) = (
        dir.path(),
        fs::read_to_string(Path::new(REPOSITORY).join(PAGE)).unwrap(),
    );
    let file = page
        .split_once("```yaml\n")
        .unwrap()
        .1
        .split_once("```")
        .unwrap()
        .0;
    let unpack = r#"mkdir -p rootfs/usr; cp -r "${XDG_CACHE_HOME:-$HOME/.cache}"/mesh/tools/packages/etcd/usr/bin rootfs/usr"#;
    lab.shell(dir, unpack).ok();
    run(&lab, dir, "Build an image");

    // Each of these deployments has new volumes. Every second one has no limit per node.
    for round in 1..count(3, 20) {
        let (services, volumes) = file.rsplit_once("etcd-").unwrap();
        let file = format!("{services}round{round}-{volumes}");
        fs::write(
            dir.join("round.yaml"),
            file.replace("per_node: 1", &format!("per_node: {}", round % 2)),
        )
        .unwrap();
        lab.shell(dir, &format!("meshctl stack deploy -c round.yaml round{round}"))
            .ok();
        assert_eq!(
            member_nodes(&lab, &format!("round{round}_etcd")).len(),
            3,
            "deployment {round}"
        );
        lab.must(&format!("stack rm round{round}"));
    }
    fs::write(dir.join("etcd.yaml"), file).unwrap();
    assert!(run(&lab, dir, "Deploy etcd").ends_with("greeting\nhello\n"));
    assert_eq!(member_nodes(&lab, "kv_etcd").len(), 3);
    run(&lab, dir, "Update the cluster");
    run(&lab, dir, "Back up the data");

    for lost in 1..=3 {
        let survivor = lab
            .running("kv_etcd")
            .into_iter()
            .find(|task| task.node != lost)
            .unwrap();
        let member = format!("kv_etcd.{}.{}", survivor.value["Slot"], survivor.id);
        lab.fault(&["crash", &format!("n{lost}")]);
        lab.wait("etcd to accept a write", || {
            (lab.ctl_on(
                survivor.node,
                &["exec", &member, "etcdctl", "put", &format!("lost{lost}"), "yes"],
            )
            .code
                == 0)
                .then_some(())
        });
        lab.fault(&["start", &format!("n{lost}")]);
        lab.wait("all members to be healthy", || {
            let health = ["exec", &member, "etcdctl", "endpoint", "health", "--cluster"];
            (lab.ctl_on(survivor.node, &health).code == 0 && member_nodes(&lab, "kv_etcd").len() == 3)
                .then_some(())
        });
    }
    let values = lab.must("exec kv_etcd.1 etcdctl get --prefix --print-value-only lost");
    assert_eq!(values, "yes\n".repeat(3));
}

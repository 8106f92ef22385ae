//! Tests which volumes `meshctl stack rm --volumes` deletes.

use std::fs;

use crate::support::harness::Lab;
use crate::support::images::import_busybox;

const FILE: &str = "services:
  app:
    image: busybox
    command: sleep 9999
    init: true
    volumes: ['slot:/slot', 'node:/node', 'id:/id', 'bound:/bound', 'given:/given']
    deploy: {replicas: 2, update_config: {monitor: 1s}}
volumes:
  slot: {name: 'slot-{{.Task.Slot}}'}
  node: {name: '{{.Node.Hostname}}-{{.Task.Slot}}'}
  id: {name: 'id-{{.Service.ID}}'}
  bound: {driver_opts: {type: none, o: bind, device: DIRECTORY}}
  given: {external: true}
";

#[test]
fn removal_deletes_volumes_of_removed_replicas_and_services() {
    let lab = Lab::up("stackrm", 1);
    import_busybox(&lab, 1);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("stack.yml");
    fs::write(&file, FILE.replace("DIRECTORY", dir.path().to_str().unwrap())).unwrap();
    lab.must("volume create given");
    lab.must("volume create slot-3");
    lab.shell(&dir, "meshctl stack deploy -c stack.yml shop").ok();
    assert_eq!(lab.must("volume ls -q").lines().count(), 8);

    lab.must("service scale shop_app=1");
    lab.must("stack rm --detach=false shop");
    lab.shell(&dir, "sed -i 's/replicas: 2/replicas: 1/' stack.yml")
        .ok();
    lab.shell(&dir, "meshctl stack deploy -c stack.yml shop").ok();
    lab.must("stack rm --volumes --force shop");
    assert_eq!(
        Vec::from_iter(lab.must("volume ls -q").lines()),
        ["given", "slot-3"]
    );
    assert!(file.exists());
}

#[test]
fn removal_does_not_wait_for_node_that_is_down() {
    let lab = Lab::up("rmdown", 2);
    import_busybox(&lab, 1);
    let dir = tempfile::tempdir().unwrap();
    let file = "services:
  app: {image: busybox, command: sleep 9999, init: true, volumes: ['data:/data'], deploy: {mode: global}}
volumes: {data: }
";
    fs::write(dir.path().join("stack.yml"), file).unwrap();
    lab.shell(&dir, "meshctl stack deploy -c stack.yml shop").ok();
    lab.fault(&["crash", "n2"]);
    lab.wait("n2 to be down", || {
        lab.must("node ls").contains("Down").then_some(())
    });

    let refused = lab.ctl(&["stack", "rm", "--volumes", "--force", "shop"]);
    assert!(refused.stderr.contains("n2 has volume shop_data"), "{refused:?}");
    let removed = lab.ctl(&["stack", "rm", "--detach=false", "shop"]);
    assert!(
        removed.code == 0 && removed.stderr.contains("node n2 is down"),
        "{removed:?}"
    );
}

#[test]
fn removal_fails_if_only_volumes_of_stack_are_left() {
    let lab = Lab::up("rmagain", 1);
    lab.must("volume create --label com.docker.stack.namespace=shop shop_data");
    let refused = lab.ctl(&["stack", "rm", "--volumes", "--force", "shop"]);
    assert!(
        refused.code == 1 && refused.stderr.contains("volume rm --cluster shop_data"),
        "{refused:?}"
    );
    lab.must("volume rm --cluster shop_data");
    lab.must("stack rm --volumes --force shop");
}

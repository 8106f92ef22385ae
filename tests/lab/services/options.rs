//! Tests that service options take effect in the running task: host networking, devices, privileges, and log and volume
//! drivers.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::process::Command;

use mesh_lab::layout::Machine;

use crate::support::harness::{CmdOutput, Lab, is_in_docker, node_name};
use crate::support::nodes::on;
use crate::support::traffic::whoami;

/// Returns `/proc/PID/` followed by `path`, where `PID` is the process ID of the service's only task.
fn of_task(lab: &Lab, service: &str, path: &str) -> String {
    format!("/proc/{}/{path}", lab.running(service)[0].pid)
}

fn wait_for_error(lab: &Lab, service: &str, error: &str) {
    lab.wait(error, || {
        lab.must(&format!("service ps --no-trunc {service}"))
            .contains(error)
            .then_some(())
    });
}

#[test]
fn host_network_task_runs_in_node_namespace() {
    let lab = Lab::up("hostnet", 1);
    let node = Machine::Node(node_name(1));
    let docker = format!(
        "-H unix://{} service create -d --no-resolve-image --name web --network host \
         --container-label mesh.health-http=8081/healthz --health-interval 100ms \
         -p mode=host,published=8081,target=8081 mesh/whoami:1 --port 8081",
        lab.socket(1).display()
    );
    let veths = || {
        let list = || {
            Command::new("ip")
                .args(["-o", "link", "show", "type", "veth"])
                .output()
                .unwrap()
        };
        CmdOutput::from(lab.inside(node, list)).ok().lines().count()
    };
    lab.wait_converged();
    let veths_before = veths();
    CmdOutput::from(
        Command::new("docker")
            .args(docker.split_whitespace())
            .output()
            .unwrap(),
    )
    .ok();
    if is_in_docker() {
        // Expect the task to fail until the Docker Engine is restarted inside the node's network namespace. The engine
        // initially runs outside that namespace, so its host network is not the node's network.
        wait_for_error(
            &lab,
            "web",
            "host networking requires that dockerd and meshd share a network namespace",
        );
        lab.fault(&["kill-engine"]);
        lab.start_default_engine(1);
    }
    let task = lab.wait("the task to be healthy", || lab.running("web").pop());
    let namespace = || fs::read_link(of_task(&lab, "web", "ns/net")).unwrap();
    let nodes_namespace = fs::read_link(format!("/proc/{}/ns/net", lab.daemon(1))).unwrap();
    assert_eq!((namespace(), veths()), (nodes_namespace.clone(), veths_before));
    assert_eq!(lab.client(|| whoami(on(1, 8081))).unwrap()["service"], "web");
    let etc = |name: &str| fs::read_to_string(of_task(&lab, "web", &format!("root/etc/{name}"))).unwrap();
    assert_eq!(etc("hostname"), "n1\n");
    assert!(
        !etc("resolv.conf").contains("169.254.53.53"),
        "{}",
        etc("resolv.conf")
    );
    if !is_in_docker() {
        lab.must("run -d --name single --network host mesh/whoami:1 --port 8082");
        let pid = &lab.api(1, "/containers/single/json")["State"]["Pid"];
        for name in ["resolv.conf", "hosts"] {
            assert_eq!(
                fs::read_to_string(format!("/proc/{pid}/root/etc/{name}")).unwrap(),
                etc(name)
            );
        }
        lab.must("rm -f single");
    }
    let stats = lab.api(
        1,
        &format!("/containers/{}/stats?stream=false&one-shot=true", task.id),
    );
    assert!(
        stats["networks"]
            .as_object()
            .is_none_or(serde_json::Map::is_empty),
        "{stats}"
    );
    let capture = lab.ctl(&["capture", &task.id]);
    assert!(
        capture.stderr.contains("the task uses the host network"),
        "{capture:?}"
    );

    lab.fault(&["kill", "n1"]);
    lab.fault(&["start", "n1"]);
    lab.wait_state(1, "active");
    lab.wait_converged();
    assert_eq!((lab.running("web")[0].pid, veths()), (task.pid, veths_before));

    lab.must("service update --network-rm host web");
    assert_ne!(namespace(), nodes_namespace);
    assert_eq!(lab.client(|| whoami(on(1, 8081))).unwrap()["service"], "web");
}

#[test]
fn device_and_security_flags_take_effect_in_the_task() {
    let lab = Lab::up("access", 1);
    lab.must(
        "service create --name web --device /dev/zero:/dev/given:r --shm-size 8m --security-opt no-new-privileges \
         --host node:host-gateway mesh/whoami:1",
    );
    let read = |path: &str| fs::read_to_string(of_task(&lab, "web", path)).unwrap();
    assert!(
        fs::metadata(of_task(&lab, "web", "root/dev/given"))
            .unwrap()
            .file_type()
            .is_char_device()
    );
    assert!(
        read("mounts")
            .lines()
            .any(|line| line.contains(" /dev/shm ") && line.contains("size=8192k"))
    );
    assert!(read("status").contains("NoNewPrivs:\t1") && read("status").contains("Seccomp:\t2"));
    assert!(read("root/etc/hosts").contains("192.0.2.11 node\n"));

    let before = lab.running("web")[0].id.clone();
    // With the Docker runtime, disable seccomp instead of passing `--privileged`, because Docker 20.10 cannot start
    // privileged containers on some machines. The Docker runtime's own tests cover `--privileged`.
    let unconfine = if is_in_docker() {
        "--security-opt-add seccomp=unconfined"
    } else {
        "--privileged"
    };
    lab.must(&format!(
        "service update {unconfine} --security-opt-rm no-new-privileges --device-rm /dev/given web"
    ));
    assert_ne!(lab.running("web")[0].id, before);
    assert!(read("status").contains("NoNewPrivs:\t0") && read("status").contains("Seccomp:\t0"));
    assert!(fs::metadata(of_task(&lab, "web", "root/dev/given")).is_err());
}

#[test]
fn task_stays_pending_if_log_or_volume_driver_is_missing() {
    let lab = Lab::up("drivers", 1);
    lab.must("service create -d --name logs --log-driver nope mesh/whoami:1");
    lab.must("service create -d --name data --mount source=a,target=/a,volume-driver=nope mesh/whoami:1");
    wait_for_error(&lab, "logs", "no suitable node (missing log driver on 1 node)");
    wait_for_error(&lab, "data", "no suitable node (missing volume driver on 1 node)");
}

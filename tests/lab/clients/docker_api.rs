//! Checks that Docker Swarm clients work with mesh unchanged. The tests run docker-py's integration tests, and compare
//! mesh's API responses with those of a real Docker Swarm.

use std::path::Path;
use std::process::Command;

use crate::support::harness::{CmdOutput, Lab, bin, is_in_docker};
use crate::support::images::import_busybox;
use crate::support::tools::library_dir;

/// The files of docker-py's integration tests that concern swarm objects, networks and volumes.
const DOCKER_PY_FILES: [&str; 11] = [
    "api_config",
    "api_network",
    "api_secret",
    "api_service",
    "api_swarm",
    "api_volume",
    "models_networks",
    "models_nodes",
    "models_services",
    "models_swarm",
    "models_volumes",
];

/// The tests in docker-py's network files that need no local bridge network, and so apply to the native runtime.
const DOCKER_PY_OVERLAY_TESTS: [&str; 4] = [
    "test_create_network_attachable",
    "test_create_network_ingress",
    "test_create_network_with_host_driver_fails",
    "test_create_network_with_labels_wrong_type",
];

#[test]
#[ignore = "needs docker-py's tests"]
fn docker_py_integration_tests_pass() {
    let lab = Lab::up("dockerpy", 1);
    if is_in_docker() {
        lab.fault(&["kill-engine"]);
        lab.start_default_engine(1);
    }
    import_busybox(&lab, 1);
    for name in ["alpine:3.10", "alpine:latest"] {
        lab.must(&format!("image tag busybox {name}"));
    }
    lab.must("swarm leave --force");
    let dir = library_dir("docker-py");
    let output = Command::new("python3")
        .args([
            "-m",
            "pytest",
            "-q",
            "-rfE",
            "-p",
            "no:cacheprovider",
            "--timeout=120",
        ])
        .args(DOCKER_PY_FILES.map(|name| format!("tests/integration/{name}_test.py")))
        .current_dir(dir.join("source"))
        .env("PYTHONPATH", dir.join("packages"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("DOCKER_HOST", format!("unix://{}", lab.socket(1).display()))
        .env("DOCKER_TEST_API_VERSION", "1.41")
        .output();
    let CmdOutput { stdout, stderr, .. } = output.unwrap().into();
    println!("{stdout}{stderr}");
    let is_expected = |line: &&str| {
        let name = line.split(' ').nth(1).unwrap().rsplit("::").next().unwrap();
        let needs_bridge = line.contains("_network_test.py") || line.contains("_networks_test.py");
        !is_in_docker() && needs_bridge && !DOCKER_PY_OVERLAY_TESTS.contains(&name)
    };
    let failed = stdout
        .lines()
        .filter(|line| line.starts_with("FAILED ") || line.starts_with("ERROR "));
    let unexpected: Vec<_> = failed.filter(|line| !is_expected(line)).collect();
    assert!(unexpected.is_empty(), "{unexpected:#?}");
    let summary = stdout.lines().last().unwrap_or_default();
    let passed = if is_in_docker() {
        "158 passed"
    } else {
        "129 passed"
    };
    assert!(summary.contains(passed), "expected {passed}: {summary}");
}

#[test]
#[ignore = "slow"]
fn api_differs_from_swarm_only_as_documented() {
    // Docker Swarm and mesh listen on the same ports, so run mesh on n1 and Docker Swarm on n2.
    let lab = Lab::native_with_managers("differ", 2, 1);
    import_busybox(&lab, 1);
    for node in [2, 1] {
        lab.ctl_on(node, &["swarm", "leave", "--force"]).ok();
    }
    lab.start_default_engine(2);
    let engine = format!("unix://{}", lab.engine_socket().display());
    lab.shell(
        ".",
        &format!("meshctl image save busybox | docker -H {engine} load"),
    )
    .ok();
    let output = Command::new("python3")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("compat/differential.py"))
        .args([lab.engine_socket(), lab.socket(1), bin().join("meshctl")])
        .env(
            "PYTHONPATH",
            std::env::join_paths(["source", "packages"].map(|dir| library_dir("docker-py").join(dir)))
                .unwrap(),
        )
        .env("NODE_PATH", library_dir("dockerode").join("node_modules"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .output();
    let CmdOutput { code, stdout, stderr } = output.unwrap().into();
    println!("{stdout}{stderr}");
    assert_eq!(code, 0);
}

//! Runs images with unusual settings with `docker run` and as tasks of both runtimes, and compares the results.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::harness::{CmdOutput, Lab, in_docker, is_in_docker, use_native_runtime};

/// Prints the process's user and groups, and the mount points that contain `data`.
const PROBE: &str =
    "busybox id; busybox cut -d' ' -f5 /proc/self/mountinfo | busybox grep data | busybox sort -u";

/// Creates `layer.tar` with `busybox` and the user `web`, and prints its digest.
const LAYER: &str = r"set -e; mkdir -p root/bin root/etc; program=$(command -v busybox); cp $program root/bin
    for library in $(ldd $program | grep -o '/[^ ]*'); do cp --parents $library root; done
    printf 'root:x:0:0::/:/\nweb:x:33:44::/:/\n' >root/etc/passwd
    printf 'root:x:0:\nlogs:x:50:web\n' >root/etc/group
    tar -C root -cf layer.tar .
    sha256sum layer.tar | cut -c-64";

/// Returns the settings of each image, with the options of its container.
fn cases() -> Vec<(Value, &'static [&'static str])> {
    vec![
        (json!({"Entrypoint": [""]}), &[]),
        (
            json!({"Volumes": {"data": {}, "[/data]": {}, "/a/../data2/": {}}}),
            &[],
        ),
        (json!({"StopSignal": "SIGRTMAX-1"}), &[]),
        (
            json!({"StopSignal": "SIGNOPE", "Healthcheck": {"Test": ["HTTP", "80"]}}),
            &[],
        ),
        (json!({"user": "web", "volumes": {"/data": {}}}), &[]),
        (json!({"User": "web:logs:extra"}), &[]),
        (json!({"User": "web"}), &["--user", ":"]),
        (json!({}), &["--user", "1000:"]),
        (json!({}), &["--user", "web:"]),
        (json!({}), &["--user", ":1000"]),
    ]
}

/// Creates an archive with the image `case:NUMBER` for each case, and returns its path.
fn build_images(dir: &Path) -> PathBuf {
    let shell = |script| {
        CmdOutput::from(
            Command::new("sh")
                .args(["-c", script])
                .current_dir(dir)
                .output()
                .unwrap(),
        )
        .ok()
    };
    let layer = format!("sha256:{}", shell(LAYER).trim());
    let mut manifest = Vec::new();
    for (number, (mut config, _)) in cases().into_iter().enumerate() {
        config["Cmd"] = json!(["busybox", "sh", "-c", PROBE]);
        let rootfs = json!({"type": "layers", "diff_ids": [layer]});
        let document = json!({"architecture": "amd64", "os": "linux", "config": config, "rootfs": rootfs});
        let file = format!("{number}.json");
        fs::write(dir.join(&file), document.to_string()).unwrap();
        manifest
            .push(json!({"Config": file, "RepoTags": [format!("case:{number}")], "Layers": ["layer.tar"]}));
    }
    fs::write(dir.join("manifest.json"), json!(manifest).to_string()).unwrap();
    shell("tar -cf images.tar *.json layer.tar");
    dir.join("images.tar")
}

fn compare_with_docker_run(name: &str) {
    let lab = Lab::up(name, 1);
    if !is_in_docker() {
        lab.start_default_engine(1);
    }
    let dir = tempfile::tempdir().unwrap();
    let archive = build_images(dir.path());
    lab.docker(&["load", "--input", archive.to_str().unwrap()]);
    lab.ctl(&["image", "load", "--input", archive.to_str().unwrap()])
        .ok();
    for (number, (config, options)) in cases().into_iter().enumerate() {
        let image = format!("case:{number}");
        let expected = lab.docker(&[&["run", "--rm", "--network", "none"], options, &[&image]].concat());
        let job = format!("job{number}");
        let create = [
            "service",
            "create",
            "--mode",
            "replicated-job",
            "--restart-condition",
            "none",
            "--name",
            &job,
        ];
        lab.ctl(&[&create, options, &[&image]].concat()).ok();
        let found = lab.must(&format!("service logs --raw {job}"));
        assert_eq!(found.trim(), expected.trim(), "{config} {options:?}");
    }
}

#[test]
#[ignore = "slow"]
fn native_runtime_starts_what_docker_run_starts() {
    use_native_runtime();
    compare_with_docker_run("settings");
}

#[test]
#[ignore = "slow"]
fn docker_runtime_starts_what_docker_run_starts() {
    in_docker(|| compare_with_docker_run("dsetting"));
}

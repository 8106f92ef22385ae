//! Builds images from programs of the host, and imports them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::harness::{CmdOutput, Lab, build_dir};

/// The directory of the script `images`, which imports stand-ins for public images such as `postgres:15`.
pub const IMAGE_SCRIPT_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/lab/support/images");

/// Service flags that add a health check. Use them for images that contain the whoami server but define no health
/// check. Without a check, a task would receive connections before the server is listening.
pub const WHOAMI_HEALTH_CHECK: [&str; 6] = [
    "--container-label",
    "mesh.health-http=80/healthz",
    "--health-start-period",
    "30s",
    "--health-start-interval",
    "50ms",
];

/// Writes a tar archive that contains `bin/whoami`.
pub fn pack_whoami(archive: &Path) {
    let mut builder = tar::Builder::new(std::fs::File::create(archive).unwrap());
    builder.sparse(false);
    builder
        .append_path_with_name(build_dir().join("whoami"), "bin/whoami")
        .unwrap();
    builder.finish().unwrap();
}

/// Writes an empty tar archive and returns its path.
pub fn empty_layer(lab: &Lab) -> PathBuf {
    let path = lab.disk(1).join("empty.tar");
    std::fs::write(&path, [0; 1024]).unwrap();
    path
}

/// Waits until a line in a node's log contains both `message` and `image`.
pub fn wait_for_log(lab: &Lab, node: u8, message: &str, image: &str) {
    lab.wait(&format!("{message}: {image}"), || {
        let log = String::from_utf8_lossy(&lab.log(node)).into_owned();
        log.lines()
            .any(|line| line.contains(message) && line.contains(image))
            .then_some(())
    });
}

/// Copies a host program and its shared libraries to the same paths under `root`.
pub fn copy_program(program: &str, root: &Path) {
    // Traefik needs the dynamic loader although ldd does not list it, so add the libraries of another program.
    let needed = [program, "/bin/true"]
        .map(|it| Command::new("ldd").arg(it).output().unwrap().stdout)
        .concat();
    let needed = String::from_utf8(needed).unwrap();
    for file in needed
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
        .chain([program])
    {
        let to = root.join(&file[1..]);
        std::fs::create_dir_all(to.parent().unwrap()).unwrap();
        std::fs::copy(file, to).unwrap_or_else(|error| panic!("{file}: {error}"));
    }
}

/// Imports the image `test/<name>:1`, which has the host's `program`, and `config` in the file `/config.yml`.
pub fn import_program(lab: &Lab, name: &str, program: &str, config: &str) {
    let dir = tempfile::tempdir().unwrap();
    copy_program(program, &dir.path().join("root"));
    fs::write(dir.path().join("root/config.yml"), config).unwrap();
    let import =
        format!("tar -C root --mode a+rX -cf root.tar . && meshctl image import root.tar test/{name}:1");
    lab.shell(&dir, &import).ok();
}

/// Imports the image `busybox` on a node.
pub fn import_busybox(lab: &Lab, node: u8) {
    let dir = tempfile::tempdir().unwrap();
    let script = "set -e; mkdir -p root/bin; program=$(command -v busybox); cp $program root/bin
        for library in $(ldd $program | grep -o '/[^ ]*'); do cp --parents $library root; done
        for applet in sh cat echo ls nslookup sleep top true tty stty timeout wget
        do ln -s busybox root/bin/$applet; done
        tar -C root -cf root.tar .";
    CmdOutput::from(
        Command::new("sh")
            .args(["-c", script])
            .current_dir(dir.path())
            .output()
            .unwrap(),
    )
    .ok();
    let archive = dir.path().join("root.tar");
    lab.ctl_on(
        node,
        &["image", "import", archive.to_str().unwrap(), "busybox:latest"],
    )
    .ok();
}

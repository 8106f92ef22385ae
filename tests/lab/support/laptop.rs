//! Builds and deploys stacks from a developer's machine.

use std::fs;

use crate::support::harness::{CmdOutput, Lab};
use crate::support::remote_access::set_up_ssh;

/// A developer's machine, which has its own buildah storage and reaches the first node over SSH.
pub struct Laptop<'a> {
    pub lab: &'a Lab,
    pub dir: tempfile::TempDir,
}

impl<'a> Laptop<'a> {
    pub fn new(lab: &'a Lab) -> Self {
        let dir = tempfile::tempdir().unwrap();
        set_up_ssh(lab, dir.path());
        let path = dir.path().display();
        let storage =
            format!("[storage]\ndriver = 'vfs'\nrunroot = '{path}/run'\ngraphroot = '{path}/storage'\n");
        fs::write(dir.path().join("storage.conf"), storage).unwrap();
        // buildah writes a cache to `/var/lib`, whatever its storage is.
        let buildah = mesh_tests::find_program("buildah").expect("buildah should be in PATH");
        let wrapper = format!(
            "#!/bin/sh\nexec unshare -m sh -c 'mount -t tmpfs none /var/lib && exec {buildah} \"$@\"' - \"$@\"\n"
        );
        fs::write(dir.path().join("buildah"), wrapper).unwrap();
        lab.shell(dir.path(), "chmod +x buildah").ok();
        Self { lab, dir }
    }

    /// Runs `script`. Also returns the number of bytes that the script has sent over SSH.
    pub fn run(&self, script: &str) -> (CmdOutput, u64) {
        let (socket, sent) = (self.lab.socket(1), self.dir.path().join("sent"));
        fs::write(&sent, "").unwrap();
        let script = format!(
            "export PATH=$PWD:$PATH CONTAINERS_STORAGE_CONF=$PWD/storage.conf MESH_HOST=ssh://root@n1{}\n{script}",
            socket.display()
        );
        (
            self.lab.shell(self.dir.path(), &script),
            sent.metadata().unwrap().len(),
        )
    }
}

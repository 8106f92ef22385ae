//! Connects the lab's client machine to the API, over mutual TLS or SSH.

use std::fs;
use std::path::Path;

use crate::support::harness::{CmdOutput, Lab, bin, node_name};

/// Runs a script on the client machine, with its own Docker configuration in `dir`.
pub fn on_client(lab: &Lab, dir: &Path, script: &str) -> CmdOutput {
    lab.client(|| {
        lab.shell(
            dir,
            &format!("unset MESH_HOST DOCKER_HOST; export DOCKER_CONFIG=$PWD/docker\n{script}"),
        )
    })
}

/// Adds a user, and creates a Docker context with the user's name that connects to `node`. `program` is the CLI that
/// creates the context.
pub fn add_user(lab: &Lab, dir: &Path, (name, role): (&str, &str), node: u8, program: &str) {
    lab.shell(dir, &format!("meshctl user add {name} --role {role}"))
        .ok();
    lab.wait(&format!("n{node} to apply the change"), || {
        let address = node_name(node).address();
        let ping = format!("meshctl -H tcp://{address} --cert-path {name} version");
        (on_client(lab, dir, &ping).code == 0).then_some(())
    });
    let files = format!("ca={name}/ca.pem,cert={name}/cert.pem,key={name}/key.pem");
    let host = format!("tcp://{}:2376", node_name(node).address());
    on_client(
        lab,
        dir,
        &format!("{program} context create {name} --docker host={host},{files}"),
    )
    .ok();
}

/// Writes a program `ssh` to `dir` that reaches the first node. The program appends its traffic to the file `sent`.
pub fn set_up_ssh(lab: &Lab, dir: &Path) {
    let path = dir.display();
    let server = format!(
        "HostKey {path}/host\nAuthorizedKeysFile {path}/user.pub\nStrictModes no\nUsePAM yes\nSetEnv PATH={}:/usr/bin\n",
        bin().display()
    );
    let [ssh, sshd] =
        ["ssh", "sshd"].map(|name| mesh_tests::find_program(name).expect("OpenSSH should be in PATH"));
    // The client starts sshd on the node in inetd mode, so the test needs no listening port.
    let client = format!(
        "IdentityFile {path}/user\nBatchMode yes\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n\
         LogLevel ERROR\nProxyCommand meshctl lab exec n1 -- sh -c \
         'echo >> {path}/logins; mkdir -p /run/sshd; tee -a {path}/sent | {sshd} -i -f {path}/sshd_config'\n"
    );
    let wrapper = format!("#!/bin/sh\nexec {ssh} -F {path}/ssh_config \"$@\"\n");
    for (name, text) in [("sshd_config", server), ("ssh_config", client), ("ssh", wrapper)] {
        fs::write(dir.join(name), text).unwrap();
    }
    lab.shell(
        dir,
        "chmod +x ssh; for key in host user; do ssh-keygen -q -t ed25519 -N '' -f $key; done",
    )
    .ok();
}

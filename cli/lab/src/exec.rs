//! `lab exec`: runs a command on a node or on the client.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use crate::cgroup;
use crate::error::LabError;
use crate::layout::{Layout, Machine};
use crate::namespaces::Namespaces;
use crate::node_state::NodeState;
use crate::state::LabState;

/// Runs a command in the namespaces and cgroup of `machine`, with the standard streams of this process. Returns the
/// exit code, or 128 plus the signal number if a signal killed the command.
///
/// Background processes of the command are killed when the machine crashes or the lab is removed. Fails if the node has
/// crashed or the command cannot be started.
pub fn run(layout: &Layout, machine: Machine, command: &[OsString]) -> Result<u8, LabError> {
    let Some((program, arguments)) = command.split_first() else {
        return Err(LabError::Option {
            flag: "command",
            value: String::new(),
            rule: "a command after `--`, for example `meshctl lab exec n2 -- ip addr`",
        });
    };
    let mut lab = LabState::load(layout)?;
    if let Machine::Node(node) = machine
        && let state @ NodeState::Crashed = lab.node(layout, node)?.state()
    {
        return Err(LabError::NotRunning { node, state });
    }
    cgroup::add(&layout.machine_cgroup(machine).join("exec"), std::process::id())?;
    let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    let status = Namespaces::at(layout.namespaces_dir(machine)).inside(|| {
        let directory = if directory.is_dir() {
            directory.as_path()
        } else {
            std::path::Path::new("/")
        };
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir(directory)
            .env("MESH_LAB_MACHINE", machine.to_string());
        if let Machine::Node(node) = machine {
            command.env("MESH_HOST", format!("unix://{}", layout.socket(node).display()));
        }
        command.status()
    })?;
    match status {
        Ok(status) => {
            let code = status
                .code()
                .unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
            Ok(u8::try_from(code).unwrap_or(1))
        }
        Err(source) => Err(LabError::File {
            what: "run",
            path: program.into(),
            source,
        }),
    }
}

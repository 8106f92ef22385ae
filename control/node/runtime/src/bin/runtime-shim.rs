//! A stand-in for the meshd binary in this crate's tests. It runs the helpers of `mesh_runtime::run_reexec` and these
//! commands:
//!
//! - `churn` starts and removes tasks in a loop, so that a test can kill a daemon at an arbitrary point.
//! - `pause` never exits.
//! - `parent` waits for a child that never exits.
//! - `leave` exits and leaves such a child behind.
//! - `copy` copies standard input to standard output.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use mesh_runtime::Runtime;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::native::{NativeConfig, NativeRuntime};
use mesh_runtime::task::TaskLaunch;

fn main() -> ExitCode {
    if let Some(code) = mesh_runtime::run_reexec(std::env::args_os()) {
        return code;
    }
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    if let [verb] = args.as_slice() {
        return match verb.to_str() {
            Some("parent") => parent(),
            Some("leave") => leave(),
            Some("pause") => pause(),
            Some("copy") => copy(),
            _ => usage(),
        };
    }
    let [verb, dir, prefix, launches] = args.as_slice() else {
        return usage();
    };
    let (Some("churn"), Some(prefix), Some(launches)) = (verb.to_str(), prefix.to_str(), launches.to_str())
    else {
        return usage();
    };
    let Ok(launches) = serde_json::from_str(launches) else {
        return usage();
    };
    match churn(Path::new(dir), prefix, launches) {
        Ok(never) => match never {},
        Err(error) => {
            eprintln!("runtime-shim: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Spawns a child that never exits, and waits for it.
fn parent() -> ExitCode {
    match spawn_paused_child().and_then(|mut child| child.wait()) {
        Ok(_) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Spawns a child that never exits, and returns without waiting.
fn leave() -> ExitCode {
    if spawn_paused_child().is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn spawn_paused_child() -> std::io::Result<std::process::Child> {
    std::process::Command::new("/proc/self/exe")
        .arg("pause")
        .process_group(0)
        .spawn()
}

fn copy() -> ExitCode {
    let copied = std::io::copy(&mut std::io::stdin(), &mut std::io::stdout());
    if copied.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn pause() -> ExitCode {
    loop {
        nix::unistd::pause();
    }
}

fn usage() -> ExitCode {
    eprintln!(
        "usage: runtime-shim shim|whoami ... | parent | leave | pause | copy | churn DIR CGROUP-PREFIX LAUNCHES-AS-JSON"
    );
    ExitCode::from(64)
}

fn churn(
    dir: &Path,
    prefix: &str,
    launches: Vec<TaskLaunch>,
) -> Result<std::convert::Infallible, Box<dyn std::error::Error>> {
    let tokio = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    tokio.block_on(async {
        let runtime = NativeRuntime::open(NativeConfig {
            run_dir: dir.join("run"),
            data_dir: dir.join("data"),
            cgroup_prefix: prefix.to_owned(),
            exe: PathBuf::from("/proc/self/exe"),
            oci_runtime: "runc".into(),
            api_socket: dir.join("run/api.sock"),
        })
        .await?;
        for found in runtime.list().await {
            runtime.remove(&found.launch.id).await?;
        }
        let mut lifecycles = tokio::task::JoinSet::new();
        for launch in launches {
            let runtime = runtime.clone();
            lifecycles.spawn(async move {
                loop {
                    if let Err(error) = run_lifecycle(&runtime, &launch).await {
                        return error;
                    }
                }
            });
        }
        match lifecycles.join_next().await {
            Some(error) => Err(error?.into()),
            None => Err("LAUNCHES-AS-JSON must contain at least one task".into()),
        }
    })
}

async fn run_lifecycle(runtime: &NativeRuntime, launch: &TaskLaunch) -> Result<(), RuntimeError> {
    runtime.prepare(launch).await?;
    runtime.start(&launch.id).await?;
    runtime.stop(&launch.id).await?;
    runtime.remove(&launch.id).await
}

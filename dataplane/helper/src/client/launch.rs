//! Starts a helper process.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::predecessor::Predecessor;
use crate::protocol::{READY, within};
use crate::{Error, FILE_SIZE_MAX, Helper, Location, log_file};

/// Maximum time to wait for a new helper to report that it is ready.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of a helper's startup report, in bytes.
const REPORT_MAX: u64 = 1024;
/// The environment variables that a helper inherits. Other variables can hold secrets, such as a proxy's password.
const ENVIRONMENT: [&str; 2] = ["MESHD_LOG_LEVEL", "MESH_PANIC_IN"];

/// Starts a process that replaces any running one, waits until it serves, and returns its ID.
///
/// Fails if the process reports an error, exits or is not ready within 20 seconds.
pub async fn spawn<H: Helper>(helper: &H) -> Result<u32, Error> {
    let control = &helper.location().control;
    let predecessor = Predecessor::find::<H>(control).await;
    if predecessor.is_none() {
        helper.check_start()?;
    }
    let mut child = command(helper)?
        .spawn()
        .map_err(Error::file("run", helper.command_line().0))?;
    let pid = child.id().unwrap_or_default();
    let report = within(START_TIMEOUT, first_line(&mut child)).await;
    let report = report.unwrap_or_else(|error| Some(error.to_string()));
    if report.as_deref() != Some(READY) {
        child
            .kill()
            .await
            .map_err(Error::io("kill the new helper process"))?;
        let silent = || {
            format!(
                "the process exited; see the journal or {}",
                log_file(control).display()
            )
        };
        return Err(Error::Start {
            name: H::NAME,
            reason: report.unwrap_or_else(silent),
        });
    }
    tokio::spawn(async move {
        // The new process has no privileges left, so it cannot kill a predecessor that keeps running.
        if let Some(predecessor) = predecessor
            && let Err(error) = predecessor.ensure_exit::<H>().await
        {
            tracing::warn!(%error, "cannot stop the previous {}", H::NAME);
        }
        if let Ok(status) = child.wait().await {
            tracing::info!(pid, %status, "{} exited", H::NAME);
        }
    });
    Ok(pid)
}

pub(super) fn command(helper: &impl Helper) -> Result<Command, Error> {
    let (
        Location {
            control,
            listen,
            second_port,
            netns,
        },
        (executable, arguments),
    ) = (helper.location(), helper.command_line());
    let mut command = Command::new(executable);
    command
        .args(arguments)
        .arg("--control")
        .arg(control)
        .arg("--listen")
        .arg(listen.to_string());
    command.args(second_port.map(|port| format!("--second-port={port}")));
    if let Some(netns) = netns {
        command.arg("--netns").arg(netns);
    }
    command.env_clear().envs(
        ENVIRONMENT
            .iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?))),
    );
    let log = log_file(control);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(open_log(&log).map_err(Error::file("open", &log))?);
    mesh_process::journal::share_with(command.as_std_mut());
    Ok(command)
}

/// Opens a log file for appending. Empties the file if it is half as large as the helper's limit allows.
pub(super) fn open_log(path: &Path) -> io::Result<File> {
    let log = File::options().create(true).append(true).open(path)?;
    if log.metadata()?.len() > FILE_SIZE_MAX / 2 {
        log.set_len(0)?;
    }
    Ok(log)
}

async fn first_line(child: &mut Child) -> Option<String> {
    let line = BufReader::new(child.stdout.take()?.take(REPORT_MAX))
        .lines()
        .next_line()
        .await
        .ok()??;
    Some(line.replace(char::is_control, " "))
}

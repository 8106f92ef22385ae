//! Runs the health check of a task in the native (non-Docker) runtime. The check is a command in the task's container
//! or an HTTP request in its network namespace.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::time::timeout;

use super::{exec, spawn};
use crate::error::{Origin, RuntimeError, StartFailure};
use crate::exec::{ExecCommand, ExecSession};
use crate::health::{Probe, ProbeOutcome, http};
use crate::native::shim::NotStarted;
use crate::native::task_dir::{TaskDir, TaskRecord};
use crate::task::HELPER_PATH;

/// Maximum number of bytes of a command's output to keep. The rest is read and discarded.
const OUTPUT_MAX: usize = 4096;
/// Time after a check's timeout at which the shim ends the check, whose helper the task may have stopped.
const HELPER_GRACE: Duration = Duration::from_secs(10);

/// Runs one health check on the running task in `dir`. Fails if the node cannot run the check.
///
/// A command runs for up to `limit` even if the future is dropped or the daemon exits.
pub async fn probe(
    exe: &Path,
    dir: &TaskDir,
    record: &TaskRecord,
    probe: &Probe,
    limit: Duration,
) -> Result<ProbeOutcome, RuntimeError> {
    if let Probe::Http { port, path } = probe {
        return http::probe(&record.prepared.netns, *port, path, limit).await;
    }
    let command = ExecCommand {
        argv: supervised_command(probe, limit),
        ..ExecCommand::default()
    };
    let begun = Instant::now();
    let session = spawn::exec_command(exe, "probe", dir, &command)
        .and_then(|shim| exec::with_pipes(shim, timer(limit + HELPER_GRACE)?.into()))
        .map_err(RuntimeError::io("run a health check for task", dir.path()))?;
    match timeout(limit, collect(session)).await.ok().transpose()? {
        Some((code, output)) if code == 0 || begun.elapsed() < limit => outcome_of(probe, code, output),
        _ => Ok(ProbeOutcome::timed_out(limit)),
    }
}

/// Returns the command line that runs a check's command for at most `limit`.
///
/// A helper in the task (`docker/gate.rs`) kills and reaps the command's descendants. Otherwise the task's main process
/// would inherit them, and PostgreSQL treats a killed child as a crashed session.
pub fn supervised_command(probe: &Probe, limit: Duration) -> Vec<String> {
    let helper = [HELPER_PATH, "gate", "probe", &limit.as_millis().to_string(), "--"].map(str::to_owned);
    helper
        .into_iter()
        .chain(probe.command().unwrap_or_default())
        .collect()
}

/// Returns a file that becomes readable after `limit`.
fn timer(limit: Duration) -> io::Result<OwnedFd> {
    let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?;
    // A time of zero would disarm the timer.
    timer.set(
        Expiration::OneShot(limit.max(Duration::from_nanos(1)).into()),
        TimerSetTimeFlags::empty(),
    )?;
    timer.as_fd().try_clone_to_owned()
}

/// Waits for a command to exit, and returns its exit status and the first [`OUTPUT_MAX`] bytes of its output.
pub async fn collect(mut session: ExecSession) -> Result<(i32, String), RuntimeError> {
    let mut kept = Vec::new();
    while let Some(piece) = session.output.next().await {
        let (_, piece) = piece.map_err(RuntimeError::io("read the output of", "the health check command"))?;
        kept.extend(piece.iter().take(OUTPUT_MAX - kept.len()));
        tokio::task::consume_budget().await;
    }
    Ok((session.exit.await?, String::from_utf8_lossy(&kept).into_owned()))
}

/// Converts the exit status and output of a health check command into a healthy or unhealthy result. Returns an error
/// instead if a problem on the node kept the command from starting.
pub fn outcome_of(probe: &Probe, code: i32, text: String) -> Result<ProbeOutcome, RuntimeError> {
    let not_started = NotStarted::parse(code, &text);
    if not_started == Some(NotStarted::NodeError) {
        return Err(RuntimeError::Start(StartFailure {
            origin: Origin::Node,
            reason: text,
        }));
    }
    let no_shell = matches!(probe, Probe::Shell(_)) && not_started == Some(NotStarted::NoSuchProgram);
    let hint = "the image has no /bin/sh: use a CMD or HTTP health check instead of CMD-SHELL";
    Ok(ProbeOutcome::exited(
        code,
        if no_shell { hint.to_owned() } else { text },
    ))
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, future, stream};

    use super::*;
    use crate::logs::OutputStream;

    #[tokio::test]
    async fn large_output_is_truncated_without_starving_other_tokio_tasks() {
        let session = || {
            let output = stream::repeat_with(|| Ok((OutputStream::Stdout, "flood".into())))
                .take(10_000)
                .boxed();
            ExecSession {
                input: None,
                output,
                resize: None,
                pid: 0,
                exit: future::ok(0).boxed(),
            }
        };
        assert!(
            collect(session()).now_or_never().is_none(),
            "other tasks get to run"
        );
        assert_eq!(collect(session()).await.unwrap().1.len(), OUTPUT_MAX);
    }

    #[test]
    fn missing_shell_is_distinguished_from_missing_command() {
        let shell = Probe::Shell("nonsense".to_owned());
        let missing = outcome_of(
            &shell,
            127,
            "exec failed: exec: \"/bin/sh\": no such file or directory".to_owned(),
        )
        .unwrap();
        assert!(
            missing.output.starts_with("the image has no /bin/sh"),
            "{missing:?}"
        );
        let unknown = outcome_of(&shell, 127, "sh: nonsense: not found".to_owned()).unwrap();
        assert_eq!(
            (unknown.is_healthy(), unknown.output.as_str()),
            (false, "sh: nonsense: not found")
        );
    }

    #[test]
    fn failure_to_start_health_check_is_reported_as_node_error() {
        let probe = Probe::Exec(vec!["x".to_owned()]);
        let not_run = outcome_of(
            &probe,
            125,
            "exec not tried: cannot open /proc: too many open files".to_owned(),
        );
        assert_eq!(not_run.unwrap_err().origin(), Origin::Node);
        let own = outcome_of(&probe, 125, "exec failed: cannot fork".to_owned()).unwrap();
        assert!(!own.is_healthy());
    }

    #[test]
    fn health_check_succeeds_only_if_exit_status_is_0() {
        let probe = Probe::Exec(vec!["x".to_owned()]);
        assert!(outcome_of(&probe, 0, String::new()).unwrap().is_healthy());
        for code in [1, 2, 125, 137] {
            let outcome = outcome_of(&probe, code, String::new()).unwrap();
            assert_eq!(
                (outcome.is_healthy(), outcome.output),
                (false, format!("exit status {code}"))
            );
        }
    }
}

//! Lists the processes of a task with the node's ps(1), for `docker top`.

use std::collections::BTreeSet;
use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use crate::error::RuntimeError;
use crate::usage::ProcessTable;

/// Maximum run time of ps. The limit is needed because ps reads the memory of each process, which can block.
const PS_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `ps OPTIONS` and returns the rows for `pids`. Fails if ps cannot run, rejects the options or prints no PID
/// column.
pub async fn list(pids: &BTreeSet<u32>, options: &str) -> Result<ProcessTable, RuntimeError> {
    // Select the processes by PID. By default, ps lists only the processes of its own user and terminal.
    let chosen = pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let mut output = run(options, &["-q", &chosen]).await?;
    if !output.status.success() {
        // Some `ps` options cannot be combined with `-q` (select by PID), so run `ps` again without `-q`.
        output = run(options, &[]).await?;
    }
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(invalid(
            errors
                .lines()
                .find(|line| !line.trim().is_empty())
                .unwrap_or("ps failed")
                .trim(),
        ));
    }
    parse(&String::from_utf8_lossy(&output.stdout), pids)
        .ok_or_else(|| invalid("the output of ps has no PID column"))
}

async fn run(options: &str, selection: &[&str]) -> Result<Output, RuntimeError> {
    let mut ps = Command::new("ps");
    ps.args(options.split_whitespace())
        .args(selection)
        .env("LC_ALL", "C");
    let ran = timeout(PS_TIMEOUT, ps.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let ran = ran.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    ran.map_err(RuntimeError::io("run", "ps (from the procps package)"))
}

fn invalid(reason: &str) -> RuntimeError {
    RuntimeError::Invalid {
        field: "ps options",
        reason: reason.to_owned(),
    }
}

/// Parses the output of `ps`, in which only the last column may contain spaces. Keeps only the rows whose PID is in
/// `pids`. Returns `None` if there is no PID column.
fn parse(text: &str, pids: &BTreeSet<u32>) -> Option<ProcessTable> {
    let mut lines = text.lines();
    let titles: Vec<String> = lines.next()?.split_whitespace().map(str::to_owned).collect();
    let at = titles.iter().position(|title| title == "PID")?;
    let row = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        pids.contains(&fields.get(at)?.parse().ok()?).then_some(())?;
        let (single, last) = fields.split_at_checked(titles.len() - 1)?;
        Some(
            single
                .iter()
                .map(|field| (*field).to_owned())
                .chain([last.join(" ")])
                .collect(),
        )
    };
    Some(ProcessTable {
        rows: lines.filter_map(row).collect(),
        titles,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsed_ps_output_contains_only_processes_of_the_task() {
        let text = "UID  PID PPID CMD\nroot   1    0 /sbin/init\nwww  234    1 nginx: worker process\nx 5\n";
        let table = parse(text, &BTreeSet::from([234, 5])).expect("a table");
        assert_eq!(table.titles, ["UID", "PID", "PPID", "CMD"]);
        assert_eq!(table.rows, [["www", "234", "1", "nginx: worker process"]]);
        assert_eq!(parse("CMD\ninit\n", &BTreeSet::new()), None);
    }
}

#[cfg(test)]
mod needs_root {
    use super::*;

    #[tokio::test]
    async fn process_listing_passes_given_options_to_ps_command() {
        let own = BTreeSet::from([std::process::id()]);
        let table = list(&own, "-e -o pid,comm").await.expect("ps");
        assert_eq!((table.titles.len(), table.rows.len()), (2, 1), "{table:?}");
        let mut other = Command::new("sleep")
            .arg("60")
            .uid(65534)
            .kill_on_drop(true)
            .spawn()
            .expect("sleep");
        let other_id = BTreeSet::from([other.id().expect("the process is running")]);
        for options in ["-o pid,user", "-ef", "-eo pid"] {
            let table = list(&other_id, options).await.expect("ps");
            assert_eq!(
                table.rows.len(),
                1,
                "process of another user, options {options}: {table:?}"
            );
        }
        other.kill().await.expect("killed");
        let error = list(&own, "--no-such-option")
            .await
            .expect_err("refused")
            .to_string();
        assert!(error.starts_with("invalid ps options: "), "{error}");
    }
}

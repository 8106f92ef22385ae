//! The processes of a task, as ps(1) of the node shows them.

use std::collections::BTreeSet;
use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use crate::error::RuntimeError;
use crate::usage::ProcessTable;

/// How long ps may take; it reads memory of each process, which may be busy.
const LIMIT: Duration = Duration::from_secs(10);

/// Runs `ps OPTIONS` and keeps the processes with these ids.
pub async fn list(pids: &BTreeSet<u32>, options: &str) -> Result<ProcessTable, RuntimeError> {
    // By itself it shows those of its own user and terminal.
    let chosen = pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let mut output = run(options, &["-q", &chosen]).await?;
    if !output.status.success() {
        // Some options go with no choice.
        output = run(options, &[]).await?;
    }
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(invalid(said.lines().find(|line| !line.trim().is_empty()).unwrap_or("it failed").trim()));
    }
    parse(&String::from_utf8_lossy(&output.stdout), pids)
        .ok_or_else(|| invalid("the output has no column PID"))
}

async fn run(options: &str, choice: &[&str]) -> Result<Output, RuntimeError> {
    let mut ps = Command::new("ps");
    ps.args(options.split_whitespace()).args(choice).env("LC_ALL", "C");
    let ran = timeout(LIMIT, ps.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let ran = ran.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    ran.map_err(RuntimeError::io("run", "ps (of Debian's package procps)"))
}

fn invalid(reason: &str) -> RuntimeError {
    RuntimeError::Invalid { field: "options of ps", reason: reason.to_owned() }
}

/// `None` without a column of process ids. The last column may have blanks.
fn parse(text: &str, pids: &BTreeSet<u32>) -> Option<ProcessTable> {
    let mut lines = text.lines();
    let titles: Vec<String> = lines.next()?.split_whitespace().map(str::to_owned).collect();
    let at = titles.iter().position(|title| title == "PID")?;
    let row = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        pids.contains(&fields.get(at)?.parse().ok()?).then_some(())?;
        let (single, last) = fields.split_at_checked(titles.len() - 1)?;
        Some(single.iter().map(|field| (*field).to_owned()).chain([last.join(" ")]).collect())
    };
    Some(ProcessTable { rows: lines.filter_map(row).collect(), titles })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tasks_processes_are_shown() {
        let text = "UID  PID PPID CMD\nroot   1    0 /sbin/init\nwww  234    1 nginx: worker process\nx 5\n";
        let table = parse(text, &BTreeSet::from([234, 5])).expect("a table");
        assert_eq!(table.titles, ["UID", "PID", "PPID", "CMD"]);
        assert_eq!(table.rows, [["www", "234", "1", "nginx: worker process"]]);
        assert_eq!(parse("CMD\ninit\n", &BTreeSet::new()), None);
    }

    #[tokio::test]
    async fn options_are_those_of_ps() {
        let own = BTreeSet::from([std::process::id()]);
        let table = list(&own, "-e -o pid,comm").await.expect("ps");
        assert_eq!((table.titles.len(), table.rows.len()), (2, 1), "{table:?}");
        let mut other = Command::new("sleep").arg("60").uid(65534).kill_on_drop(true).spawn().expect("sleep");
        let other_id = BTreeSet::from([other.id().expect("it runs")]);
        for options in ["-o pid,user", "-ef", "-eo pid"] {
            let table = list(&other_id, options).await.expect("ps");
            assert_eq!(table.rows.len(), 1, "another user's with {options}: {table:?}");
        }
        other.kill().await.expect("killed");
        let error = list(&own, "--no-such-option").await.expect_err("refused").to_string();
        assert!(error.starts_with("invalid options of ps: "), "{error}");
    }
}

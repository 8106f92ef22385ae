//! Tests that a process killed while writing loses no acknowledged transaction.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use crate::testing::{TempDir, has, put};
use crate::{Raft, RaftConfig};

const FILE: &str = "MESH_RAFT_KILL_TEST_FILE";
const FIRST: &str = "MESH_RAFT_KILL_TEST_FIRST";

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("runtime should start")
}

/// Proposes transactions until the process is killed.
#[test]
#[ignore = "runs as the child process of another test"]
fn child_process_proposes_transactions_until_it_is_killed() {
    let (file, first) = (std::env::var(FILE).unwrap(), std::env::var(FIRST).unwrap());
    let first: u128 = first.parse().expect("environment variable should be a number");
    runtime().block_on(async {
        let config = RaftConfig::new(
            file,
            1,
            u64::try_from(first).expect("value should fit the integer type") + 1,
        );
        let raft = if first == 0 {
            Raft::bootstrap(config, put(u128::MAX)).await
        } else {
            Raft::open(config).await
        };
        let raft = raft.expect("file should open");
        let mut proposals = tokio::task::JoinSet::new();
        for number in first..u128::MAX {
            let raft = raft.clone();
            proposals.spawn(async move { (number, raft.propose(put(number)).await) });
            if proposals.len() < 8 {
                continue;
            }
            let (number, outcome) = proposals
                .join_next()
                .await
                .expect("8 proposals should be in flight")
                .expect("task should not panic");
            outcome.expect("transaction should commit");
            // Write the line with a single call, so that the parent never reads a partial line.
            std::io::stdout()
                .write_all(format!("acked {number}\n").as_bytes())
                .expect("write should succeed");
        }
    });
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a child process that proposes Raft writes, numbered from `first`. Kills the child once at least `count` writes
/// are acknowledged. Returns the numbers of all acknowledged writes.
fn run_child(dir: &TempDir, first: u128, count: usize) -> Vec<u128> {
    let child = Command::new(std::env::current_exe().expect("test executable should be found"))
        .args([
            "--ignored",
            "--exact",
            "tests::kill::child_process_proposes_transactions_until_it_is_killed",
            "--nocapture",
        ])
        .env(FILE, dir.file())
        .env(FIRST, first.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .expect("child should spawn");
    let mut child = KillOnDrop(child);
    let mut lines = BufReader::new(child.0.stdout.take().expect("stdout should be piped")).lines();
    let mut acked = Vec::new();
    let number = |line: String| {
        line.strip_prefix("acked ")
            .and_then(|number| number.parse::<u128>().ok())
    };
    while acked.len() < count {
        acked.extend(
            lines
                .next()
                .and_then(Result::ok)
                .map(number)
                .expect("the child should still be running"),
        );
    }
    child.0.kill().expect("child should be killed");
    acked.extend(lines.map_while(Result::ok).filter_map(number));
    acked
}

#[test]
fn acknowledged_writes_survive_sigkill() {
    let dir = TempDir::new("kill");
    let mut acked = vec![u128::MAX];
    for round in 0..4_u128 {
        let count = 20 + 17 * usize::try_from(round).expect("value should fit the integer type");
        acked.extend(run_child(&dir, round * 1_000_000, count));
    }
    runtime().block_on(async {
        let open = || Raft::open(RaftConfig::new(dir.file(), 1, 99));
        let raft = open().await.expect("file should open");
        let store = raft.store();
        let missing: Vec<_> = acked.iter().filter(|number| !has(&store, **number)).collect();
        assert!(
            missing.is_empty(),
            "{} acknowledged, {missing:?} missing",
            acked.len()
        );
        raft.shutdown().await;
        assert_eq!(
            open().await.expect("file should reopen").store().digest(),
            store.digest()
        );
    });
}

//! Running commands in tasks, and reading task logs.

use futures_util::StreamExt;
use mesh_model::time::Timestamp;
use mesh_runtime::Runtime;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::exec::{ExecCommand, TerminalSize};
use mesh_runtime::logs::{LogQuery, LogRecord, OutputStream};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::engine::shared;
use crate::support::{Node, TEST_TIMEOUT, exec, finish, launch, next_exit, running, start, words};

#[tokio::test]
async fn stdin_stdout_and_exit_status_of_exec_command_are_relayed() {
    let node = Node::new(shared(), "commands");
    let runtime = node.open().await;
    let launch = launch(40);
    running(&runtime, &launch).await;
    let (code, text) = exec(&runtime, launch.id, "/bin/whoami get http://127.0.0.1/").await;
    assert!(code == 0 && text.contains("version=1"), "{code} {text}");
    let (code, _) = exec(&runtime, launch.id, "/bin/whoami get -q http://127.0.0.1:1/").await;
    assert_eq!(code, 1);
    let (code, text) = exec(&runtime, launch.id, "nothing").await;
    assert!(
        matches!(code, 126 | 127) && text.contains("executable file not found"),
        "{code} {text}"
    );

    let options = ExecCommand {
        input: true,
        ..ExecCommand::default()
    };
    let mut session = start(&runtime, launch.id, "/.mesh/gate copy", options).await;
    let mut input = session.input.take().expect("input");
    // The input is larger than the stream buffers, so the test must write it while reading the output to avoid a
    // deadlock.
    let long = "line\n".repeat(40_000);
    let (result, ()) = tokio::join!(finish(session), async {
        input.write_all(long.as_bytes()).await.expect("write");
        drop(input);
    });
    assert!(result == (0, long), "{} {}", result.0, result.1.len());

    let ended = runtime
        .exec(&mesh_model::id::TaskId::from_bits(99), &ExecCommand::default())
        .await;
    assert!(matches!(ended.err(), Some(RuntimeError::NoSuchTask { .. })));
    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn closing_the_terminal_ends_the_exec_command() {
    let node = Node::new(shared(), "terminal");
    let runtime = node.open().await;
    let launch = launch(41);
    running(&runtime, &launch).await;
    let terminal = Some(TerminalSize {
        rows: 24,
        columns: 80,
    });
    let options = ExecCommand {
        terminal,
        input: true,
        ..ExecCommand::default()
    };
    let mut session = start(&runtime, launch.id, "/.mesh/gate copy", options).await;
    session
        .input
        .as_mut()
        .expect("input")
        .write_all(b"hello\n")
        .await
        .expect("write");
    let (stream, echo) = session
        .output
        .next()
        .await
        .expect("the terminal echoes the input")
        .expect("output");
    assert!(
        stream == OutputStream::Stdout && echo.starts_with(b"hello"),
        "{echo:?}"
    );
    drop(session.output);
    let code = timeout(TEST_TIMEOUT, session.exit)
        .await
        .expect("in time")
        .expect("status");
    assert_eq!(code, 128 + nix::libc::SIGHUP);
    runtime.remove(&launch.id).await.expect("remove");
}

async fn log(runtime: &impl Runtime, task: mesh_model::id::TaskId, query: LogQuery) -> Vec<LogRecord> {
    let records = runtime.logs(&task, query).await.expect("log");
    timeout(
        TEST_TIMEOUT,
        records.map(|record| record.expect("record")).collect(),
    )
    .await
    .expect("the log stream ends in time")
}

#[tokio::test]
async fn logs_are_readable_before_and_after_task_is_removed() {
    let node = Node::new(shared(), "logs");
    let runtime = node.open().await;
    let mut events = runtime.events();
    let mut launch = launch(42);
    launch.args = words("--exit-after 300ms --exit-code 3");
    runtime.prepare(&launch).await.expect("prepare");
    runtime.start(&launch.id).await.expect("start");
    let all = LogQuery::default();
    let followed = log(&runtime, launch.id, LogQuery { follow: true, ..all }).await;
    let text = followed
        .iter()
        .map(|record| &record.text[..])
        .collect::<Vec<_>>()
        .concat();
    assert!(
        text.starts_with(b"whoami: listening on tcp [::]:80"),
        "{followed:?}"
    );
    assert_eq!(next_exit(&mut events).await, (launch.id, 3));

    assert_eq!(log(&runtime, launch.id, all).await, followed);
    assert_eq!(
        log(&runtime, launch.id, LogQuery { follow: true, ..all }).await,
        followed,
        "following returns each line once"
    );
    let last = followed.last().expect("a record");
    assert_eq!(
        log(&runtime, launch.id, LogQuery { tail: Some(1), ..all }).await,
        std::slice::from_ref(last)
    );
    assert!(
        log(&runtime, launch.id, LogQuery { tail: Some(0), ..all })
            .await
            .is_empty()
    );
    let later = Timestamp(last.time.0 + 1);
    assert!(
        log(&runtime, launch.id, LogQuery { since: later, ..all })
            .await
            .is_empty()
    );
    let first = LogQuery {
        until: Some(followed[0].time),
        tail: Some(9),
        ..all
    };
    assert_eq!(log(&runtime, launch.id, first).await, followed[..1]);

    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(
        log(&runtime, launch.id, LogQuery { follow: true, ..all }).await,
        followed,
        "the log outlives the task"
    );
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

/// The agent removes a job's container as soon as the job ends. Users often read the job's log at that moment, so
/// removing the container must not truncate the log.
#[tokio::test]
async fn logs_are_complete_during_container_removal() {
    let node = Node::new(shared(), "removal");
    let runtime = node.open().await;
    let mut events = runtime.events();
    let mut launch = launch(43);
    launch.args = words("--fail-start");
    runtime.prepare(&launch).await.expect("prepare");
    runtime.start(&launch.id).await.expect("start");
    next_exit(&mut events).await;
    let expected = log(&runtime, launch.id, LogQuery::default()).await;
    assert!(!expected.is_empty());
    let read_until_removed = async |follow| {
        while !runtime.list().await.is_empty() {
            assert_eq!(
                log(
                    &runtime,
                    launch.id,
                    LogQuery {
                        follow,
                        ..LogQuery::default()
                    }
                )
                .await,
                expected
            );
        }
    };
    let remove = async { runtime.remove(&launch.id).await.expect("remove") };
    tokio::join!(read_until_removed(false), read_until_removed(true), remove);
}

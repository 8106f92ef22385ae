//! Attaching to the standard streams of a task's main process.

use futures_util::StreamExt;
use mesh_runtime::Runtime;
use mesh_runtime::exec::{Attachment, TerminalSize};
use mesh_runtime::logs::OutputStream;
use mesh_runtime::native::NativeRuntime;
use mesh_runtime::task::{RuntimeEvent, TaskLaunch};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::support::{Node, TEST_TIMEOUT, next, on_node, shell};

async fn attach_and_start(runtime: &NativeRuntime, launch: &TaskLaunch) -> Attachment {
    runtime.prepare(launch).await.expect("prepare");
    let attachment = runtime.attach(&launch.id).await.expect("attach");
    runtime.start(&launch.id).await.expect("start");
    attachment
}

/// Writes `input` to the attached task's standard input and closes it. Returns the task's standard output and standard
/// error.
async fn converse(attachment: Attachment, input: &[u8]) -> [String; 2] {
    let mut writer = attachment.input.expect("input");
    let send = async move { writer.write_all(input).await.expect("write") };
    let receive = attachment
        .output
        .map(|piece| piece.expect("output"))
        .collect::<Vec<_>>();
    let ((), pieces) = timeout(TEST_TIMEOUT, async { tokio::join!(send, receive) })
        .await
        .expect("in time");
    [OutputStream::Stdout, OutputStream::Stderr].map(|wanted| {
        let bytes = pieces
            .iter()
            .filter(|(stream, _)| *stream == wanted)
            .flat_map(|(_, bytes)| bytes.to_vec());
        String::from_utf8(bytes.collect()).expect("text")
    })
}

async fn interactive(node: &Node, script: &str) -> TaskLaunch {
    let mut launch = shell(node, 80, script).await;
    launch.options.open_stdin = true;
    launch
}

#[test]
fn client_that_attaches_before_task_starts_can_use_stdin_stdout_and_stderr() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = interactive(node, "echo first >&2; cat").await;
        let input = "line\n".repeat(200_000);
        let output = converse(attach_and_start(&runtime, &launch).await, input.as_bytes()).await;
        assert!(
            output == [input, "first\n".to_owned()],
            "{} bytes, {:?}",
            output[0].len(),
            output[1]
        );
    });
}

#[test]
fn attached_terminal_can_be_resized_after_daemon_is_restarted() {
    on_node(async |node| {
        let mut launch = interactive(node, "read line; stty size; tty; echo $TERM").await;
        launch.options.tty = true;
        drop(attach_and_start(&node.open().await, &launch).await);
        let runtime = node.open().await;
        let resize = runtime
            .attach(&launch.id)
            .await
            .expect("attach")
            .resize
            .expect("a terminal");
        resize(TerminalSize {
            rows: 50,
            columns: 132,
        })
        .expect("resize");
        let [output, _] = converse(runtime.attach(&launch.id).await.expect("attach"), b"go\n").await;
        assert_eq!(output, "go\r\n50 132\r\n/dev/pts/0\r\nxterm\r\n");
    });
}

#[test]
fn task_can_be_stopped_while_attached_client_is_not_reading_output() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut events = runtime.events();
        let mut launch = interactive(node, "yes").await;
        launch.stop_grace_period = std::time::Duration::from_millis(500);
        let mut attachment = attach_and_start(&runtime, &launch).await;
        attachment
            .output
            .next()
            .await
            .expect("the task writes")
            .expect("output");
        assert_eq!(runtime.stop(&launch.id).await.expect("stop"), Some(137));
        assert_eq!(
            next(&mut events).await,
            RuntimeEvent::Exited {
                task: launch.id,
                code: 137
            }
        );
    });
}

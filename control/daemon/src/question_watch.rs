//! Questions for names, as this node answers them.

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use mesh_api::mesh::NameQuestion;
use mesh_api_server::error::ApiError;
use mesh_convert::time_text;
use mesh_core::id::TaskId;
use mesh_core::store::Store;
use mesh_dns::client::QuestionWatch;
use mesh_dns::question::AnsweredQuestion;
use mesh_rpc::clock::now;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::daemon::Daemon;

/// How long a reader may stall: while he watches, the kernel answers no names.
const READER_PATIENCE: std::time::Duration = std::time::Duration::from_secs(10);

/// Questions that may wait for whoever reads them.
const QUEUE: usize = 64;

/// Every question from now on. As long as they are read, the DNS server answers those, too, that programs answer otherwise.
pub async fn follow(daemon: &Daemon) -> Result<BoxStream<'static, NameQuestion>, ApiError> {
    let questions = daemon.watch_questions().await?;
    let (told, heard) = mpsc::channel(QUEUE);
    let (ready, is_ready) = oneshot::channel();
    tokio::spawn(pass_on(daemon.clone(), questions, told, ready));
    // An error means that the watch has ended already, as the stream says.
    let _ = is_ready.await;
    let daemon = daemon.clone();
    let show = move |question| {
        let store = Daemon::manager(&daemon).ok().map(|raft| raft.store());
        shown(question, store.as_ref())
    };
    Ok(ReceiverStream::new(heard).map(show).boxed())
}

/// Passes questions on until nobody reads them any more, or the server is gone.
async fn pass_on(
    daemon: Daemon,
    mut questions: QuestionWatch,
    told: mpsc::Sender<AnsweredQuestion>,
    ready: oneshot::Sender<()>,
) {
    leave_to_server(&daemon, true).await;
    let _ = ready.send(());
    loop {
        let next = tokio::select! {
            () = told.closed() => break,
            next = questions.next() => next,
        };
        match next {
            Ok(question) => {
                if told.send_timeout(question, READER_PATIENCE).await.is_err() {
                    break;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "no more questions are told of");
                break;
            }
        }
    }
    leave_to_server(&daemon, false).await;
}

async fn leave_to_server(daemon: &Daemon, all: bool) {
    // A node that has left has no programs.
    let Ok(dataplane) = daemon.dataplane() else { return };
    if let Err(error) = dataplane.watch_names(all).await {
        tracing::warn!(%error, "the programs go on as before with questions for names");
    }
}

fn shown(question: AnsweredQuestion, store: Option<&Store>) -> NameQuestion {
    let AnsweredQuestion { task, name, kind, code, answers, left_out } = question;
    let known = store.and_then(|store| Some(store.task(task.parse::<TaskId>().ok()?)?.name()));
    NameQuestion { time: time_text(now()), task: known.unwrap_or(task), name, kind, code, answers, left_out }
}

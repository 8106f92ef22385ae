//! Streams a live log of this node's DNS queries to an API client.

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use mesh_api::mesh::DnsQueryRecord;
use mesh_api_server::error::ApiError;
use mesh_convert::time_text;
use mesh_core::store::Store;
use mesh_dns::client::QueryWatch;
use mesh_dns::question::AnsweredQuery;
use mesh_model::id::TaskId;
use mesh_rpc::clock::now;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::daemon::Daemon;

/// Maximum time that a client may stall before its stream is closed. The limit matters because the eBPF DNS fast path
/// is disabled while a client is watching.
const CLIENT_STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Maximum number of queries buffered for a client.
const QUEUE_CAPACITY: usize = 64;

/// Returns a stream of the DNS queries answered from now on. While the stream is open, queries bypass the eBPF fast
/// path so that the DNS server sees all of them.
///
/// Fails if the node is not an active cluster member or the DNS server is unreachable.
pub async fn follow(daemon: &Daemon) -> Result<BoxStream<'static, DnsQueryRecord>, ApiError> {
    let questions = daemon.watch_queries().await?;
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let (ready, is_ready) = oneshot::channel();
    tokio::spawn(forward_queries(daemon.clone(), questions, sender, ready));
    // Wait until `forward_queries` has switched off the eBPF DNS fast path. Ignore an error, which means that
    // `forward_queries` has already ended. The returned stream then ends too.
    let _ = is_ready.await;
    let daemon = daemon.clone();
    let show = move |question| {
        let store = Daemon::manager(&daemon).ok().map(|raft| raft.store());
        to_api_query(question, store.as_ref())
    };
    Ok(ReceiverStream::new(receiver).map(show).boxed())
}

/// Forwards the queries that the DNS server reports to the API client, through `sender`. Stops when the client
/// disconnects or stalls, or when the DNS server closes the connection.
async fn forward_queries(
    daemon: Daemon,
    mut questions: QueryWatch,
    sender: mpsc::Sender<AnsweredQuery>,
    ready: oneshot::Sender<()>,
) {
    bypass_fast_path(&daemon, true).await;
    let _ = ready.send(());
    loop {
        let next = tokio::select! {
            () = sender.closed() => break,
            next = questions.next() => next,
        };
        match next {
            Ok(question) => {
                if sender.send_timeout(question, CLIENT_STALL_TIMEOUT).await.is_err() {
                    break;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "DNS query stream ended");
                break;
            }
        }
    }
    bypass_fast_path(&daemon, false).await;
}

async fn bypass_fast_path(daemon: &Daemon, bypass: bool) {
    // Do nothing if the node has left the cluster, because it then has no eBPF dataplane to configure.
    let Ok(dataplane) = daemon.dataplane() else { return };
    if let Err(error) = dataplane.watch_names(bypass).await {
        tracing::warn!(%error, "failed to switch the eBPF DNS fast path on or off");
    }
}

fn to_api_query(question: AnsweredQuery, store: Option<&Store>) -> DnsQueryRecord {
    let AnsweredQuery {
        task,
        name,
        kind,
        code,
        answers,
        left_out,
    } = question;
    let known = store.and_then(|store| Some(store.task(task.parse::<TaskId>().ok()?)?.name()));
    DnsQueryRecord {
        time: time_text(now()),
        task: known.unwrap_or(task),
        name,
        kind,
        code,
        answers,
        left_out,
    }
}

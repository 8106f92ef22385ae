//! Images on their way to nodes: a few to each, and none that stands still. So neither a node that reads nothing nor one that
//! sends nothing keeps anything from the others.

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use futures_util::{Stream, StreamExt};
use mesh_core::id::NodeId;
use mesh_rpc::proto::Piece;
use mesh_rpc::{IMAGE_BEGIN_TIMEOUT, IMAGES_AT_ONCE};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// A transfer goes on by so many bytes
const LEAST: usize = 256 << 10;
/// in this time, or ends.
const PATIENCE: Duration = Duration::from_secs(30);

/// Bytes that an engine writes to its disk in a second, at least, before it sends the first of them.
const SLOWEST_DISK: u64 = 10 << 20;

/// Transfers to one node. One that it has given up may be counted still when it asks for the next.
const AT_ONCE: usize = 2 * IMAGES_AT_ONCE;

/// Pieces that wait for the node that gets them, and one for the last word.
const WAITING: usize = 4 + 1;

/// What of an archive is told to the node that gets it.
type Told = Result<Piece, Status>;

/// The transfers to each node, the oldest first.
#[derive(Debug, Default)]
pub struct Transfers(Mutex<HashMap<NodeId, VecDeque<CancellationToken>>>);

/// A transfer, until this is dropped.
#[derive(Debug)]
pub struct Transfer(CancellationToken);

impl Transfers {
    /// Begins a transfer to a node. When that has too many, the oldest ends.
    pub fn begin(&self, to: NodeId) -> Transfer {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let of_node = all.entry(to).or_default();
        of_node.retain(|transfer| !transfer.is_cancelled());
        if of_node.len() >= AT_ONCE
            && let Some(oldest) = of_node.pop_front()
        {
            oldest.cancel();
        }
        let transfer = CancellationToken::new();
        of_node.push_back(transfer.clone());
        Transfer(transfer)
    }
}

impl Transfer {
    /// Does a part of it, as long as the node has not asked for too many others.
    pub async fn run<T>(&self, part: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let ended = || Err(Status::aborted("this node has asked for too many other images since"));
        self.0.run_until_cancelled(part).await.unwrap_or_else(ended)
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// How long a node may take to send the first bytes of an image of this size.
pub fn patience(size: u64) -> Duration {
    PATIENCE.saturating_add(Duration::from_secs(size / SLOWEST_DISK)).min(IMAGE_BEGIN_TIMEOUT)
}

/// Passes an archive on while it comes, which has to begin within `begin`.
pub fn pass(archive: Body, begin: Duration, transfer: Transfer) -> impl Stream<Item = Told> + Send + 'static {
    let (to, pieces) = mpsc::channel(WAITING);
    tokio::spawn(async move {
        // Whoever reads nothing leaves no room for it later.
        let Ok(last_word) = to.clone().reserve_owned().await else { return };
        let passed = tokio::select! {
            passed = transfer.run(forward(archive.into_data_stream(), begin, &to)) => passed,
            // The node is gone, or wants no more.
            () = to.closed() => return,
        };
        if let Err(status) = passed {
            last_word.send(Err(status));
        }
    });
    ReceiverStream::new(pieces)
}

async fn forward(archive: BodyDataStream, begin: Duration, to: &mpsc::Sender<Told>) -> Result<(), Status> {
    let still = |time: Duration| {
        move |_| Status::deadline_exceeded(format!("it has stood still for {} s", time.as_secs()))
    };
    let slow = still(PATIENCE);
    let mut archive = pin!(archive.peekable());
    timeout(begin, archive.as_mut().peek()).await.map_err(still(begin))?;
    let (mut passed, mut deadline) = (0, Instant::now() + PATIENCE);
    while let Some(data) = timeout_at(deadline, archive.next()).await.map_err(slow)? {
        let data = data.map_err(|error| Status::unavailable(error.to_string()))?;
        passed += data.len();
        let sent = timeout_at(deadline, to.send(Ok(Piece { data: data.into() }))).await.map_err(slow)?;
        if sent.is_err() {
            return Ok(());
        }
        if passed >= LEAST {
            (passed, deadline) = (0, Instant::now() + PATIENCE);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use futures_util::stream;

    use super::*;

    const PIECE: usize = 64 << 10;

    fn endless(pause: Duration) -> Body {
        let piece = move |()| async move {
            tokio::time::sleep(pause).await;
            Some((Ok::<_, std::io::Error>(Bytes::from(vec![0; PIECE])), ()))
        };
        Body::from_stream(stream::unfold((), piece))
    }

    /// How an archive ended: the code, and the bytes that came before.
    async fn end(pieces: impl Stream<Item = Told>) -> (Option<tonic::Code>, usize) {
        let (mut pieces, mut came) = (std::pin::pin!(pieces), 0);
        while let Some(piece) = pieces.next().await {
            match piece {
                Ok(piece) => came += piece.data.len(),
                Err(status) => return (Some(status.code()), came),
            }
        }
        (None, came)
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_that_stands_still_on_either_side_ends_and_a_slow_one_does_not() {
        let transfers = Transfers::default();
        let begin = |archive| pass(archive, PATIENCE, transfers.begin(NodeId::from_bits(1)));
        let unread = begin(endless(Duration::ZERO));
        tokio::time::sleep(PATIENCE * 2).await;
        assert_eq!(end(unread).await, (Some(tonic::Code::DeadlineExceeded), (WAITING - 1) * PIECE));

        let trickle = begin(endless(PATIENCE / 2));
        assert_eq!(end(trickle).await.0, Some(tonic::Code::DeadlineExceeded));

        let slow = stream::iter(0..100).then(async |_| {
            tokio::time::sleep(PATIENCE / 5).await;
            Ok::<_, std::io::Error>(Bytes::from(vec![0; PIECE]))
        });
        assert_eq!(end(begin(Body::from_stream(slow.boxed()))).await, (None, 100 * PIECE));
    }

    #[tokio::test(start_paused = true)]
    async fn an_engine_has_time_to_write_a_large_image_before_its_first_byte() {
        let transfers = Transfers::default();
        let written_for = |time: Duration| {
            let archive = stream::once(async move {
                tokio::time::sleep(time).await;
                Ok::<_, std::io::Error>(Bytes::from(vec![0; PIECE]))
            });
            Body::from_stream(archive.boxed())
        };
        for (size, time, came) in [
            (5 << 30, Duration::from_mins(5), (None, PIECE)),
            (5 << 20, Duration::from_mins(5), (Some(tonic::Code::DeadlineExceeded), 0)),
            (u64::MAX, Duration::from_hours(1), (Some(tonic::Code::DeadlineExceeded), 0)),
        ] {
            let transfer = transfers.begin(NodeId::from_bits(1));
            assert_eq!(end(pass(written_for(time), patience(size), transfer)).await, came, "{size} bytes");
        }
    }

    #[tokio::test]
    async fn a_node_that_asks_for_too_many_loses_its_own_oldest_transfer() {
        let transfers = Transfers::default();
        let [one, two] = [1, 2].map(NodeId::from_bits);
        let other = transfers.begin(two);
        drop(transfers.begin(one));
        let mut own: Vec<_> = (0..AT_ONCE).map(|_| transfers.begin(one)).collect();
        let has_ended = |transfer: &Transfer| transfer.0.is_cancelled();
        assert!(!own.iter().any(has_ended), "one that is over counts no more");
        own.push(transfers.begin(one));
        assert_eq!(own.iter().position(has_ended), Some(0));
        assert!(!has_ended(&other) && own.iter().filter(|transfer| has_ended(transfer)).count() == 1);
    }
}

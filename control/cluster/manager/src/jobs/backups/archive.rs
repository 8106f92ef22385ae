//! The byte stream in which a restore passes an archive from the repository or a client to its receiver.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use tokio::sync::mpsc;

/// Capacity of a [`channel`], in chunks.
const CHUNKS: usize = 8;

/// The chunks of an archive. The stream of an incomplete archive yields an error instead of ending.
pub struct Archive(BoxStream<'static, io::Result<Bytes>>);

impl Archive {
    pub fn new(chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Self {
        Self(chunks.fuse().boxed())
    }
}

impl Stream for Archive {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

enum Chunk {
    Data(Bytes),
    End,
}

/// The sending half of a [`channel`]. Dropping it without calling [`Self::end`] makes the archive incomplete.
pub(super) struct Sender(mpsc::Sender<Chunk>);

impl Sender {
    /// Returns whether the archive has been dropped.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends a chunk. Returns `false` if the archive has been dropped.
    pub async fn send(&self, bytes: Bytes) -> bool {
        self.0.send(Chunk::Data(bytes)).await.is_ok()
    }

    /// Marks the archive as complete.
    pub async fn end(self) {
        // A send error only means that the archive has been dropped.
        let _ = self.0.send(Chunk::End).await;
    }
}

/// Returns an archive, and the sender that supplies its chunks.
pub(super) fn channel() -> (Sender, Archive) {
    let (sender, receiver) = mpsc::channel(CHUNKS);
    let chunks = stream::unfold(Some(receiver), |receiver| async move {
        let mut receiver = receiver?;
        match receiver.recv().await {
            Some(Chunk::Data(bytes)) => Some((Ok(bytes), Some(receiver))),
            Some(Chunk::End) => None,
            None => Some((
                Err(io::Error::new(
                    io::ErrorKind::BrokenPipe,
                    "the transfer was interrupted",
                )),
                None,
            )),
        }
    });
    (Sender(sender), Archive::new(chunks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn archive_is_complete_only_after_its_end_marker() {
        for is_ended in [true, false] {
            let (sender, mut archive) = channel();
            assert!(sender.send(Bytes::from_static(b"data")).await);
            if is_ended {
                sender.end().await;
            } else {
                drop(sender);
            }
            assert_eq!(archive.next().await.unwrap().unwrap(), "data");
            let error = archive.next().await.map(|chunk| chunk.unwrap_err().kind());
            assert_eq!(error, (!is_ended).then_some(io::ErrorKind::BrokenPipe));
        }
    }
}

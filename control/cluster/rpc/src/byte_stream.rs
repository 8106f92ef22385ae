//! The two streams of one call as a connection of bytes, for a protocol that runs inside of the call.

use futures_util::{Stream, StreamExt};
use tokio::io::{AsyncWriteExt, DuplexStream, WriteHalf};
use tokio_util::io::ReaderStream;
use tonic::Streaming;

use crate::proto::Piece;

/// Bytes that wait between the connection and the call, in each direction.
const BUFFER: usize = 64 << 10;

/// What the other side of a call sends, on its way into the connection.
#[derive(Debug)]
pub struct Incoming(WriteHalf<DuplexStream>);

/// A connection, what is to be sent to the other side of the call, and where that side's pieces go.
pub fn connection() -> (DuplexStream, impl Stream<Item = Piece> + Send + 'static, Incoming) {
    let (connection, call) = tokio::io::duplex(BUFFER);
    let (outgoing, incoming) = tokio::io::split(call);
    let pieces = ReaderStream::new(outgoing).filter_map(|read| {
        // The only error of a connection in memory is its end.
        std::future::ready(read.ok().map(|data| Piece { data: data.into() }))
    });
    (connection, pieces, Incoming(incoming))
}

impl Incoming {
    /// Passes on what comes until either side ends.
    pub async fn feed(mut self, mut from: Streaming<Piece>) {
        while let Ok(Some(piece)) = from.message().await {
            if self.0.write_all(&piece.data).await.is_err() {
                return;
            }
        }
        // A connection that is gone already has no end to be told of.
        let _ = self.0.shutdown().await;
    }
}

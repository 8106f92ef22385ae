//! A stream of bytes between the API, which is asynchronous, and a store, which is not. What is under way is a few
//! chunks; the end is said, so that a sender that breaks off is no end.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The time in which the next part of an archive has to arrive.
pub const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// Chunks under way.
const CHUNKS: usize = 8;
/// Bytes of a chunk that [`Sender::write`] makes.
const CHUNK: usize = 64 << 10;

/// What is under way.
#[derive(Debug)]
enum Chunk {
    Data(Bytes),
    End,
}

/// Where the bytes go in.
#[derive(Debug)]
pub struct Sender {
    chunks: mpsc::Sender<Chunk>,
    written: Vec<u8>,
}

/// Where they come out.
#[derive(Debug)]
pub struct Receiver {
    chunks: mpsc::Receiver<Chunk>,
    current: Bytes,
    ended: bool,
}

/// An archive that was to be forwarded did not come to its end.
#[derive(Debug)]
pub enum Cut<E> {
    /// Nothing came for [`PART_TIMEOUT`].
    Stalled,
    /// It broke off.
    Lost(E),
}

/// Creates both ends.
pub fn channel() -> (Sender, Receiver) {
    let (sender, receiver) = mpsc::channel(CHUNKS);
    let receiver = Receiver { chunks: receiver, current: Bytes::new(), ended: false };
    (Sender { chunks: sender, written: Vec::new() }, receiver)
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the other side went away")
}

impl Sender {
    /// Sends some bytes; false when nobody wants more.
    pub async fn send(&self, bytes: Bytes) -> bool {
        self.chunks.send(Chunk::Data(bytes)).await.is_ok()
    }

    /// Forwards an archive while it arrives; false when nobody wants the rest of it.
    pub async fn forward<E>(
        self,
        parts: &mut (impl Stream<Item = Result<Bytes, E>> + Unpin),
    ) -> Result<bool, Cut<E>> {
        while let Some(part) = timeout(PART_TIMEOUT, parts.next()).await.map_err(|_| Cut::Stalled)? {
            if !self.send(part.map_err(Cut::Lost)?).await {
                return Ok(false);
            }
        }
        self.end().await;
        Ok(true)
    }

    /// Says that this was all.
    pub async fn end(self) {
        // Who wants no more does not want the end either.
        let _ = self.chunks.send(Chunk::End).await;
    }

    /// As [`Sender::end`], after [`Sender::write`].
    pub fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        self.chunks.blocking_send(Chunk::End).map_err(|_| broken())
    }
}

/// Blocks while the receiver is behind.
impl Write for Sender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.written.extend_from_slice(bytes);
        if self.written.len() >= CHUNK {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let bytes = Bytes::from(std::mem::take(&mut self.written));
        if bytes.is_empty() {
            return Ok(());
        }
        self.chunks.blocking_send(Chunk::Data(bytes)).map_err(|_| broken())
    }
}

impl Receiver {
    /// The next bytes; `None` at the end, an error when the sender broke off.
    pub async fn next(&mut self) -> Option<io::Result<Bytes>> {
        if self.ended {
            return None;
        }
        let chunk = self.chunks.recv().await;
        self.take(chunk).transpose()
    }

    fn take(&mut self, chunk: Option<Chunk>) -> io::Result<Option<Bytes>> {
        match chunk {
            Some(Chunk::Data(bytes)) => return Ok(Some(bytes)),
            Some(Chunk::End) => self.ended = true,
            None => {
                self.ended = true;
                return Err(broken());
            }
        }
        Ok(None)
    }
}

/// Blocks until something comes.
impl Read for Receiver {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            if self.ended {
                return Ok(0);
            }
            let chunk = self.chunks.blocking_recv();
            self.current = self.take(chunk)?.unwrap_or_default();
        }
        let read = self.current.len().min(buffer.len());
        self.current.copy_to_slice(&mut buffer[..read]);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bytes_pass_both_ways_to_a_said_end() {
        let (sender, mut receiver) = channel();
        let reader = tokio::task::spawn_blocking(move || {
            let mut text = String::new();
            receiver.read_to_string(&mut text).map(|_| text)
        });
        assert!(sender.send(Bytes::from_static(b"one ")).await);
        assert!(sender.send(Bytes::from_static(b"two")).await);
        sender.end().await;
        assert_eq!(reader.await.expect("joined").expect("whole"), "one two");

        let (mut sender, mut receiver) = channel();
        let writer = tokio::task::spawn_blocking(move || {
            sender.write_all(&vec![7; 3 * CHUNK + 1])?;
            sender.finish()
        });
        let mut got = 0;
        while let Some(bytes) = receiver.next().await {
            got += bytes.expect("whole").len();
        }
        assert_eq!(got, 3 * CHUNK + 1);
        writer.await.expect("joined").expect("written");
    }

    #[tokio::test]
    async fn who_breaks_off_does_not_end() {
        let (sender, mut receiver) = channel();
        sender.send(Bytes::from_static(b"half")).await;
        drop(sender);
        let read = tokio::task::spawn_blocking(move || io::copy(&mut receiver, &mut io::sink()));
        assert_eq!(read.await.expect("joined").expect_err("no end").kind(), io::ErrorKind::BrokenPipe);
        let (mut sender, receiver) = channel();
        drop(receiver);
        let written = tokio::task::spawn_blocking(move || sender.write_all(&vec![0; CHUNK]));
        assert_eq!(written.await.expect("joined").expect_err("nobody").kind(), io::ErrorKind::BrokenPipe);
    }
}

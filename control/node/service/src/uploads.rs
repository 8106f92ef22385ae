//! Streams image and file archives to and from the container runtime. Only a few chunks of an archive are in memory at
//! a time.

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use mesh_runtime::error::RuntimeError;
use mesh_runtime::images::transfer::{ForwardError, Receiver, Sender, channel};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::ServiceError;

/// Maximum number of concurrent uploads. Images and files are counted separately. Further uploads wait.
const UPLOADS_MAX: usize = 4;

/// Maximum number of bytes that [`discard`] reads.
const DISCARD_MAX: usize = 256 << 20;

/// Maximum time for which [`discard`] reads.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(20);

/// A semaphore that limits the number of concurrent uploads. Clones share it.
#[derive(Debug, Clone)]
pub struct Uploads(Arc<Semaphore>);

impl Default for Uploads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(UPLOADS_MAX)))
    }
}

impl Uploads {
    /// Waits until fewer than `UPLOADS_MAX` uploads are running, then streams `body` to `consume` and returns
    /// its result. Fails if the body stalls or is truncated.
    pub async fn stream_to<T, F, E: Error>(
        &self,
        body: impl Stream<Item = Result<Bytes, E>>,
        consume: impl FnOnce(Receiver) -> F,
    ) -> Result<T, ServiceError>
    where
        F: Future<Output = Result<T, RuntimeError>>,
    {
        // Wait for an upload permit. This cannot fail, because the semaphore is never closed. The wait is finite,
        // because a stalled upload times out and releases its permit.
        let _permit = self.0.acquire().await;
        let (sender, receiver) = channel();
        let (sent, consumed) = tokio::join!(send(body, sender), consume(receiver));
        // If both the upload (`sent`) and the processing of the archive (`consumed`) failed, return the upload's
        // error. A failed upload truncates the archive, so it is the root cause.
        sent?;
        Ok(consumed?)
    }
}

async fn send<E: Error>(
    body: impl Stream<Item = Result<Bytes, E>>,
    sender: Sender,
) -> Result<(), ServiceError> {
    let mut parts = pin!(body);
    let whole = sender.forward(&mut parts).await.map_err(|cut| match cut {
        ForwardError::Stalled => ServiceError::SlowUpload,
        ForwardError::Lost(error) => ServiceError::BrokenUpload {
            reason: mesh_rpc::error::chain(&error),
        },
    })?;
    if !whole {
        // The consumer of the archive has stopped reading. Read and discard the rest of the request body, so that the
        // client can finish sending and receive the response.
        discard(parts).await;
    }
    Ok(())
}

/// Reads and discards the rest of a rejected request, up to a size and time limit. If the request were left unread, the
/// client might not receive the response.
pub async fn discard<E>(mut body: impl Stream<Item = Result<Bytes, E>> + Unpin) {
    let deadline = Instant::now() + DISCARD_TIMEOUT;
    let mut dropped = 0;
    while dropped < DISCARD_MAX
        && let Ok(Some(Ok(chunk))) = timeout_at(deadline, body.next()).await
    {
        dropped += chunk.len();
    }
}

/// Returns the chunks of an archive. The stream fails if the archive is truncated.
pub fn chunks(archive: Receiver) -> impl Stream<Item = std::io::Result<Bytes>> + Send {
    stream::unfold(archive, async |mut archive| {
        Some((archive.next().await?, archive))
    })
}

#[cfg(test)]
mod tests {
    use mesh_runtime::images::transfer::PART_TIMEOUT;

    use super::*;

    async fn count(mut archive: Receiver) -> Result<usize, RuntimeError> {
        let mut bytes = 0;
        while let Some(Ok(chunk)) = archive.next().await {
            bytes += chunk.len();
        }
        Ok(bytes)
    }

    #[tokio::test(start_paused = true)]
    async fn slow_upload_succeeds_and_stalled_upload_fails() {
        let uploads = Uploads::default();
        let parts = stream::iter(0..100).then(async |_| {
            tokio::time::sleep(PART_TIMEOUT / 2).await;
            Ok::<_, std::io::Error>(Bytes::from_static(b"part"))
        });
        assert_eq!(uploads.stream_to(parts, count).await.unwrap(), 400);
        for _ in 0..=UPLOADS_MAX {
            let stalled = stream::pending::<std::io::Result<Bytes>>();
            let refused = uploads.stream_to(stalled, count).await.unwrap_err();
            assert!(matches!(refused, ServiceError::SlowUpload), "{refused}");
        }
    }

    #[tokio::test]
    async fn uploads_beyond_the_concurrency_limit_still_complete() {
        let uploads = Uploads::default();
        let (end, ended) = tokio::sync::watch::channel(false);
        let started = std::cell::Cell::new(0);
        let begun = |number: usize| {
            let mut ended = ended.clone();
            let end = async move {
                // Stall the upload until the test sends `true` on the `ended` channel. Ignore the result, because the
                // channel stays open for the whole test.
                let _ = ended.wait_for(|ended| *ended).await;
                Ok::<_, std::io::Error>(Bytes::from(vec![0; number]))
            };
            uploads.stream_to(stream::once(end), |archive| {
                started.set(started.get() + 1);
                count(archive)
            })
        };
        let all = futures_util::future::join_all((0..=UPLOADS_MAX).map(begun));
        let (passed, ()) = tokio::join!(biased; all, async {
            assert_eq!(started.get(), UPLOADS_MAX, "the last upload should wait");
            end.send_replace(true);
        });
        let passed: Vec<_> = passed.into_iter().map(|passed| passed.unwrap()).collect();
        assert_eq!(passed, (0..=UPLOADS_MAX).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn upload_returns_runtime_error_if_runtime_stops_reading() {
        let body = stream::iter((0..1000).map(|_| Ok::<_, std::io::Error>(Bytes::from_static(&[0; 4096]))));
        let refuse = async |archive: Receiver| -> Result<(), RuntimeError> {
            drop(archive);
            Err(RuntimeError::ShuttingDown)
        };
        let refused = Uploads::default().stream_to(body, refuse).await.unwrap_err();
        assert_eq!(refused.to_string(), RuntimeError::ShuttingDown.to_string());
    }
}

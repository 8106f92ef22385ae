//! Archives of images and of containers' files on their way in and out, a few chunks at a time, however large they are.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use futures_util::{Stream, stream};
use mesh_runtime::error::RuntimeError;
use mesh_runtime::images::transfer::{Cut, PART_TIMEOUT, Receiver, Sender, channel};
use tokio::sync::Semaphore;

use super::body::drop_rest;
use super::error::ApiError;

/// Archives of a kind that come in at once; more wait.
const UPLOADS_MAX: usize = 4;

/// The places of archives of one kind that come in. Clones share them.
#[derive(Debug, Clone)]
pub struct Uploads(Arc<Semaphore>);

impl Default for Uploads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(UPLOADS_MAX)))
    }
}

impl Uploads {
    /// Passes a body to `take` while it arrives.
    pub async fn pass<T, F>(&self, body: Body, take: impl FnOnce(Receiver) -> F) -> Result<T, ApiError>
    where
        F: Future<Output = Result<T, RuntimeError>>,
    {
        // The semaphore is never closed, and who stalls loses his place.
        let _place = self.0.acquire().await;
        let (sender, receiver) = channel();
        let (sent, taken) = tokio::join!(send(body, sender), take(receiver));
        // What became of half an archive is no news.
        sent?;
        Ok(taken?)
    }
}

async fn send(body: Body, sender: Sender) -> Result<(), ApiError> {
    let mut parts = body.into_data_stream();
    let whole = sender.forward(&mut parts).await.map_err(|cut| match cut {
        Cut::Stalled => ApiError::SlowBody { limit: PART_TIMEOUT },
        Cut::Lost(error) => ApiError::BrokenBody { reason: mesh_rpc::error::chain(&error) },
    })?;
    if !whole {
        // It was refused already.
        drop_rest(Body::from_stream(parts)).await;
    }
    Ok(())
}

/// Returns the chunks of an archive. The stream fails if the archive is truncated.
pub fn chunks(archive: Receiver) -> impl Stream<Item = std::io::Result<Bytes>> + Send {
    stream::unfold(archive, async |mut archive| Some((archive.next().await?, archive)))
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;

    use super::*;

    async fn count(mut archive: Receiver) -> Result<usize, RuntimeError> {
        let mut bytes = 0;
        while let Some(Ok(chunk)) = archive.next().await {
            bytes += chunk.len();
        }
        Ok(bytes)
    }

    #[tokio::test(start_paused = true)]
    async fn an_archive_may_take_its_time_and_not_stall() {
        let uploads = Uploads::default();
        let parts = stream::iter(0..100).then(async |_| {
            tokio::time::sleep(PART_TIMEOUT / 2).await;
            Ok::<_, std::io::Error>(Bytes::from_static(b"part"))
        });
        assert_eq!(uploads.pass(Body::from_stream(parts.boxed()), count).await.unwrap(), 400);
        for _ in 0..=UPLOADS_MAX {
            let stalled = stream::pending::<std::io::Result<Bytes>>();
            let refused = uploads.pass(Body::from_stream(stalled), count).await.unwrap_err();
            assert!(matches!(refused, ApiError::SlowBody { .. }), "{refused}");
        }
    }

    #[tokio::test]
    async fn more_archives_than_there_are_places_wait() {
        let uploads = Uploads::default();
        let (end, ended) = tokio::sync::watch::channel(false);
        let begun = |number: usize| {
            let mut ended = ended.clone();
            let end = async move {
                // The channel outlives the test.
                let _ = ended.wait_for(|ended| *ended).await;
                Ok::<_, std::io::Error>(Bytes::from(vec![0; number]))
            };
            uploads.pass(Body::from_stream(stream::once(end)), count)
        };
        let all = futures_util::future::join_all((0..=UPLOADS_MAX).map(begun));
        let (passed, ()) = tokio::join!(all, async {
            end.send_replace(true);
        });
        let passed: Vec<_> = passed.into_iter().map(|passed| passed.unwrap()).collect();
        assert_eq!(passed, (0..=UPLOADS_MAX).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn what_is_refused_early_is_answered() {
        let body = Body::from_stream(stream::iter(
            (0..1000).map(|_| Ok::<_, std::io::Error>(Bytes::from_static(&[0; 4096]))),
        ));
        let refuse = async |archive: Receiver| -> Result<(), RuntimeError> {
            drop(archive);
            Err(RuntimeError::ShuttingDown)
        };
        let refused = Uploads::default().pass(body, refuse).await.unwrap_err();
        assert_eq!(refused.to_string(), RuntimeError::ShuttingDown.to_string());
    }
}

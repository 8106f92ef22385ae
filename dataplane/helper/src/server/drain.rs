//! Lets a helper finish its pending work before it exits.

use mesh_process::essential;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A shutdown signal. The process waits a limited time for all clones to be dropped before it exits, so each piece
/// of pending work holds a clone.
#[derive(Debug, Clone, Default)]
pub struct Drain {
    stop: CancellationToken,
    /// A channel that closes when the last clone is dropped. Nothing is sent on it.
    pending: watch::Sender<()>,
}

impl Drain {
    /// Runs `work`, which waits for new input. Returns `None` once the helper is shutting down.
    pub async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.stop.run_until_cancelled(work).await
    }

    /// Spawns a task that must keep running until the shutdown. The process ends if the task panics or returns earlier.
    pub fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        essential::spawn_until(name, move || stop.is_cancelled(), work);
    }

    /// Signals the shutdown, and waits until all clones have been dropped.
    pub async fn finish(self) {
        let mut pending = self.pending.subscribe();
        self.stop.cancel();
        drop(self);
        let _closed = pending.changed().await;
    }
}

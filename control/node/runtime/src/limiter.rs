//! Limits how many operations on tasks run at once.
//!
//! Each start uses a thread of the daemon and contends for kernel locks. With hundreds of such threads, a lock holder
//! can wait a long time for the CPU. This stalls the daemon's high-priority threads if they need the same lock. A
//! Docker Engine works on all its requests at once, so hundreds of them time out together.

use std::num::NonZero;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of concurrent operations per CPU. It is above 1 because they spend part of their time blocked.
const OPERATIONS_PER_CPU: usize = 4;

/// Time after which an operation releases its permit, even if it has not finished. A hung operation, for example on a
/// network file system, therefore cannot block the others forever.
///
/// The timeout is long so that it does not expire on a host that is merely overloaded, where more concurrent operations
/// would add to the load.
const PERMIT_TIMEOUT: Duration = Duration::from_mins(1);

/// A limit on the number of concurrent operations. Clones share the limit.
#[derive(Debug, Clone)]
pub struct Limiter(Arc<Semaphore>);

impl Limiter {
    pub fn new() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self(Arc::new(Semaphore::new(cpus * OPERATIONS_PER_CPU)))
    }

    /// Waits for a permit, and then runs `operation` to completion.
    pub async fn run<T>(self, operation: impl Future<Output = T>) -> T {
        let permit = self.0.acquire().await;
        let mut operation = pin!(operation);
        if let Ok(result) = timeout(PERMIT_TIMEOUT, &mut operation).await {
            return result;
        }
        drop(permit);
        operation.await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_operation_releases_its_permit_after_timeout() {
        let (limiter, start) = (Limiter(Arc::new(Semaphore::new(1))), Instant::now());
        tokio::select! {
            biased;
            () = limiter.clone().run(std::future::pending()) => {}
            began = limiter.run(async { Instant::now() }) => assert_eq!(began - start, PERMIT_TIMEOUT),
        }
    }
}

//! Limits how many tasks are prepared or started at once.
//!
//! Each start uses a thread of the daemon and contends for kernel locks. With hundreds of such threads, a thread that
//! holds a lock waits a long time for the CPU, and so do the daemon's high-priority threads that need the same lock.

use std::num::NonZero;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Number of concurrent operations per CPU. It is above 1 because an operation spends part of its time waiting.
const OPERATIONS_PER_CPU: usize = 4;

/// Time after which an operation no longer counts against the limit. An operation that hangs, for example on a network
/// file system, therefore does not keep other tasks from starting. The time is long, because operations are also slow
/// on an overloaded host, where admitting more of them would slow all of them further.
const PERMIT_TIMEOUT: Duration = Duration::from_mins(1);

/// A limit on the number of concurrent operations. Clones share the limit.
#[derive(Debug, Clone)]
pub struct StartLimiter(Arc<Semaphore>);

impl StartLimiter {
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
    async fn hung_operation_delays_next_one_only_until_permit_timeout() {
        let (limiter, start) = (StartLimiter(Arc::new(Semaphore::new(1))), Instant::now());
        tokio::select! {
            biased;
            () = limiter.clone().run(std::future::pending()) => {}
            began = limiter.run(async { Instant::now() }) => assert_eq!(began - start, PERMIT_TIMEOUT),
        }
    }
}

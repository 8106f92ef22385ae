//! Work that has to be done whole, whoever waits for it.

use tokio::task::{JoinHandle, spawn_blocking};

use crate::error::RuntimeError;

/// Runs blocking work to its end, even if the caller stops waiting.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RuntimeError> + Send + 'static,
) -> Result<T, RuntimeError> {
    finished(spawn_blocking(work)).await
}

/// Waits for a spawned step, which goes on when the caller stops waiting: nobody would finish a half-started
/// task.
pub async fn finished<T>(step: JoinHandle<Result<T, RuntimeError>>) -> Result<T, RuntimeError> {
    match step.await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(RuntimeError::ShuttingDown),
    }
}

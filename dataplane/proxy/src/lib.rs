//! Proxies HTTP requests to tasks.
//!
//! [`forward`] balances, pools and retries, and knows nothing about routes or certificates. [`gateway`] accepts clients
//! from outside the cluster and applies the routes. hyper and rustls do all parsing. `docs/concepts/gateway.md` describes
//! the behaviour.

pub mod forward;
pub mod gateway;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks `mutex` even if it is poisoned, so that a panic in one request does not fail the others.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! Locks that a panic does not close.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// The value of the mutex. Every critical section of this crate leaves it whole, also one that panics.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! Stops a test's client threads.

use std::sync::atomic::{AtomicBool, Ordering};

/// A guard that sets a stop flag on drop, so that scoped client threads also exit when the test panics.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

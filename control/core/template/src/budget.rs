//! Limits the CPU time and memory that are spent on parsing and rendering templates.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::TemplateError;

/// Number of bytes that one evaluation step deducts from a budget. This is about the memory that one syntax tree node
/// takes.
const STEP: usize = 256;

/// A limit, in bytes, on the total work of parsing and rendering templates. Clones share the limit.
///
/// Every string that a template reads, produces or writes costs its length. Every step costs 256 bytes. A step is one
/// operand, function call, loop iteration or write, or one byte of template source between `{{` and `}}`. Time and
/// memory are therefore both proportional to the budget, and the result does not depend on the machine's speed.
#[derive(Debug, Clone)]
pub struct Budget(Arc<AtomicUsize>);

impl Budget {
    /// Creates a budget that allows `bytes` bytes of work for parsing and rendering templates.
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }

    /// Deducts the cost of `steps` and `bytes`. Fails if that exhausts the budget, after which every later call fails
    /// too.
    pub(crate) fn charge(&self, steps: usize, bytes: usize) -> Result<(), TemplateError> {
        let cost = steps.saturating_mul(STEP).saturating_add(bytes);
        let left = self.0.load(Ordering::Relaxed).saturating_sub(cost);
        self.0.store(left, Ordering::Relaxed);
        if left == 0 {
            Err(TemplateError::TooExpensive)
        } else {
            Ok(())
        }
    }
}

//! Tells user space when a program may hold references into the hash maps. See [`mesh_abi::map::READ_SECTIONS`].

use crate::maps::READ_SECTIONS;
use crate::shared::atomic_fetch_add;

/// A guard during whose lifetime the daemon does not overwrite the map values that this CPU has looked up. Guards must
/// not be nested.
pub struct ReadSection(());

impl ReadSection {
    #[inline(always)]
    pub fn enter() -> Self {
        if let Some(counter) = READ_SECTIONS.get(0) {
            // The atomic operation is a memory barrier, so the daemon sees the counter before the first lookup.
            // SAFETY: the counter is an aligned `u64` in a map value.
            unsafe { atomic_fetch_add(counter.as_ptr(), 1) };
        }
        Self(())
    }
}

impl Drop for ReadSection {
    #[inline(always)]
    fn drop(&mut self) {
        if let Some(counter) = READ_SECTIONS.get(0) {
            counter.set((counter.get() | 1).wrapping_add(1));
        }
    }
}

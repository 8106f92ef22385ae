//! An in-memory disk for tests and the simulation, with support for crashes and fault injection.

use super::{Compact, Disk, DiskError, PersistentState, WriteBatch};

/// A fault to inject into [`MemoryDisk`] syncs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncFault {
    /// A sync reports success but makes nothing durable.
    Ignored,
    /// A sync reports success, but its data only becomes durable with the next sync.
    Delayed,
}

/// An in-memory [`Disk`] that loses unsynced writes when it crashes.
#[derive(Debug, Clone)]
pub struct MemoryDisk {
    durable: PersistentState,
    unsynced: Vec<WriteBatch>,
    /// Writes that were reported as synced but are held back by [`SyncFault::Delayed`].
    delayed: Vec<WriteBatch>,
    fault: Option<SyncFault>,
    /// Number of appends left before the disk is full, or `None` for no limit.
    space: Option<u64>,
    syncs: u64,
}

impl MemoryDisk {
    /// Creates a disk whose durable state is `saved`.
    pub fn create(saved: PersistentState) -> Self {
        Self {
            durable: saved,
            unsynced: Vec::new(),
            delayed: Vec::new(),
            fault: None,
            space: None,
            syncs: 0,
        }
    }

    /// Injects `fault` into all future syncs.
    pub fn inject(&mut self, fault: SyncFault) {
        self.fault = Some(fault);
    }

    /// Makes the disk report that it is full after `space` more appends. `None` removes the limit.
    pub fn limit_appends(&mut self, space: Option<u64>) {
        self.space = space;
    }

    /// Returns the number of syncs performed so far.
    pub fn syncs(&self) -> u64 {
        self.syncs
    }

    /// Simulates a crash by discarding all writes that are not durable, and returns the remaining state.
    pub fn crash(&mut self) -> PersistentState {
        self.unsynced.clear();
        self.delayed.clear();
        self.durable.clone()
    }
}

impl Disk for MemoryDisk {
    fn append(&mut self, write: &WriteBatch) -> Result<(), DiskError> {
        match &mut self.space {
            Some(0) => {
                return Err(DiskError::Full {
                    path: "memory".into(),
                });
            }
            Some(left) => *left -= 1,
            None => {}
        }
        self.unsynced.push(write.clone());
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        let synced = match self.fault {
            Some(SyncFault::Ignored) => return Ok(()),
            Some(SyncFault::Delayed) => {
                std::mem::replace(&mut self.delayed, std::mem::take(&mut self.unsynced))
            }
            None => std::mem::take(&mut self.unsynced),
        };
        self.syncs += 1;
        for write in synced {
            apply(&mut self.durable, write);
        }
        Ok(())
    }

    fn recover(&mut self) -> Result<(), DiskError> {
        if self.space == Some(0) {
            return Err(DiskError::Full {
                path: "memory".into(),
            });
        }
        self.unsynced.clear();
        Ok(())
    }
}

fn apply(saved: &mut PersistentState, write: WriteBatch) {
    if let Some(snapshot) = write.snapshot {
        saved.snapshot = snapshot;
    }
    match write.compact {
        Some(Compact::UpTo(position)) => {
            saved.entries.retain(|entry| entry.index > position.index);
            saved.compacted = position;
        }
        Some(Compact::All(position)) => {
            saved.entries.clear();
            saved.compacted = position;
        }
        None => {}
    }
    if let Some(first) = write.entries.first() {
        saved.entries.retain(|entry| entry.index < first.index);
        saved.entries.extend(write.entries);
    }
    if let Some(hard_state) = write.hard_state {
        saved.hard_state = hard_state;
    }
}

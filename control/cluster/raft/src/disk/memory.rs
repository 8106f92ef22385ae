//! A disk in memory for simulations. A crash loses what was not synced; faults can be injected.

use super::{Compact, Disk, DiskError, PersistentState, WriteBatch};

/// How a faulty disk treats a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncFault {
    /// It reports success and makes nothing durable.
    Ignored,
    /// It reports success and makes the data durable with the next sync.
    Delayed,
}

/// A disk that keeps apart what survives a crash and what does not.
#[derive(Debug, Clone)]
pub struct MemoryDisk {
    durable: PersistentState,
    unsynced: Vec<WriteBatch>,
    /// Writes whose sync was reported and is delayed.
    delayed: Vec<WriteBatch>,
    fault: Option<SyncFault>,
    /// Appends that still succeed before the disk is full.
    space: Option<u64>,
    syncs: u64,
}

impl MemoryDisk {
    /// Makes a disk that holds this state.
    pub fn create(saved: PersistentState) -> Self {
        Self { durable: saved, unsynced: Vec::new(), delayed: Vec::new(), fault: None, space: None, syncs: 0 }
    }

    /// Syncs have this fault from now on.
    pub fn inject(&mut self, fault: SyncFault) {
        self.fault = Some(fault);
    }

    /// Only this many more appends succeed before the disk is full; `None` is no limit.
    pub fn limit_appends(&mut self, space: Option<u64>) {
        self.space = space;
    }

    /// How often something was made durable.
    pub fn syncs(&self) -> u64 {
        self.syncs
    }

    /// Crashes, and returns the state that survived.
    pub fn crash(&mut self) -> PersistentState {
        self.unsynced.clear();
        self.delayed.clear();
        self.durable.clone()
    }
}

impl Disk for MemoryDisk {
    fn append(&mut self, write: &WriteBatch) -> Result<(), DiskError> {
        match &mut self.space {
            Some(0) => return Err(DiskError::Full { path: "memory".into() }),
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
            return Err(DiskError::Full { path: "memory".into() });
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

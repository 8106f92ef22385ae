//! A manager's simulated disk. It wraps the in-memory disk of [`mesh_raft`] and can simulate a power failure during any
//! operation.

use mesh_raft::disk::{Disk, DiskError, MemoryDisk, PersistentState, SyncFault, WriteBatch};

/// A scheduled power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PowerCut {
    /// Number of disk operations that succeed before the power fails.
    after: u64,
    /// Whether a disk operation still takes effect if the power fails during that operation.
    done: bool,
}

/// A lasting fault that keeps a disk from completing any operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// Operations return I/O errors. The manager writes again only after a restart.
    Fails,
    /// Operations block, and complete when the fault ends.
    Hangs,
}

/// A disk whose synced contents survive a crash of its manager.
#[derive(Debug)]
pub struct SimDisk {
    inner: MemoryDisk,
    cut: Option<PowerCut>,
    pub fault: Option<DiskFault>,
}

impl SimDisk {
    pub fn new(saved: PersistentState) -> Self {
        Self {
            inner: MemoryDisk::create(saved),
            cut: None,
            fault: None,
        }
    }

    /// Schedules a power failure. `after` is the number of disk operations that succeed before the failure. If `done`
    /// is set, the failing operation still takes effect.
    pub fn cut_after(&mut self, after: u64, done: bool) {
        self.cut = Some(PowerCut { after, done });
    }

    /// Cancels a scheduled power failure.
    pub fn keep_power(&mut self) {
        self.cut = None;
    }

    /// Makes the disk full after `appends` more appends. `None` removes the limit.
    pub fn limit_appends(&mut self, appends: Option<u64>) {
        self.inner.limit_appends(appends);
    }

    pub fn inject(&mut self, fault: SyncFault) {
        self.inner.inject(fault);
    }

    /// Discards unsynced writes and returns the state that a restarted manager finds.
    pub fn crash(&mut self) -> PersistentState {
        self.cut = None;
        self.inner.limit_appends(None);
        self.inner.crash()
    }

    fn operate(
        &mut self,
        operation: impl FnOnce(&mut MemoryDisk) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let gone = Err(DiskError::io(
            "simulated".as_ref(),
            "reach",
            std::io::Error::other("power cut"),
        ));
        match &mut self.cut {
            _ if self.fault.is_some() => gone,
            None => operation(&mut self.inner),
            Some(cut) if cut.after > 0 => {
                cut.after -= 1;
                operation(&mut self.inner)
            }
            Some(PowerCut { done: true, .. }) => {
                let _ = operation(&mut self.inner);
                gone
            }
            Some(_) => gone,
        }
    }
}

impl Disk for SimDisk {
    fn append(&mut self, write: &WriteBatch) -> Result<(), DiskError> {
        self.operate(|disk| disk.append(write))
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.operate(MemoryDisk::sync)
    }

    fn recover(&mut self) -> Result<(), DiskError> {
        self.operate(MemoryDisk::recover)
    }
}

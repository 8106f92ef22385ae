//! Persists the state of a Raft replica. Outgoing messages and results, such as applied entries, are held back until
//! the disk write that they depend on is durable.

use raft::eraftpb::Message;

use super::{Effects, Replica, ReplicaError};
use crate::disk::{Disk, DiskError};
use crate::raft_node::PendingReady;

/// A receiver for the output of a Raft replica: messages to peers, and effects such as applied entries.
pub trait EffectSink {
    /// Sends messages to peers. Delivery may be unreliable.
    fn send(&mut self, messages: Vec<Message>);
    /// Handles the replica's results, such as applied entries and proposal outcomes. The state of `replica` has already
    /// been updated with these results.
    fn handle(&mut self, replica: &Replica, effects: Effects);
}

/// An error flushing a replica to its disk.
#[derive(Debug, thiserror::Error)]
pub enum FlushError {
    /// A disk operation failed. After [`Disk::recover`], the flush can be retried and resumes where it stopped.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The replica encountered a fatal error.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
}

/// A wrapper that persists a Raft replica's state to a disk. If a write fails, the driver keeps the data for a retry.
/// The replica cannot continue until the retry succeeds.
pub struct Driver {
    replica: Replica,
    pending: Option<PendingReady>,
}

impl Driver {
    pub fn new(replica: Replica) -> Self {
        Self {
            replica,
            pending: None,
        }
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the replica, so that the caller can pass it inputs such as messages and proposals. After a failed flush,
    /// the replica rejects inputs until a flush succeeds.
    pub fn replica_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }

    /// Persists the replica's changes since the last flush, and passes its outgoing messages and effects to `sink`.
    ///
    /// The changes are written in batches, with at most one disk sync per batch. Messages that do not depend on a
    /// batch's write are sent before the write. The other messages and the effects follow the sync.
    pub fn flush_log(&mut self, disk: &mut impl Disk, sink: &mut impl EffectSink) -> Result<(), FlushError> {
        while let Some(pending) = self.next(sink) {
            if let Some(write) = &pending.write
                && let Err(error) = disk.append(write).and_then(|()| disk.sync())
            {
                self.pending = Some(pending);
                return Err(error.into());
            }
            let (messages, effects) = self.replica.advance(pending)?;
            sink.send(messages);
            sink.handle(&self.replica, effects);
        }
        Ok(())
    }

    /// Writes a snapshot and compacts the log if a snapshot is due.
    ///
    /// A disk error is not fatal to the replica. After the caller has recovered the disk, the replica continues without
    /// this snapshot.
    pub fn checkpoint(&mut self, disk: &mut impl Disk) -> Result<(), FlushError> {
        if let Some(write) = self.replica.checkpoint()? {
            disk.append(&write)?;
            disk.sync()?;
            self.replica.node.checkpoint_written(write);
        }
        Ok(())
    }

    fn next(&mut self, sink: &mut impl EffectSink) -> Option<PendingReady> {
        self.pending.take().or_else(|| {
            let mut pending = self.replica.node.ready()?;
            sink.send(std::mem::take(&mut pending.messages));
            Some(pending)
        })
    }
}

#[cfg(any(test, feature = "testing"))]
impl Driver {
    /// Calls [`Driver::flush_log`] and then [`Driver::checkpoint`].
    pub fn flush(&mut self, disk: &mut impl Disk, sink: &mut impl EffectSink) -> Result<(), FlushError> {
        self.flush_log(disk, sink)?;
        self.checkpoint(disk)
    }
}

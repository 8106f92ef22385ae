//! Disk operations of the event loop: flushing, snapshots, re-encryption and error handling.

use super::super::publisher::ReencryptReply;
use super::super::status::Alarm;
use super::{CHECKPOINT_RETRY_TICKS, DEFERRED_SYNC_TICKS, DISK_FULL_RETRY_TICKS, EventLoop};
use crate::disk::{Disk, DiskError, Encryption};
use crate::replica::{EffectSink, FlushError};

impl<D: Disk> EventLoop<D> {
    pub(super) fn flush(&mut self) -> Result<(), FlushError> {
        if let Some(alarm) = &self.alarm {
            if self.retry_in > 0 || matches!(alarm, Alarm::DiskFailed { .. }) {
                return Ok(());
            }
            if let Err(error) = self.disk.recover() {
                return self.handle_disk_error(error);
            }
        }
        match self.driver.flush_log(&mut self.disk, &mut self.publisher) {
            Ok(()) => {
                if self.alarm.take().is_some() {
                    // The disk was full, but this flush succeeded, so space has been freed. Retry any postponed
                    // snapshot now.
                    self.checkpoint_in = 0;
                }
                self.checkpoint()
            }
            Err(FlushError::Disk(error)) => self.handle_disk_error(error),
            Err(error) => Err(error),
        }
    }

    /// Writes a Raft snapshot if one is due.
    ///
    /// If the snapshot does not fit on the disk, it is postponed. The manager keeps accepting transactions, because log
    /// entries need less space than a snapshot. This also lets users delete objects, which makes the next snapshot
    /// smaller.
    ///
    /// A leader that postpones a snapshot also tries to transfer leadership. A leader that cannot write a new snapshot
    /// cannot add managers to the Raft group.
    fn checkpoint(&mut self) -> Result<(), FlushError> {
        if self.checkpoint_in > 0 {
            return Ok(());
        }
        match self.driver.checkpoint(&mut self.disk) {
            Err(FlushError::Disk(error)) if error.is_full() => {
                tracing::warn!(%error, "not enough disk space for a Raft snapshot; log compaction postponed");
                self.checkpoint_in = CHECKPOINT_RETRY_TICKS;
                let _ = self.transfer(None);
                self.disk.recover().or_else(|error| self.handle_disk_error(error))
            }
            Err(FlushError::Disk(error)) => self.handle_disk_error(error),
            done => done,
        }
    }

    pub(super) fn reencrypt(&mut self, encryption: &Encryption, reply: ReencryptReply) {
        match self.disk.reencrypt(encryption) {
            Ok(()) => self.reencrypting.push(reply),
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    /// Runs background disk work. Re-encrypts the next batch of stored data if a re-encryption is in progress, and
    /// syncs the disk if a postponed sync is due.
    pub(super) fn maintain_disk(&mut self) -> Result<(), FlushError> {
        if self.alarm.is_some() {
            return Ok(());
        }
        if !self.reencrypting.is_empty() {
            match self.disk.reencrypt_some() {
                Ok(true) => return self.finish_reencryption(),
                Ok(false) => {}
                Err(error) => return self.handle_disk_error(error),
            }
        }
        if self.deferred_sync_in == 0 {
            self.deferred_sync_in = DEFERRED_SYNC_TICKS;
            if let Err(error) = self.disk.sync_deferred() {
                return self.handle_disk_error(error);
            }
        }
        Ok(())
    }

    /// Drops the old key's rows from the disk's unused space, and replies to the re-encryption requests. A lack of
    /// space fails only those requests, so that the manager keeps accepting transactions.
    fn finish_reencryption(&mut self) -> Result<(), FlushError> {
        match self.disk.rewrite() {
            Ok(()) => {
                self.reencrypting
                    .drain(..)
                    .for_each(|reply| drop(reply.send(Ok(()))));
                Ok(())
            }
            Err(DiskError::Full { path }) => {
                for reply in self.reencrypting.drain(..) {
                    drop(reply.send(Err(DiskError::Full { path: path.clone() })));
                }
                self.disk.recover().or_else(|error| self.handle_disk_error(error))
            }
            Err(error) => self.handle_disk_error(error),
        }
    }

    /// Raises an alarm if `error` is a full disk or an I/O error. Raft rejects writes while the alarm is active. Any
    /// other error is fatal and is returned.
    ///
    /// The alarm causes pending proposals and reads to fail. A membership change also fails if it has already been
    /// proposed. If this manager is the leader, it asks a peer to take over.
    ///
    /// On a full disk, the write is retried periodically. After an I/O error, the alarm lasts until meshd restarts.
    fn handle_disk_error(&mut self, error: DiskError) -> Result<(), FlushError> {
        let alarm = match error {
            DiskError::Full { path } => Alarm::DiskFull { path },
            DiskError::Io { .. } => Alarm::DiskFailed {
                reason: error.to_string(),
            },
            _ => return Err(error.into()),
        };
        if self.alarm.is_none() {
            tracing::error!(%alarm, "disk write failed; Raft is rejecting writes");
            self.publisher
                .send(self.driver.replica().node().resignation().into_iter().collect());
        }
        self.publisher.interrupt(&alarm);
        self.alarm = Some(alarm);
        self.retry_in = DISK_FULL_RETRY_TICKS;
        Ok(())
    }

    pub(super) fn write_shutdown(&mut self) -> Result<(), FlushError> {
        if self.alarm.is_none() {
            self.disk.append(&self.driver.replica().shutdown_write())?;
            self.disk.sync()?;
        }
        Ok(())
    }
}

//! What the event loop does with its disk: write, wait for space, encrypt again with a new key.

use super::super::publisher::ReencryptReply;
use super::super::status::Alarm;
use super::{CHECKPOINT_PATIENCE, DEFERRED_SYNC, EventLoop, FULL_PATIENCE};
use crate::disk::{Disk, DiskError, Encryption};
use crate::replica::{EffectSink, FlushError};

impl<D: Disk> EventLoop<D> {
    pub(super) fn flush(&mut self) -> Result<(), FlushError> {
        if let Some(alarm) = &self.alarm {
            if self.retry_in > 0 || matches!(alarm, Alarm::DiskFails { .. }) {
                return Ok(());
            }
            if let Err(error) = self.disk.recover() {
                return self.handle_disk_error(error);
            }
        }
        match self.driver.flush_log(&mut self.disk, &mut self.publisher) {
            Ok(()) => {
                if self.alarm.take().is_some() {
                    // Somebody may have made room.
                    self.checkpoint_in = 0;
                }
                self.checkpoint()
            }
            Err(FlushError::Disk(error)) => self.handle_disk_error(error),
            Err(error) => Err(error),
        }
    }

    /// Writes a snapshot that is due. One that has no room is put off: entries take less, and only they can make the store
    /// smaller. A leader hands over if it can, for no manager joins without a new snapshot.
    fn checkpoint(&mut self) -> Result<(), FlushError> {
        if self.checkpoint_in > 0 {
            return Ok(());
        }
        match self.driver.checkpoint(&mut self.disk) {
            Err(FlushError::Disk(error)) if error.is_full() => {
                tracing::warn!(%error, "the snapshot is put off, and the log grows");
                self.checkpoint_in = CHECKPOINT_PATIENCE;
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

    /// Does some of what the disk needs beside writes.
    pub(super) fn maintain_disk(&mut self) -> Result<(), FlushError> {
        if self.alarm.is_some() {
            return Ok(());
        }
        if !self.reencrypting.is_empty() {
            match self.disk.reencrypt_some() {
                Ok(true) => self.reencrypting.drain(..).for_each(|reply| drop(reply.send(Ok(())))),
                Ok(false) => {}
                Err(error) => return self.handle_disk_error(error),
            }
        }
        if self.deferred_sync_in == 0 {
            self.deferred_sync_in = DEFERRED_SYNC;
            if let Err(error) = self.disk.sync_deferred() {
                return self.handle_disk_error(error);
            }
        }
        Ok(())
    }

    /// Raises an alarm when the disk is full, until there is space again, or when it fails, for good: this manager goes on
    /// with what needs no disk, and passes on what does. Damage ends the thread.
    fn handle_disk_error(&mut self, error: DiskError) -> Result<(), FlushError> {
        let alarm = match error {
            DiskError::Full { path } => Alarm::DiskFull { path },
            DiskError::Io { .. } => Alarm::DiskFails { reason: error.to_string() },
            _ => return Err(error.into()),
        };
        if self.alarm.is_none() {
            tracing::error!(%alarm, "raft takes no writes");
            self.publisher.send(self.driver.replica().node().resignation().into_iter().collect());
        }
        self.publisher.interrupt(&alarm);
        self.alarm = Some(alarm);
        self.retry_in = FULL_PATIENCE;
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

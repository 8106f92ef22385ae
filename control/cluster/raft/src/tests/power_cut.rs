//! Simulates a power loss during a commit, after which only an arbitrary subset of the unsynced sectors is on disk.
//! Acknowledged writes must survive, and the interrupted write must be atomic.

use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft::eraftpb::{Entry, HardState, Snapshot};
use redb::{BackendError, StorageBackend};

use crate::LogPosition;
use crate::disk::{
    Compact, DataKey, Disk, Encryption, HEADER_BYTES, KeyRing, MemoryDisk, PersistentState, RedbDisk,
    WriteBatch,
};
use crate::raft_node::splitmix64;
use crate::testing::initial_test_state;

/// Size in bytes of the unit that a disk writes atomically.
const SECTOR: usize = 512;

/// A storage backend that simulates a power loss, in which unsynced sectors survive at random.
#[derive(Debug, Clone, Default)]
struct PowerLossBackend(Arc<Mutex<DiskContents>>);

#[derive(Debug, Default)]
struct DiskContents {
    durable: Vec<u8>,
    unsynced: Vec<(usize, Vec<u8>)>,
    /// Number of syncs that succeed before the power fails, or `None` for no limit.
    left: Option<u64>,
}

impl DiskContents {
    /// Makes all writes durable.
    fn sync(&mut self) {
        for (at, data) in self.unsynced.drain(..) {
            self.durable[at..at + data.len()].copy_from_slice(&data);
        }
    }

    /// Returns the disk contents after a power loss. `seed` determines which unsynced sectors survive.
    fn after_power_cut(&self, seed: u64) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        let sectors = self.unsynced.iter().flat_map(|(at, data)| {
            data.chunks(SECTOR)
                .enumerate()
                .map(move |(number, sector)| (at + number * SECTOR, sector))
        });
        // Pick the percentage (0 to 100) of unsynced disk sectors that survive the simulated power loss.
        let share = splitmix64(seed) % 101;
        for (number, (at, sector)) in (0_u64..).zip(sectors) {
            if splitmix64(seed ^ splitmix64(number)) % 100 < share {
                bytes[at..at + sector.len()].copy_from_slice(sector);
            }
        }
        bytes
    }
}

impl PowerLossBackend {
    fn lock(&self) -> MutexGuard<'_, DiskContents> {
        self.0.lock()
    }
}

impl StorageBackend for PowerLossBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.lock().durable.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let start = usize::try_from(offset).expect("value should fit the integer type");
        let (contents, end) = (self.lock(), start + out.len());
        out.copy_from_slice(
            contents
                .durable
                .get(start..end)
                .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?,
        );
        for (at, data) in &contents.unsynced {
            let (from, to) = (start.max(*at), end.min(at + data.len()));
            if from < to {
                out[from - start..to - start].copy_from_slice(&data[from - at..to - at]);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut contents = self.lock();
        contents.sync();
        contents.durable.resize(
            usize::try_from(len).expect("value should fit the integer type"),
            0,
        );
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut contents = self.lock();
        match &mut contents.left {
            Some(0) => return Err(io::Error::other("simulated power loss").into()),
            Some(left) => *left -= 1,
            None => {}
        }
        contents.sync();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.lock().unsynced.push((
            usize::try_from(offset).expect("value should fit the integer type"),
            data.to_vec(),
        ));
        Ok(())
    }
}

fn key(id: u32) -> DataKey {
    DataKey { id, bytes: [7; 32] }
}

/// Returns a key ring in the middle of a rotation from key 1 to key 2.
fn rotating_keys() -> Encryption {
    Encryption::Encrypted(KeyRing::new(key(2)).with_previous(key(1)))
}

/// Generates the write batch with the sequence number `number`. The batch has one Raft log entry of random size. Every
/// seventh batch also has a snapshot and compacts the log.
fn write(number: u64, seed: u64) -> WriteBatch {
    let term = 1 + number / 10;
    let index = 2 + number;
    // Scale the entry size with the journal's size, so that the journal overflows after a few entries.
    let limit = 4_000 + HEADER_BYTES as u64 / 2;
    let bytes =
        usize::try_from(splitmix64(seed ^ number) % limit).expect("value should fit the integer type");
    let entry = Entry {
        index,
        term,
        data: vec![number.to_le_bytes()[0]; bytes].into(),
        ..Entry::default()
    };
    let hard_state = Some(HardState {
        term,
        vote: 1,
        commit: index - 1,
        ..HardState::default()
    });
    let mut write = WriteBatch {
        entries: vec![entry],
        hard_state,
        ..WriteBatch::default()
    };
    if number % 7 == 6 {
        let mut snapshot = Snapshot {
            data: vec![9; bytes * 3].into(),
            ..Snapshot::default()
        };
        let at = LogPosition {
            index: index - 2,
            term: 1 + (number - 2) / 10,
        };
        (snapshot.mut_metadata().index, snapshot.mut_metadata().term) = (at.index, at.term);
        snapshot.mut_metadata().mut_conf_state().set_voters(vec![1]);
        (write.snapshot, write.compact) = (Some(snapshot), Some(Compact::UpTo(at)));
    }
    write
}

/// Writes to a simulated disk until its power fails. Returns the expected state without the interrupted write, the
/// expected state with that write, and the bytes left on the disk.
fn write_until_power_loss(seed: u64) -> (PersistentState, PersistentState, Vec<u8>) {
    let first = initial_test_state(1, &[1]);
    let backend = PowerLossBackend::default();
    let mut disk = RedbDisk::create_in_memory(
        &Encryption::Encrypted(KeyRing::new(key(1))),
        &first,
        Arc::new(backend.clone()),
    )
    .expect("state should be created");
    let mut model = MemoryDisk::create(first);
    backend.lock().left = Some(splitmix64(seed) % 40);
    for number in 0.. {
        let write = write(number, seed);
        let acknowledged = model.crash();
        model
            .append(&write)
            .and_then(|()| model.sync())
            .expect("in-memory I/O should succeed");
        if disk.append(&write).and_then(|()| disk.sync()).is_err() {
            let left = backend.lock().after_power_cut(seed);
            return (acknowledged, model.crash(), left);
        }
        if number == 8 {
            disk.reencrypt(&rotating_keys())
                .expect("a key ring with both keys should be accepted");
        }
        let maintenance = disk.reencrypt_some().and_then(|_| {
            if number % 5 == 0 {
                disk.sync_deferred()
            } else {
                Ok(())
            }
        });
        if maintenance.is_err() {
            let left = backend.lock().after_power_cut(seed);
            return (model.crash(), model.crash(), left);
        }
    }
    unreachable!("the loop ends with a power loss")
}

#[test]
fn synced_writes_survive_power_loss_and_interrupted_write_is_atomic() {
    let (mut kept, mut cut) = (0, 0);
    let seeds = if std::env::var_os("MESH_LONG").is_some() {
        400
    } else {
        100
    };
    for seed in 0..seeds {
        let (acknowledged, in_flight, left) = write_until_power_loss(seed);
        let backend = PowerLossBackend::default();
        backend.lock().durable = left;
        let opened = RedbDisk::open_in_memory(&rotating_keys(), Arc::new(backend));
        let found = opened.unwrap_or_else(|error| panic!("seed {seed}: {error}")).1;
        assert!(
            found == acknowledged || found == in_flight,
            "seed {seed}: the state matches neither the one before nor the one after the interrupted write"
        );
        kept += u64::from(found == in_flight);
        cut += u64::from(found == acknowledged);
    }
    assert!(
        kept > seeds / 20 && cut > seeds / 20,
        "the interrupted write survived {kept} times and was lost {cut} times"
    );
}

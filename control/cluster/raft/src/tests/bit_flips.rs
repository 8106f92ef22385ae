//! Flips single bits in the state file and checks that opening it either fails or yields exactly the committed state.
//!
//! `FLIPS=n` sets the number of flips. The default is 160, or 2,000 with `MESH_LONG` (`make test-full`). Half of the
//! flips use a file left by a killed process, and half use a cleanly closed file. The flips are spread over the state
//! file's own header, redb's header, the pages that redb reads and the whole file.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mesh_core::command::{create_network, create_service, init_cluster};
use mesh_core::store::{Store, Transaction};
use mesh_core::testing::{init_request, network_spec, service_spec};
use mesh_model::id::Entropy;
use mesh_model::secret::SecretString;
use mesh_model::time::Timestamp;
use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

use crate::disk::{
    Backend, CopyOnWrite, DataKey, DiskError, Encryption, HEADER_BYTES, KeyRing, PersistentState, RedbDisk,
};
use crate::proposal::{self, ProposalId};
use crate::raft_node::splitmix64;
use crate::replica::{Driver, Replica, ReplicaConfig, bootstrap_state};
use crate::testing::Seen;

/// Default number of bits that the test flips. If the environment variable `MESH_LONG` is set, the test uses
/// `FLIPS_LONG` instead.
const FLIPS: u64 = 160;
const FLIPS_LONG: u64 = 2_000;

/// Size in bytes of a redb page.
const PAGE: u64 = 4096;

/// Total number of objects (services and networks) to create. They make the Raft state file several megabytes
/// large.
const SERVICES: u64 = 4_500;

/// Cluster secrets that must not appear in plaintext in the state file.
const TOKENS: [&str; 4] = [
    "SWMTKN-1-worker-token",
    "SWMTKN-1-manager-token",
    "SWMKEY-1-key",
    "PRIVATE KEY",
];

fn encryption() -> Encryption {
    Encryption::Encrypted(KeyRing::new(DataKey {
        id: 7,
        bytes: [0x42; 32],
    }))
}

struct SeededEntropy(u64);

impl Entropy for SeededEntropy {
    fn next_u128(&mut self) -> u128 {
        self.0 += 1;
        u128::from(splitmix64(self.0)) << 64 | u128::from(splitmix64(!self.0))
    }
}

/// Returns the transaction that initializes the cluster.
fn init_transaction() -> Transaction {
    let mut request = init_request();
    request.worker_token = SecretString::new(TOKENS[0]);
    request.manager_token = SecretString::new(TOKENS[1]);
    request.unlock_key = SecretString::new(TOKENS[2]);
    request.signing_key = SecretString::new(TOKENS[3]);
    (request.spec.snapshot_interval, request.spec.entries_kept) = (3_000, 2_500);
    init_cluster(&Store::default(), request, Timestamp(1), &mut SeededEntropy(0))
        .expect("cluster should initialize")
}

/// Returns a transaction that creates a service or, for every 50th `number`, a network.
fn user_transaction(store: &Store, number: u64) -> Transaction {
    let now = Timestamp(number + 1);
    let mut entropy = SeededEntropy(number << 20);
    if number.is_multiple_of(50) {
        let spec = network_spec(&format!("network-of-users-{number}"));
        return create_network(store, spec, now, &mut entropy)
            .expect("allocation should succeed")
            .1;
    }
    let spec = service_spec(&format!("service-of-users-{number}"), 3);
    create_service(store, spec, now, &mut entropy)
        .expect("allocation should succeed")
        .1
}

/// Two copies of a populated Raft state file, and the state that both contain. One copy was taken while the file was
/// open, and the other after a clean close.
struct PopulatedFile {
    killed: Vec<u8>,
    closed: Vec<u8>,
    saved: PersistentState,
}

fn populate() -> PopulatedFile {
    let mut store = Store::default();
    store
        .apply(1, &init_transaction())
        .expect("transaction should apply to an empty store");
    let first = bootstrap_state(1, &[1], &store);
    let backend: Backend = Arc::new(redb::backends::InMemoryBackend::new());
    let mut disk = RedbDisk::create_in_memory(&encryption(), &first, Arc::clone(&backend))
        .expect("state should be created");
    let mut driver =
        Driver::new(Replica::new(first, ReplicaConfig::default()).expect("disk should be healthy"));
    let mut seen = Seen::default();
    driver
        .flush(&mut disk, &mut seen)
        .expect("disk should be healthy");
    for number in 1..=SERVICES {
        let id = ProposalId(number.into());
        let entry = proposal::encode(
            id,
            &user_transaction(driver.replica().store(), number),
            store.cluster_version(),
        )
        .expect("encoding should succeed");
        driver
            .replica_mut()
            .propose(id, entry)
            .expect("the only voter should be the leader");
        driver
            .flush(&mut disk, &mut seen)
            .expect("disk should be healthy");
    }
    assert_eq!(seen.applied.len() as u64, SERVICES);
    let killed = bytes(&backend);
    drop(disk);
    let closed = bytes(&backend);
    let saved = open(Arc::new(Image::new(&Arc::from(killed.clone()), None))).expect("file should open");
    assert!(saved.entries.len() >= 2_500 && saved.snapshot.get_metadata().index > 3_000);
    PopulatedFile {
        killed,
        closed,
        saved,
    }
}

fn bytes(backend: &Backend) -> Vec<u8> {
    let mut bytes = vec![
        0;
        usize::try_from(backend.len().expect("in-memory I/O should succeed"))
            .expect("value should fit the integer type")
    ];
    backend.read(0, &mut bytes).expect("in-memory I/O should succeed");
    bytes
}

/// Opens `image`, an in-memory copy of a Raft state file. Uses a copy-on-write view, so that redb cannot modify `image`
/// when it repairs the file.
fn open(image: Arc<Image>) -> Result<PersistentState, DiskError> {
    let backend = Arc::new(CopyOnWrite::new(Shared(image)).expect("copy-on-write view should be created"));
    RedbDisk::open_in_memory(&encryption(), backend).map(|(_, saved)| saved)
}

/// A read-only, in-memory copy of a Raft state file, optionally with one bit flipped. If no bit is flipped, the copy
/// records which of its pages are read.
#[derive(Debug)]
struct Image {
    bytes: Arc<[u8]>,
    flipped: Option<u64>,
    read: Mutex<BTreeSet<u64>>,
}

impl Image {
    fn new(bytes: &Arc<[u8]>, flipped: Option<u64>) -> Self {
        Self {
            bytes: Arc::clone(bytes),
            flipped,
            read: Mutex::default(),
        }
    }
}

#[derive(Debug)]
struct Shared(Arc<Image>);

impl StorageBackend for Shared {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let start = usize::try_from(offset).expect("value should fit the integer type");
        let bytes = self.0.bytes.get(start..start + out.len());
        out.copy_from_slice(bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        if self.0.flipped.is_none() {
            let last = (offset + out.len() as u64).saturating_sub(1) / PAGE;
            self.0.read.lock().extend(offset / PAGE..=last);
        }
        let within = self
            .0
            .flipped
            .and_then(|bit| Some((bit, (bit / 8).checked_sub(offset)?)));
        if let Some((bit, at)) = within.filter(|(_, at)| *at < out.len() as u64) {
            out[usize::try_from(at).expect("value should fit the integer type")] ^= 1 << (bit % 8);
        }
        Ok(())
    }

    fn set_len(&self, _: u64) -> Result<(), BackendError> {
        Err(io::Error::from(io::ErrorKind::PermissionDenied).into())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, _: u64, _: &[u8]) -> Result<(), BackendError> {
        Err(io::Error::from(io::ErrorKind::PermissionDenied).into())
    }
}

/// The results of a series of trials. Each trial flips one bit in a Raft state file and then opens the file.
#[derive(Debug, Default)]
struct Tally {
    flips: u64,
    refused: u64,
    /// Number of bit flips in live pages. A page is live if opening the intact file reads it.
    live: u64,
    live_pages: usize,
}

/// Returns `count` bit offsets to flip in a state file of `length` bytes. The offsets are spread over four regions:
///
/// - the commit records in the file's own header
/// - redb's header
/// - the `live` pages, which are those read when the intact file is opened
/// - the whole file
fn bits(count: u64, live: &[u64], length: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |number| {
        let draw = splitmix64(number ^ length);
        let at = splitmix64(draw);
        match number % 8 {
            0 => at % (2 * 512 * 8) + 512 * 8,
            1 => HEADER_BYTES as u64 * 8 + at % (320 * 8),
            2 => at % (length * 8),
            _ => {
                let page =
                    usize::try_from(draw % live.len() as u64).expect("value should fit the integer type");
                live[page] * PAGE * 8 + at % (PAGE * 8)
            }
        }
    })
}

fn flip(bytes: &Arc<[u8]>, count: u64, saved: &PersistentState) -> Tally {
    let whole = Arc::new(Image::new(bytes, None));
    assert_eq!(open(Arc::clone(&whole)).expect("file should open"), *saved);
    let live: Vec<u64> = whole.read.lock().iter().copied().collect();
    let mut tally = Tally {
        live_pages: live.len(),
        ..Tally::default()
    };
    for bit in bits(count, &live, bytes.len() as u64) {
        tally.flips += 1;
        tally.live += u64::from(live.binary_search(&(bit / 8 / PAGE)).is_ok());
        match open(Arc::new(Image::new(bytes, Some(bit)))) {
            Ok(found) => assert!(found == *saved, "flipping bit {bit} changed the loaded state"),
            Err(DiskError::Corrupt { .. } | DiskError::MissingKey { .. }) => tally.refused += 1,
            Err(error) => panic!("bit {bit}: {error}"),
        }
    }
    tally
}

/// Number of panics on the threads that open corrupted files.
static PANICS: AtomicU64 = AtomicU64::new(0);
const NAME: &str = "flips";

/// Installs a panic hook that counts panics. The test can then detect a panic even if `catch_unwind` turns it into an
/// error.
fn count_panics() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let ours = std::thread::current().name() == Some(NAME);
        PANICS.fetch_add(u64::from(ours), Ordering::Relaxed);
        before(panic);
    }));
}

#[test]
fn flipped_bit_in_state_file_is_detected_or_has_no_effect() {
    count_panics();
    let count = if std::env::var_os("MESH_LONG").is_some() {
        FLIPS_LONG
    } else {
        FLIPS
    };
    let flips = std::env::var("FLIPS").ok().map_or(count, |text| {
        text.parse().expect("environment variable should be a number")
    });
    let used = populate();
    let holds = |bytes: &[u8], text: &str| bytes.windows(text.len()).any(|found| found == text.as_bytes());
    for text in TOKENS
        .iter()
        .copied()
        .chain(["service-of-users", "network-of-users", "whoami"])
    {
        assert!(
            holds(used.saved.snapshot.get_data(), text),
            "{text} should be in the decrypted snapshot"
        );
        for file in [&used.killed, &used.closed] {
            assert!(!holds(file, text), "{text} appears in plaintext in the file");
        }
    }
    let files: [(&str, Arc<[u8]>); 2] = [("killed", used.killed.into()), ("closed", used.closed.into())];
    let saved = &used.saved;
    std::thread::scope(|scope| {
        let runs = files.map(|(name, bytes)| {
            let thread = std::thread::Builder::new().name(NAME.to_owned());
            let run = thread.spawn_scoped(scope, move || flip(&bytes, flips / 2, saved));
            (name, run.expect("thread should spawn"))
        });
        for (name, run) in runs {
            let tally = run.join().expect("no bit flip should change the loaded state");
            println!("{name}: {tally:?}");
            assert!(tally.live_pages >= 300, "{tally:?}");
            assert!(
                tally.live * 2 >= tally.flips && tally.refused * 3 >= tally.flips,
                "{tally:?}"
            );
        }
    });
    assert_eq!(
        PANICS.load(Ordering::Relaxed),
        0,
        "opening a corrupt file panicked; see the output above"
    );
}

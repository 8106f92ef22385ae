//! Keeps the encryption server running while the node has an encrypted network, tells it the keys, and rotates this node's.
//! Whatever fails here, packets of such networks are dropped, and no other network waits.

pub mod desired;
mod key_ring;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_core::label::PUBLIC_KEYS;
use mesh_dataplane::{Dataplane, DataplaneError, PathStatuses};
use mesh_encryption::client::{Server, ServerError};
use mesh_encryption::{PeerSettings, PrivateKey, Settings};
use mesh_rpc::backoff::Backoff;
use mesh_rpc::clock::now;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use self::desired::DesiredEncryption;
use self::key_ring::KeyRing;
use crate::node_description;

const SOCKET: &str = "encryption.sock";
const KEYS: &str = "encryption.keys";

/// Waits between tries: the first, and the longest.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(2));

/// How long the node's network waits for the server.
const PATIENCE: Duration = Duration::from_millis(500);

/// Why nothing is encrypted, and so nothing sent.
#[derive(Debug, thiserror::Error)]
enum EncryptionError {
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error(transparent)]
    Device(#[from] DataplaneError),
}

/// Whether there is a session with each node that is encrypted for; or, in words, why there is none.
pub type Sessions = Result<BTreeMap<Ipv4Addr, bool>, String>;

/// What the keeper is told.
#[derive(Debug, Clone, PartialEq)]
enum Wish {
    /// The agent has not spoken yet: the server of an earlier daemon serves on.
    Unknown,
    Nothing,
    Encrypt(DesiredEncryption),
}

/// The node's encryption; clones are the same.
#[derive(Clone)]
pub struct Encryption {
    wish: watch::Sender<Wish>,
    questions: mpsc::Sender<oneshot::Sender<Sessions>>,
    keeper: AbortHandle,
}

impl Encryption {
    /// Each of the node's keys is replaced after `rotation`.
    pub fn start(dataplane: &Arc<Dataplane>, run_dir: &Path, rotation: Duration) -> Self {
        let keeper = Keeper {
            dataplane: Arc::downgrade(dataplane),
            paths: dataplane.paths(),
            server: Server(run_dir.join(SOCKET)),
            file: run_dir.join(KEYS),
            ring: own_keys(run_dir),
            rotation,
        };
        let ((wish, wishes), (questions, asked)) = (watch::channel(Wish::Unknown), mpsc::channel(1));
        Self { wish, questions, keeper: tokio::spawn(keeper.run(wishes, asked)).abort_handle() }
    }

    /// Has it encrypt for these nodes, once the dataplane has such a network. Waits a moment, so that a new task's first packets
    /// find the server.
    pub async fn apply(&self, desired: Option<&DesiredEncryption>) {
        let wish = desired.cloned().map_or(Wish::Nothing, Wish::Encrypt);
        if *self.wish.borrow() != wish {
            self.wish.send_replace(wish);
            let _ = timeout(PATIENCE, self.sessions()).await;
        }
    }

    /// Asks the server.
    pub async fn sessions(&self) -> Sessions {
        let (question, answer) = oneshot::channel();
        // Without a keeper there is no answer either.
        let _ = self.questions.send(question).await;
        answer.await.unwrap_or(Ok(BTreeMap::new()))
    }

    /// Starts no server any more: the node leaves.
    pub fn stop(&self) {
        self.keeper.abort();
    }
}

/// Has the node's description tell its keys. Before the first session: others end theirs with a node that tells none.
pub fn take_up_keys(run_dir: &Path) {
    own_keys(run_dir);
}

/// Those of an earlier daemon, or the first.
fn own_keys(run_dir: &Path) -> KeyRing {
    let file = run_dir.join(KEYS);
    publish(KeyRing::load(&file).unwrap_or_else(|| KeyRing::default().rotated(rand::random())), &file)
}

fn publish(ring: KeyRing, file: &Path) -> KeyRing {
    if let Err(error) = ring.store(file) {
        tracing::warn!(%error, "the keys of encrypted networks will not outlive this daemon");
    }
    node_description::set_list(PUBLIC_KEYS, ring.keys.iter().map(PrivateKey::public));
    ring
}

/// Ends the server, and forgets the keys.
pub async fn clear(run_dir: &Path) {
    Server(run_dir.join(SOCKET)).end().await;
    // There are none where the node never started.
    let _ = std::fs::remove_file(run_dir.join(KEYS));
    node_description::set_list(PUBLIC_KEYS, None::<&str>);
}

struct Keeper {
    /// Weak, because a node that leaves waits for it.
    dataplane: Weak<Dataplane>,
    paths: watch::Receiver<PathStatuses>,
    server: Server,
    file: PathBuf,
    ring: KeyRing,
    rotation: Duration,
}

impl Keeper {
    async fn run(
        mut self,
        mut wishes: watch::Receiver<Wish>,
        mut questions: mpsc::Receiver<oneshot::Sender<Sessions>>,
    ) {
        let (mut backoff, mut trouble, mut question) = (BACKOFF, None, None::<oneshot::Sender<Sessions>>);
        let mut port = None;
        while self.dataplane.strong_count() > 0 {
            port = port.or_else(|| mesh_encryption::hold_port().ok());
            let wish = wishes.borrow_and_update().clone();
            let sessions = self.settle(&wish).await.map_err(|error| error.to_string());
            match &sessions {
                Ok(_) => backoff.reset(),
                Err(error) if trouble.as_ref() != Some(error) => {
                    tracing::warn!(error, "encrypted networks reach no other node");
                }
                Err(_) => {}
            }
            trouble = sessions.clone().err();
            question.take().map(|question| question.send(sessions));
            let serves = trouble.is_none() && matches!(wish, Wish::Encrypt(_));
            let wait = if serves {
                self.ring.due_in(self.rotation, now())
            } else {
                trouble.as_ref().map(|_| backoff.next_wait())
            };
            tokio::select! {
                changed = wishes.changed() => if changed.is_err() { return },
                Some(next) = questions.recv() => question = Some(next),
                Ok(()) = self.paths.changed(), if serves => {}
                () = self.server.gone(), if serves => {}
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }

    async fn settle(&mut self, wish: &Wish) -> Result<BTreeMap<Ipv4Addr, bool>, EncryptionError> {
        if *wish == Wish::Nothing {
            self.server.end().await;
        }
        let Wish::Encrypt(desired) = wish else { return Ok(BTreeMap::new()) };
        if let Some(ring) = self.ring.confirmed(&desired.told, now()) {
            self.ring = publish(ring, &self.file);
        } else if self.ring.due_in(self.rotation, now()) == Some(Duration::ZERO) {
            self.ring = publish(self.ring.rotated(rand::random()), &self.file);
        }
        let agreed = self.configure(desired.address, &self.settings(desired)).await?;
        Ok(desired.peers.keys().map(|peer| (*peer, agreed.contains(peer))).collect())
    }

    fn settings(&self, desired: &DesiredEncryption) -> Settings {
        let mtu = |peer| self.paths.borrow().get(peer).and_then(|path| path.mtu).unwrap_or(desired.mtu);
        let peers = desired
            .peers
            .iter()
            .map(|(peer, keys)| (*peer, PeerSettings { keys: keys.clone(), mtu: mtu(peer) }));
        Settings { keys: self.ring.keys.clone(), peers: peers.collect() }
    }

    /// Tells the server; one that does not take it is replaced.
    async fn configure(
        &self,
        address: Ipv4Addr,
        settings: &Settings,
    ) -> Result<BTreeSet<Ipv4Addr>, EncryptionError> {
        if let Ok(agreed) = self.server.configure(address, settings).await {
            return Ok(agreed);
        }
        let Some(dataplane) = self.dataplane.upgrade() else { return Ok(BTreeSet::new()) };
        self.server.end().await;
        self.server.start(dataplane.open_encryption_device().await?, address).await?;
        tracing::info!("the encryption server is started");
        Ok(self.server.configure(address, settings).await?)
    }
}

//! Supervises the encryption server (`mesh_encryption`) while the node has an encrypted network, configures its keys,
//! and rotates this node's key.
//!
//! On any failure, the packets of encrypted networks are dropped. Other networks are not affected.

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
use mesh_process::essential;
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

/// Backoff between attempts to start or configure the encryption server.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(2));

/// Maximum time that a network update waits for the encryption server.
const SERVER_TIMEOUT: Duration = Duration::from_millis(500);

/// An error that prevents encrypted networks from sending to other nodes.
#[derive(Debug, thiserror::Error)]
enum EncryptionError {
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error(transparent)]
    Device(#[from] DataplaneError),
}

/// A map from each peer's address to whether an encryption session with that peer is established. `Err` holds the
/// reason why encryption is unavailable.
pub type Sessions = Result<BTreeMap<Ipv4Addr, bool>, String>;

/// The state that the supervisor should put the encryption server in.
#[derive(Debug, Clone, PartialEq)]
enum Target {
    /// No network configuration has been applied since the daemon started. An encryption server from before the
    /// daemon's restart is left running.
    Unknown,
    Stopped,
    Encrypt(DesiredEncryption),
}

/// A handle to the node's overlay encryption. Clones share the same state.
#[derive(Clone)]
pub struct Encryption {
    target: watch::Sender<Target>,
    queries: mpsc::Sender<oneshot::Sender<Sessions>>,
    supervisor: AbortHandle,
}

impl Encryption {
    /// Spawns the supervisor of the encryption server. `rotation` is the lifetime of this node's key. The lifetime
    /// begins when the managers start distributing the public key.
    pub fn start(dataplane: &Arc<Dataplane>, run_dir: &Path, rotation: Duration) -> Self {
        let supervisor = Supervisor {
            dataplane: Arc::downgrade(dataplane),
            paths: dataplane.paths(),
            server: Server(run_dir.join(SOCKET)),
            file: run_dir.join(KEYS),
            ring: own_keys(run_dir),
            rotation,
        };
        let ((target, targets), (queries, query_receiver)) =
            (watch::channel(Target::Unknown), mpsc::channel(1));
        Self {
            target,
            queries,
            supervisor: essential::spawn("encryption supervisor", supervisor.run(targets, query_receiver))
                .abort_handle(),
        }
    }

    /// Sets the desired encryption settings. `None` stops the encryption server. Call this after the dataplane has
    /// received the new network configuration.
    ///
    /// If the settings have changed, waits briefly for the server to apply them, so that the first packets of a new
    /// task are not dropped.
    pub async fn apply(&self, desired: Option<&DesiredEncryption>) {
        let target = desired.cloned().map_or(Target::Stopped, Target::Encrypt);
        if *self.target.borrow() != target {
            self.target.send_replace(target);
            let _ = timeout(SERVER_TIMEOUT, self.sessions()).await;
        }
    }

    /// Queries the encryption server for the state of its session with each peer.
    pub async fn sessions(&self) -> Sessions {
        let (query, reply) = oneshot::channel();
        // Send the query to the tokio task that supervises the encryption server. Ignore a send error, which means that
        // the supervisor has stopped. This method then returns an empty map.
        let _ = self.queries.send(query).await;
        reply.await.unwrap_or(Ok(BTreeMap::new()))
    }

    /// Aborts the tokio task that supervises the encryption server, so that the server is not restarted while the node
    /// leaves the cluster.
    pub fn stop(&self) {
        self.supervisor.abort();
    }
}

/// Loads or generates this node's keys, and adds the public keys to the node description.
///
/// Call this before the first session with a manager. Peers close their encryption sessions with a node that advertises
/// no keys.
pub fn load_keys(run_dir: &Path) {
    own_keys(run_dir);
}

/// Loads this node's key ring from `run_dir`, or generates one if none can be loaded. Saves the key ring and adds its
/// public keys to the node description.
fn own_keys(run_dir: &Path) -> KeyRing {
    let file = run_dir.join(KEYS);
    publish(KeyRing::load(&file).unwrap_or_else(|| KeyRing::default().rotated(rand::random())), &file)
}

fn publish(ring: KeyRing, file: &Path) -> KeyRing {
    if let Err(error) = ring.store(file) {
        tracing::warn!(%error, "cannot save the overlay encryption keys; a daemon restart will lose them");
    }
    node_description::set_list(PUBLIC_KEYS, ring.keys.iter().map(PrivateKey::public));
    ring
}

/// Stops the encryption server and deletes this node's keys.
pub async fn clear(run_dir: &Path) {
    Server(run_dir.join(SOCKET)).end().await;
    // Ignore the error, because the key file does not exist if the node never started.
    let _ = std::fs::remove_file(run_dir.join(KEYS));
    node_description::set_list(PUBLIC_KEYS, None::<&str>);
}

struct Supervisor {
    /// The node's dataplane. The reference is weak because a node that leaves the cluster waits up to 2 s for strong
    /// references to be dropped.
    dataplane: Weak<Dataplane>,
    paths: watch::Receiver<PathStatuses>,
    server: Server,
    file: PathBuf,
    ring: KeyRing,
    rotation: Duration,
}

impl Supervisor {
    async fn run(
        mut self,
        mut targets: watch::Receiver<Target>,
        mut queries: mpsc::Receiver<oneshot::Sender<Sessions>>,
    ) {
        let (mut backoff, mut last_error, mut query) = (BACKOFF, None, None::<oneshot::Sender<Sessions>>);
        let mut port = None;
        while self.dataplane.strong_count() > 0 {
            port = port.or_else(|| mesh_encryption::hold_port().ok());
            let target = targets.borrow_and_update().clone();
            let sessions = self.reconcile(&target).await.map_err(|error| error.to_string());
            match &sessions {
                Ok(_) => backoff.reset(),
                Err(error) if last_error.as_ref() != Some(error) => {
                    tracing::warn!(
                        error,
                        "overlay encryption failed; tasks on encrypted networks cannot reach other nodes"
                    );
                }
                Err(_) => {}
            }
            last_error = sessions.clone().err();
            query.take().map(|query| query.send(sessions));
            let serves = last_error.is_none() && matches!(target, Target::Encrypt(_));
            let wait = if serves {
                self.ring.due_in(self.rotation, now())
            } else {
                last_error.as_ref().map(|_| backoff.next_wait())
            };
            tokio::select! {
                changed = targets.changed() => if changed.is_err() { return },
                Some(next) = queries.recv() => query = Some(next),
                Ok(()) = self.paths.changed(), if serves => {}
                () = self.server.gone(), if serves => {}
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }

    async fn reconcile(&mut self, target: &Target) -> Result<BTreeMap<Ipv4Addr, bool>, EncryptionError> {
        if *target == Target::Stopped {
            self.server.end().await;
        }
        let Target::Encrypt(desired) = target else { return Ok(BTreeMap::new()) };
        if let Some(ring) = self.ring.confirmed(&desired.distributed_keys, now()) {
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

    /// Sends `settings` to the encryption server, and returns the peers with which this node has an encrypted session.
    /// If sending fails, restarts the server and sends the settings again.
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
        tracing::info!("started the encryption server");
        Ok(self.server.configure(address, settings).await?)
    }
}

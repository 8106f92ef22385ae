//! Supervises the encryption server (`mesh_encryption`) while the node has an encrypted network, configures its keys,
//! and rotates this node's key.
//!
//! On any failure, the packets of encrypted networks are dropped. Other networks are not affected.

pub mod desired;
mod key_ring;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_dataplane::{Dataplane, PathStatuses};
use mesh_encryption::client::Launch;
use mesh_encryption::{PeerSettings, PrivateKey, Settings};
use mesh_helper::client::Supervisor;
use mesh_process::essential;
use mesh_rpc::backoff::Backoff;
use mesh_rpc::clock::now;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use self::desired::DesiredEncryption;
use self::key_ring::KeyRing;
use crate::handle::Event;
use crate::node_description::Describer;

const SOCKET: &str = "encryption.sock";
const KEYS: &str = "encryption.keys";

/// Backoff between attempts to start or configure the encryption server.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(2));

/// Maximum time that a network update waits for the encryption server.
const SERVER_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval at which meshd reads the results of the encryption server's probes.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// An error that prevents encrypted networks from sending to other nodes.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct EncryptionError(#[from] mesh_helper::Error);

/// A map from each peer's address to whether an encryption session with that peer is established. `Err` holds the
/// reason why encryption is unavailable.
pub type Sessions = Result<BTreeMap<Ipv4Addr, bool>, EncryptionError>;

/// The state that the reconciler should put the encryption server in.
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
    reconciler: AbortHandle,
    server: Arc<Supervisor<Launch>>,
    control: PathBuf,
}

impl Encryption {
    /// Spawns the supervisor of the encryption server. `rotation` is the lifetime of this node's key. The lifetime
    /// begins when the managers start distributing the public key. The `agent` is notified of dead tunnels.
    pub fn start(
        dataplane: &Dataplane,
        run_dir: &Path,
        rotation: Duration,
        describer: &Describer,
        agent: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let (server, control) = (Arc::new(Supervisor::start()), run_dir.join(SOCKET));
        let reconciler = Reconciler {
            paths: dataplane.paths(),
            server: Arc::clone(&server),
            control: control.clone(),
            file: run_dir.join(KEYS),
            ring: own_keys(run_dir, describer),
            describer: describer.clone(),
            rotation,
            agent,
            dead: BTreeSet::new(),
        };
        let ((target, targets), (queries, query_receiver)) =
            (watch::channel(Target::Unknown), mpsc::channel(1));
        Self {
            target,
            queries,
            server,
            control,
            reconciler: essential::spawn("encryption reconciler", reconciler.run(targets, query_receiver))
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
        // A send error means that the reconciler has stopped. This method then returns an empty map.
        let _ = self.queries.send(query).await;
        reply.await.unwrap_or(Ok(BTreeMap::new()))
    }

    /// Stops the encryption server permanently when the node leaves the cluster. An error is logged.
    pub async fn stop(&self) {
        self.reconciler.abort();
        // The channel closes once the reconciler has ended and can no longer start a server.
        self.queries.closed().await;
        log_stop(self.server.stop(self.control.clone()).await);
    }
}

fn log_stop(stopped: Result<(), mesh_helper::Error>) {
    if let Err(error) = stopped {
        tracing::warn!(%error, "failed to stop the encryption server");
    }
}

/// Loads or generates this node's keys, and adds the public keys to the node description.
///
/// Call this before the first session with a manager. Peers close their encryption sessions with a node that advertises
/// no keys.
pub fn load_keys(run_dir: &Path, describer: &Describer) {
    own_keys(run_dir, describer);
}

/// Loads this node's key ring from `run_dir`, or generates one if none can be loaded. Saves the key ring and adds its
/// public keys to the node description.
fn own_keys(run_dir: &Path, describer: &Describer) -> KeyRing {
    let file = run_dir.join(KEYS);
    publish(
        KeyRing::load(&file).unwrap_or_else(|| KeyRing::default().rotated(rand::random())),
        &file,
        describer,
    )
}

fn publish(ring: KeyRing, file: &Path, describer: &Describer) -> KeyRing {
    if let Err(error) = ring.store(file) {
        tracing::warn!(%error, "cannot save the overlay encryption keys; a daemon restart will lose them");
    }
    let keys = ring.keys.iter().map(PrivateKey::public);
    describer.update(|engine| engine.public_keys = keys.map(|key| key.to_string()).collect());
    ring
}

/// Stops the encryption server and deletes this node's keys.
pub async fn clear(run_dir: &Path, describer: &Describer) {
    log_stop(mesh_helper::client::stop(&run_dir.join(SOCKET)).await);
    // Ignore the error, because the key file does not exist if the node never started.
    let _ = std::fs::remove_file(run_dir.join(KEYS));
    describer.update(|engine| engine.public_keys.clear());
}

/// The task that rotates this node's key and computes the encryption server's settings.
struct Reconciler {
    paths: watch::Receiver<PathStatuses>,
    server: Arc<Supervisor<Launch>>,
    control: PathBuf,
    file: PathBuf,
    ring: KeyRing,
    describer: Describer,
    rotation: Duration,
    agent: mpsc::UnboundedSender<Event>,
    /// The dead tunnels that the agent knows of.
    dead: BTreeSet<IpAddr>,
}

impl Reconciler {
    async fn run(
        mut self,
        mut targets: watch::Receiver<Target>,
        mut queries: mpsc::Receiver<oneshot::Sender<Sessions>>,
    ) {
        let (mut backoff, mut failed, mut query) = (BACKOFF, false, None::<oneshot::Sender<Sessions>>);
        let mut port = None;
        loop {
            port = port.or_else(|| mesh_encryption::hold_port().ok());
            let target = targets.borrow_and_update().clone();
            let sessions = self.reconcile(&target).await;
            match &sessions {
                Ok(_) => backoff.reset(),
                Err(error) if !failed => {
                    tracing::warn!(
                        %error,
                        "overlay encryption failed; tasks on encrypted networks cannot reach other nodes"
                    );
                }
                Err(_) => {}
            }
            failed = sessions.is_err();
            let probed = match &target {
                Target::Encrypt(desired) if !desired.is_legacy && !desired.peers.is_empty() => Some(desired),
                _ => None,
            };
            self.report_dead(probed, &sessions);
            query.take().map(|query| query.send(sessions));
            let serves = !failed && matches!(target, Target::Encrypt(_));
            let wait = if serves && probed.is_some() {
                Some(STATUS_INTERVAL)
            } else if serves {
                self.ring.due_in(self.rotation, now())
            } else {
                failed.then(|| backoff.next_wait())
            };
            tokio::select! {
                changed = targets.changed() => if changed.is_err() { return },
                Some(next) = queries.recv() => query = Some(next),
                Ok(()) = self.paths.changed(), if serves => {}
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }

    /// Notifies the agent if the set of `probed` peers without a working tunnel has changed.
    fn report_dead(&mut self, probed: Option<&DesiredEncryption>, sessions: &Sessions) {
        let is_dead = |peer: &&Ipv4Addr| !sessions.as_ref().is_ok_and(|all| all.get(peer) == Some(&true));
        let dead = probed
            .iter()
            .flat_map(|it| it.peers.keys())
            .filter(is_dead)
            .map(|peer| IpAddr::V4(*peer))
            .collect();
        if self.dead != dead {
            self.dead = dead;
            let _stopped = self.agent.send(Event::DeadTunnels(self.dead.clone()));
        }
    }

    async fn reconcile(&mut self, target: &Target) -> Sessions {
        if *target == Target::Stopped {
            log_stop(self.server.stop(self.control.clone()).await);
        }
        let Target::Encrypt(desired) = target else { return Ok(BTreeMap::new()) };
        if let Some(ring) = self.ring.confirmed(&desired.distributed_keys, now()) {
            self.ring = publish(ring, &self.file, &self.describer);
        } else if self.ring.due_in(self.rotation, now()) == Some(Duration::ZERO) {
            self.ring = publish(self.ring.rotated(rand::random()), &self.file, &self.describer);
        }
        let launch = Launch::new(self.control.clone(), desired.address);
        let agreed = self.server.publish(launch, Arc::new(self.settings(desired))).await?;
        Ok(desired.peers.keys().map(|peer| (*peer, agreed.contains(peer))).collect())
    }

    fn settings(&self, desired: &DesiredEncryption) -> Settings {
        let mtu = |peer| self.paths.borrow().get(peer).and_then(|path| path.mtu).unwrap_or(desired.mtu);
        let peers = desired.peers.iter().map(|(peer, keys)| {
            (*peer, PeerSettings { keys: keys.clone(), mtu: mtu(peer), is_legacy: desired.is_legacy })
        });
        Settings { keys: self.ring.keys.clone(), peers: peers.collect() }
    }
}

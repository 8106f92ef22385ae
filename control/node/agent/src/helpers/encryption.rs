//! Supervises the encryption server (`mesh_encryption`) while the node encrypts any traffic, configures its keys,
//! and rotates this node's key.
//!
//! On any failure, the packets that need encryption are dropped. They are never sent in plaintext.

pub mod desired;
mod key_ring;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_dataplane::netlink::Netlink;
use mesh_dataplane::netns::Netns;
use mesh_dataplane::{Dataplane, PathFault, PathStatuses};
use mesh_encryption::client::Launch;
use mesh_encryption::{PeerStatus, PrivateKey, Settings, Status};
use mesh_helper::client::Supervisor;
use mesh_identity::tls::NodeIdentity;
use mesh_model::encryption::{REPORTED_MAX, Stage};
use mesh_process::essential;
use mesh_rpc::backoff::Backoff;
use mesh_rpc::clock::now;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use self::desired::DesiredEncryption;
use self::key_ring::KeyRing;
pub use self::key_ring::KeyRingFile;
use crate::handle::Event;
use crate::helpers::tunnel_health::TunnelHealth;
use crate::host::node_description::Describer;

const SOCKET: &str = "encryption.sock";
const KEYS: &str = "encryption.keys";

/// Backoff between attempts to start or configure the encryption server.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(2));

/// Maximum time that a network update waits for the encryption server.
const SERVER_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval at which meshd reads the results of the encryption server's probes.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// An error that prevents this node from sending encrypted traffic to other nodes.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct EncryptionError(#[from] mesh_helper::Error);

/// The state of the tunnel to each peer, or the reason why encryption is unavailable.
pub type Sessions = Result<Status, EncryptionError>;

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
        keys: &KeyRingFile,
        rotation: Duration,
        describer: &Describer,
        agent: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let (server, control) = (Arc::new(Supervisor::start()), run_dir.join(SOCKET));
        let reconciler = Reconciler {
            paths: dataplane.paths(),
            server: Arc::clone(&server),
            control: control.clone(),
            file: keys.clone(),
            ring: own_keys(keys, describer),
            describer: describer.clone(),
            rotation,
            agent,
            health: TunnelHealth::default(),
            lost: BTreeMap::new(),
            held_port: Vec::new(),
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
    /// received the new network configuration. The node reports a new stage only if that configuration `is_applied`.
    ///
    /// If the settings have changed, waits briefly for the server to apply them, so that the first packets of a new
    /// task are not dropped.
    pub async fn apply(&self, desired: Option<&DesiredEncryption>, is_applied: bool) {
        let stage = if let Target::Encrypt(old) = &*self.target.borrow() {
            old.stage
        } else {
            Stage::Off
        };
        let target = desired.cloned().map_or(Target::Stopped, |it| {
            Target::Encrypt(if is_applied {
                it
            } else {
                DesiredEncryption { stage, ..it }
            })
        });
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
pub fn load_keys(run_dir: &Path, identity: &NodeIdentity, describer: &Describer) -> KeyRingFile {
    let file = KeyRingFile::open(run_dir.join(KEYS), identity.overlay_keys());
    own_keys(&file, describer);
    file
}

/// Loads or generates this node's key ring, saves it, and adds its public keys to the node description.
fn own_keys(file: &KeyRingFile, describer: &Describer) -> KeyRing {
    publish(
        file.load()
            .unwrap_or_else(|| KeyRing::default().rotated(rand::random())),
        file,
        describer,
    )
}

fn publish(ring: KeyRing, file: &KeyRingFile, describer: &Describer) -> KeyRing {
    if let Err(error) = file.store(&ring) {
        tracing::warn!(%error, "cannot save the overlay encryption keys in the run directory");
    }
    let keys = ring.keys.iter().map(PrivateKey::public);
    describer.update(|engine| engine.public_keys = keys.map(|key| key.to_string()).collect());
    ring
}

/// Stops the encryption server and deletes this node's keys from the run directory.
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
    file: KeyRingFile,
    ring: KeyRing,
    describer: Describer,
    rotation: Duration,
    agent: mpsc::UnboundedSender<Event>,
    /// The results that the agent has last received.
    health: TunnelHealth,
    lost: BTreeMap<IpAddr, Instant>,
    /// The sockets that reserve the encryption port while no server runs.
    held_port: Vec<UdpSocket>,
}

impl Reconciler {
    async fn run(
        mut self,
        mut targets: watch::Receiver<Target>,
        mut queries: mpsc::Receiver<oneshot::Sender<Sessions>>,
    ) {
        let (mut backoff, mut failed, mut query) = (BACKOFF, false, None::<oneshot::Sender<Sessions>>);
        loop {
            let target = targets.borrow_and_update().clone();
            let sessions = self.reconcile(&target).await;
            match &sessions {
                Ok(_) => backoff.reset(),
                Err(error) if !failed => {
                    tracing::warn!(
                        %error,
                        "overlay encryption failed; encrypted traffic cannot reach other nodes"
                    );
                }
                Err(_) => {}
            }
            failed = sessions.is_err();
            let desired = if let Target::Encrypt(desired) = &target {
                Some(desired)
            } else {
                None
            };
            let probed = probed(desired, &sessions);
            self.report_health(&probed);
            self.report_stage(
                desired.filter(|it| !failed || it.stage != Stage::Preparing),
                &probed,
            );
            query.take().map(|query| query.send(sessions));
            let serves = !failed && desired.is_some();
            let wait = if serves && !probed.is_empty() {
                Some(STATUS_INTERVAL)
            } else if serves {
                self.ring.due_in(self.rotation, now())
            } else {
                failed.then(|| backoff.next_wait())
            };
            tokio::select! {
                changed = targets.changed() => if changed.is_err() { return },
                Some(next) = queries.recv() => query = Some(next),
                Ok(()) = self.paths.changed() => {}
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }

    fn report_health(&mut self, probed: &Status) {
        let health = TunnelHealth::new(probed, &self.paths.borrow(), &mut self.lost, Instant::now());
        if self.health != health {
            self.health = health.clone();
            let _stopped = self.agent.send(Event::Tunnels(health));
        }
    }

    /// Reports this node's progress to the leader, which advances the stage (`mesh_model::encryption`).
    fn report_stage(&self, desired: Option<&DesiredEncryption>, probed: &Status) {
        let stage = desired.map(|it| it.stage).filter(|stage| *stage != Stage::Off);
        let has_ipsec = LazyCell::new(|| {
            Netns::current().is_ok_and(|it| Netlink::open(&it).is_ok_and(|it| it.has_ipsec_policies()))
        });
        let replies = |peer: &Ipv4Addr| match self.paths.borrow().get(peer) {
            _ if stage != Some(Stage::Releasing) => probed.get(peer).is_some_and(PeerStatus::is_up),
            Some(path) => path.round_trip.is_some() && !path.faults.contains(&PathFault::Checksums),
            // A node with IPsec cannot check its VXLAN paths.
            None => *has_ipsec,
        };
        let awaited = desired.iter().flat_map(|it| &it.awaited).copied();
        let unreachable = awaited.filter(|peer| !replies(peer)).take(REPORTED_MAX).collect();
        self.describer
            .update(|engine| (engine.encryption_stage, engine.unreachable_peers) = (stage, unreachable));
    }

    async fn reconcile(&mut self, target: &Target) -> Sessions {
        if *target == Target::Stopped {
            log_stop(self.server.stop(self.control.clone()).await);
            if self.held_port.is_empty() {
                self.held_port = mesh_encryption::hold_port();
            }
        }
        let Target::Encrypt(desired) = target else {
            return Ok(BTreeMap::new());
        };
        if let Some(ring) = self.ring.confirmed(&desired.distributed_keys, now()) {
            self.ring = publish(ring, &self.file, &self.describer);
        } else if self.ring.due_in(self.rotation, now()) == Some(Duration::ZERO) {
            self.ring = publish(self.ring.rotated(rand::random()), &self.file, &self.describer);
        }
        let launch = Launch::new(self.control.clone());
        if !self.held_port.is_empty() {
            // Release the port after the server has bound it, but before the server expects a datagram.
            self.server.publish(launch.clone(), Arc::default()).await?;
            self.held_port.clear();
        }
        let settings = Settings {
            keys: self.ring.keys.clone(),
            ..desired.settings.clone()
        };
        Ok(self.server.publish(launch, Arc::new(settings)).await?)
    }
}

/// Returns the state of each desired tunnel. The state is unknown if the server does not report it.
fn probed(desired: Option<&DesiredEncryption>, sessions: &Sessions) -> Status {
    let peers = desired.iter().flat_map(|it| it.settings.peers.keys());
    let status = |number| {
        sessions
            .as_ref()
            .ok()
            .and_then(|all| all.get(number))
            .cloned()
            .unwrap_or_default()
    };
    peers.map(|number| (*number, status(number))).collect()
}

//! Checks the path to each peer, soon after it is known and from time to time, and makes the best of it: tunnels get the
//! path's MTU, a card that spoils checksums loses that work, and one that does not send for XDP loses XDP.

mod check;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use tokio::sync::{Mutex, watch};

use self::check::Checker;
pub use self::check::{PathFault, PathStatus};
use crate::bpf::sys;
use crate::bpf::xdp::XdpMode;
use crate::desired::VXLAN_OVERHEAD;
use crate::mtu::overlay_mtu;
use crate::netns::Netns;
use crate::reconciler::{Applied, Reconciler};

/// Pause between two rounds; a new peer gets to know this node meanwhile.
const PAUSE: Duration = Duration::from_secs(1);

/// When a path with a fault is checked again.
const RETRY: Duration = Duration::from_secs(5);

/// How long a card may take to have its link back.
const LINK_RESET: Duration = Duration::from_secs(10);

/// Paths that are checked at the same time.
const AT_ONCE: usize = 32;

/// Peers that the self-test of XDP has to fail with.
const XDP_TRIES: usize = 3;

/// What is known of paths, by the peer's address.
pub type PathStatuses = BTreeMap<Ipv4Addr, PathStatus>;

/// The paths of one node.
pub struct Paths {
    netns: Netns,
    reconciler: Weak<Mutex<Reconciler>>,
    applied: watch::Receiver<Applied>,
    /// What was found last.
    pub statuses: watch::Sender<PathStatuses>,
    /// Each is tried once: some cards lose their link over a change.
    offload_is_tried: AtomicBool,
    xdp_is_tried: AtomicBool,
}

impl Paths {
    /// Nothing is known yet but the MTUs that an earlier daemon found.
    pub async fn new(
        netns: &Netns,
        reconciler: &Arc<Mutex<Reconciler>>,
        applied: watch::Receiver<Applied>,
    ) -> Self {
        let found = |mtu: u32| PathStatus {
            mtu: u16::try_from(mtu + u32::from(VXLAN_OVERHEAD)).ok(),
            ..PathStatus::default()
        };
        let known =
            reconciler.lock().await.tunnel_mtus.iter().map(|(peer, mtu)| (*peer, found(*mtu))).collect();
        Self {
            netns: netns.clone(),
            reconciler: Arc::downgrade(reconciler),
            applied,
            statuses: watch::Sender::new(known),
            offload_is_tried: false.into(),
            xdp_is_tried: false.into(),
        }
    }

    /// The peers as last applied.
    pub fn peers(&self) -> Vec<Ipv4Addr> {
        let state = self.applied.borrow().state.clone();
        let v4 = |peer: &IpAddr| if let IpAddr::V4(peer) = peer { Some(*peer) } else { None };
        state.iter().flat_map(|state| &state.peers).filter_map(v4).collect()
    }

    /// Checks each path once in a `period`, the most overdue first, until it is aborted.
    pub async fn follow(self: Arc<Self>, period: Duration) {
        let _ = self.applied.clone().wait_for(|applied| applied.state.is_some()).await;
        let mut due = BTreeMap::new();
        loop {
            let (peers, now) = (self.peers(), Instant::now());
            due = peers.iter().map(|peer| (*peer, due.get(peer).copied().unwrap_or(now))).collect();
            self.statuses.send_if_modified(|known| {
                known.extract_if(.., |peer, _| !due.contains_key(peer)).count() > 0
            });
            let mut next: Vec<_> = peers.into_iter().filter(|peer| due[peer] <= now).collect();
            next.sort_by_key(|peer| due[peer]);
            next.truncate(AT_ONCE);
            tokio::time::sleep(PAUSE).await;
            for (peer, status) in self.check(next).await.unwrap_or_default() {
                due.insert(
                    peer,
                    Instant::now() + if status.faults.is_empty() { period } else { RETRY.min(period) },
                );
            }
        }
    }

    /// Checks these paths now. `None` while the node's network is not made, and with IPsec.
    pub async fn check(&self, peers: Vec<Ipv4Addr>) -> Option<PathStatuses> {
        let (name, uplink) = self.reconciler.upgrade()?.lock().await.tunnel_uplink.clone()?;
        let node = self.applied.borrow().state.as_ref()?.node.clone();
        let checker = Checker {
            netns: &self.netns,
            address: node.data_path_addr,
            port: node.data_path_port,
            mtu: uplink.mtu,
        };
        let mut found = check_all(checker, peers).await;
        found.extend(self.try_without_offload(checker, &name, &found).await.unwrap_or_default());
        self.try_xdp(checker, &found).await;
        let narrowed = |mtu: u16| (mtu < uplink.mtu).then(|| overlay_mtu(mtu));
        let mtus = found.iter().filter_map(|(peer, status)| Some((*peer, narrowed(status.mtu?)))).collect();
        if let Err(error) = self.reconciler.upgrade()?.lock().await.set_tunnel_mtus(mtus).await {
            tracing::warn!(%error, "the MTUs of paths could not be applied");
        }
        self.statuses.send_if_modified(|known| note(known, &found));
        Some(found)
    }

    /// Has the kernel compute checksums where they come back wrong from every peer, and gives what is found then. The card is to
    /// blame only if the fault goes without its work and comes back with it: loss looks the same once.
    async fn try_without_offload(
        &self,
        checker: Checker<'_>,
        uplink: &str,
        found: &PathStatuses,
    ) -> Option<PathStatuses> {
        let peers: Vec<_> =
            found.iter().filter(|(_, status)| status.is_spoiled()).map(|(peer, _)| *peer).collect();
        let works = self
            .statuses
            .borrow()
            .iter()
            .filter(|(peer, _)| !found.contains_key(peer))
            .chain(found)
            .any(|(_, status)| status.is_intact());
        let set = |on| self.netns.run(|| sys::set_checksum_offload(uplink, on)).ok()?.ok();
        if peers.is_empty() || works || self.offload_is_tried.swap(true, Ordering::Relaxed) || !set(false)? {
            return None;
        }
        let without = check_once_back(checker, &peers).await;
        set(true)?;
        let with = check_once_back(checker, &peers).await;
        if !without.values().any(PathStatus::is_intact) || !with.values().all(PathStatus::is_spoiled) {
            return Some(with);
        }
        tracing::warn!(uplink, "the card spoils checksums in tunnels: its checksum offload is turned off");
        set(false).map(|_| without)
    }

    /// The self-test of XDP. One peer that gets what it sends is enough.
    async fn try_xdp(&self, checker: Checker<'_>, found: &PathStatuses) -> Option<()> {
        let mode = self.reconciler.upgrade()?.lock().await.xdp_status.borrow().as_ref()?.mode;
        let peers: Vec<_> =
            found.iter().filter(|(_, status)| status.faults.is_empty()).map(|(peer, _)| *peer).collect();
        if mode == XdpMode::Off || peers.is_empty() || self.xdp_is_tried.load(Ordering::Relaxed) {
            return None;
        }
        let mut sends = false;
        for peer in peers.into_iter().cycle().take(XDP_TRIES) {
            sends = sends || checker.xdp_sends(peer).await.ok()??;
        }
        if !sends {
            self.reconciler
                .upgrade()?
                .lock()
                .await
                .give_up_xdp("the self-test failed: what it sends does not arrive");
        }
        self.xdp_is_tried.store(true, Ordering::Relaxed);
        Some(())
    }
}

async fn check_all(checker: Checker<'_>, peers: Vec<Ipv4Addr>) -> PathStatuses {
    let check = |peer| async move { (peer, checker.check(peer).await) };
    stream::iter(peers).map(check).buffer_unordered(AT_ONCE).collect().await
}

/// The same after a change of the card, which may take its link away for some seconds.
async fn check_once_back(checker: Checker<'_>, peers: &[Ipv4Addr]) -> PathStatuses {
    let deadline = Instant::now() + LINK_RESET;
    loop {
        let found = check_all(checker, peers.to_vec()).await;
        if found.values().any(|status| status.mtu.is_some()) || Instant::now() > deadline {
            return found;
        }
        tokio::time::sleep(LINK_RESET / 20).await;
    }
}

/// Takes in what was found, and logs new faults. A path keeps its MTU while it is closed.
/// Gives whether an MTU or a fault has changed.
fn note(known: &mut PathStatuses, found: &PathStatuses) -> bool {
    let mut has_changed = false;
    for (peer, status) in found {
        let before = known.remove(peer).unwrap_or_default();
        let status =
            known.entry(*peer).or_insert(PathStatus { mtu: status.mtu.or(before.mtu), ..status.clone() });
        for fault in status.faults.iter().filter(|fault| !before.faults.contains(fault)) {
            tracing::warn!(%peer, %fault, "the path to a node has a fault");
        }
        has_changed |= (before.mtu, &before.faults) != (status.mtu, &status.faults);
    }
    has_changed
}

//! Checks the network path to each peer node, shortly after the peer is added and then periodically.
//!
//! The results can trigger these corrections:
//!
//! - A tunnel's MTU is lowered to the path MTU.
//! - TX checksum offload is disabled on a NIC that corrupts checksums.
//! - XDP starts to forward on a NIC that transmits `XDP_TX` frames, and is disabled on any other NIC.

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
use crate::desired::{DesiredState, Encryption, VXLAN_OVERHEAD};
use crate::mtu::overlay_mtu;
use crate::netns::Netns;
use crate::reconciler::{Applied, Reconciler};

/// Delay before each round of path checks. It gives a newly added peer time to learn about this node, so that the peer
/// responds.
const ROUND_DELAY: Duration = Duration::from_secs(1);

/// Interval between checks of the network path to a peer node, if the last check found a fault.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time to wait for a NIC's link to return after changing its offload settings.
const LINK_RESET_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of peer nodes whose network paths are checked concurrently.
const MAX_CONCURRENT_CHECKS: usize = 32;

/// Number of attempts to send an `XDP_TX` test frame before XDP is considered broken. Each attempt goes to the next
/// peer node.
const XDP_TRIES: usize = 3;

/// Status of the network path to each peer node, keyed by the peer's tunnel address.
pub type PathStatuses = BTreeMap<Ipv4Addr, PathStatus>;

/// Checks the paths from this node to its peers and stores the results.
pub struct Paths {
    netns: Netns,
    reconciler: Weak<Mutex<Reconciler>>,
    applied: watch::Receiver<Applied>,
    /// Latest status of the network path to each peer node.
    pub statuses: watch::Sender<PathStatuses>,
    /// Whether meshd has already tried to disable checksum offload. It tries only once, because some NICs reset their
    /// link when the setting changes.
    offload_tested: AtomicBool,
}

impl Paths {
    /// Creates the path checker. The initial path statuses contain only the MTUs that a previous meshd process stored
    /// in the `PEERS` map.
    pub async fn new(
        netns: &Netns,
        reconciler: &Arc<Mutex<Reconciler>>,
        applied: watch::Receiver<Applied>,
    ) -> Self {
        let found = |mtu: u32| PathStatus {
            mtu: u16::try_from(mtu + u32::from(VXLAN_OVERHEAD)).ok(),
            ..PathStatus::default()
        };
        let known = reconciler
            .lock()
            .await
            .tunnel_mtus
            .iter()
            .map(|(peer, mtu)| (*peer, found(*mtu)))
            .collect();
        Self {
            netns: netns.clone(),
            reconciler: Arc::downgrade(reconciler),
            applied,
            statuses: watch::Sender::new(known),
            offload_tested: false.into(),
        }
    }

    /// Returns the most recently applied desired state, unless the node does not use VXLAN.
    fn state(&self) -> Option<Arc<DesiredState>> {
        let state = self.applied.borrow().state.clone()?;
        (state.node.encryption != Encryption::Required && state.node.assigned_number.is_none())
            .then_some(state)
    }

    /// Returns the IPv4 addresses of the peer nodes in the most recently applied desired state.
    pub fn peers(&self) -> Vec<Ipv4Addr> {
        let state = self.state();
        let v4 = |peer: &IpAddr| {
            if let IpAddr::V4(peer) = peer {
                Some(*peer)
            } else {
                None
            }
        };
        state
            .iter()
            .flat_map(|state| &state.peers)
            .filter_map(v4)
            .collect()
    }

    /// Checks the network path to each peer node once per `period`, most overdue first. Runs until the Tokio task is
    /// aborted.
    pub async fn follow(self: Arc<Self>, period: Duration) {
        let _ = self
            .applied
            .clone()
            .wait_for(|applied| applied.state.is_some())
            .await;
        let mut due = BTreeMap::new();
        loop {
            let (peers, now) = (self.peers(), Instant::now());
            due = peers
                .iter()
                .map(|peer| (*peer, due.get(peer).copied().unwrap_or(now)))
                .collect();
            self.statuses.send_if_modified(|known| {
                known.extract_if(.., |peer, _| !due.contains_key(peer)).count() > 0
            });
            let mut next: Vec<_> = peers.into_iter().filter(|peer| due[peer] <= now).collect();
            next.sort_by_key(|peer| due[peer]);
            next.truncate(MAX_CONCURRENT_CHECKS);
            tokio::time::sleep(ROUND_DELAY).await;
            for (peer, status) in self.check(next).await.unwrap_or_default() {
                due.insert(
                    peer,
                    Instant::now()
                        + if status.faults.is_empty() {
                            period
                        } else {
                            RETRY_INTERVAL.min(period)
                        },
                );
            }
        }
    }

    /// Checks the network paths to `peers` now, and uses the results to adjust the tunnel MTUs and NIC settings.
    /// Returns `None` without checking if the dataplane has not been configured yet, or if the node has IPsec policies
    /// or refuses plaintext.
    pub async fn check(&self, peers: Vec<Ipv4Addr>) -> Option<PathStatuses> {
        let (name, uplink) = self.reconciler.upgrade()?.lock().await.tunnel_uplink.clone()?;
        let node = self.state()?.node.clone();
        let checker = Checker {
            netns: &self.netns,
            address: node.data_path_addr,
            port: node.data_path_port,
            mtu: uplink.mtu,
        };
        let mut found = check_all(checker, peers).await;
        found.extend(
            self.try_without_offload(checker, &name, &found)
                .await
                .unwrap_or_default(),
        );
        self.try_xdp(checker, uplink.ifindex, &found).await;
        let narrowed = |mtu: u16| (mtu < uplink.mtu).then(|| overlay_mtu(mtu));
        let mtus = found
            .iter()
            .filter_map(|(peer, status)| Some((*peer, narrowed(status.mtu?))))
            .collect();
        if let Err(error) = self
            .reconciler
            .upgrade()?
            .lock()
            .await
            .set_tunnel_mtus(mtus)
            .await
        {
            tracing::warn!(%error, "cannot set the MTUs of the tunnels to other nodes");
        }
        self.statuses
            .send_if_modified(|known| merge_statuses(known, &found));
        Some(found)
    }

    /// Tests whether this node's NIC corrupts checksums and, if so, leaves TX checksum offload disabled. Returns the
    /// new status of the network paths to peer nodes, or `None` if the test did not run.
    ///
    /// The test runs only if at least one path has bad checksums and no path has good ones. The test turns offload off
    /// and then on again, and checks the paths each time. The NIC counts as faulty only if the bad checksums disappear
    /// and then come back. Requiring both results rules out packet loss as the cause.
    async fn try_without_offload(
        &self,
        checker: Checker<'_>,
        uplink: &str,
        found: &PathStatuses,
    ) -> Option<PathStatuses> {
        let peers: Vec<_> = found
            .iter()
            .filter(|(_, status)| status.has_bad_checksums())
            .map(|(peer, _)| *peer)
            .collect();
        let works = self
            .statuses
            .borrow()
            .iter()
            .filter(|(peer, _)| !found.contains_key(peer))
            .chain(found)
            .any(|(_, status)| status.has_good_checksums());
        let set = |on| {
            self.netns
                .run(|| sys::set_checksum_offload(uplink, on))
                .ok()?
                .ok()
        };
        if peers.is_empty() || works || self.offload_tested.swap(true, Ordering::Relaxed) || !set(false)? {
            return None;
        }
        let without = check_after_link_reset(checker, &peers).await;
        set(true)?;
        let with = check_after_link_reset(checker, &peers).await;
        if !without.values().any(PathStatus::has_good_checksums)
            || !with.values().all(PathStatus::has_bad_checksums)
        {
            return Some(with);
        }
        tracing::warn!(
            uplink,
            "NIC corrupts checksums of VXLAN packets; disabled TX checksum offload"
        );
        set(false).map(|_| without)
    }

    /// Tests whether the NIC can transmit frames with `XDP_TX`, by sending test frames to peer nodes. Disables XDP if
    /// no peer receives a test frame. Does nothing if an earlier call completed the test on the interface `ifindex`.
    async fn try_xdp(&self, checker: Checker<'_>, ifindex: u32, found: &PathStatuses) -> Option<()> {
        let awaits_test = self
            .reconciler
            .upgrade()?
            .lock()
            .await
            .xdp_status
            .borrow()
            .as_ref()?
            .awaits_test();
        let peers: Vec<_> = found
            .iter()
            .filter(|(_, status)| status.faults.is_empty())
            .map(|(peer, _)| *peer)
            .collect();
        if !awaits_test || peers.is_empty() {
            return None;
        }
        let mut sends = false;
        for peer in peers.into_iter().cycle().take(XDP_TRIES) {
            sends = sends || checker.xdp_sends(peer).await.ok()??;
        }
        let mut reconciler = self.reconciler.upgrade()?.lock_owned().await;
        if !sends {
            reconciler.disable_xdp("the self-test failed: packets sent by XDP do not arrive");
        } else if let Err(error) = reconciler.enable_xdp(ifindex).await {
            tracing::warn!(%error, "cannot update the dataplane after the XDP self-test");
        }
        Some(())
    }
}

async fn check_all(checker: Checker<'_>, peers: Vec<Ipv4Addr>) -> PathStatuses {
    let check = |peer| async move { (peer, checker.check(peer).await) };
    stream::iter(peers)
        .map(check)
        .buffer_unordered(MAX_CONCURRENT_CHECKS)
        .collect()
        .await
}

/// Checks the network paths to `peers` after a NIC setting was changed. The change can take the link down for a few
/// seconds, so this retries until some peer is reachable or `LINK_RESET_TIMEOUT` elapses.
async fn check_after_link_reset(checker: Checker<'_>, peers: &[Ipv4Addr]) -> PathStatuses {
    let deadline = Instant::now() + LINK_RESET_TIMEOUT;
    loop {
        let found = check_all(checker, peers.to_vec()).await;
        if found.values().any(|status| status.mtu.is_some()) || Instant::now() > deadline {
            return found;
        }
        tokio::time::sleep(LINK_RESET_TIMEOUT / 20).await;
    }
}

/// Merges the new statuses in `found` into `known` and logs new faults. A path keeps its previous MTU if the check did
/// not measure one. Returns whether any path's MTU or faults changed.
fn merge_statuses(known: &mut PathStatuses, found: &PathStatuses) -> bool {
    let mut has_changed = false;
    for (peer, status) in found {
        // A failing check is slow, so it can end after a later check that has seen the repair.
        if known
            .get(peer)
            .is_some_and(|it| it.checked_at > status.checked_at)
        {
            continue;
        }
        let before = known.remove(peer).unwrap_or_default();
        let status = known.entry(*peer).or_insert(PathStatus {
            mtu: status.mtu.or(before.mtu),
            ..status.clone()
        });
        for fault in status
            .faults
            .iter()
            .filter(|fault| !before.faults.contains(fault))
        {
            tracing::warn!(%peer, %fault, "connectivity check of a peer node failed");
        }
        has_changed |= (before.mtu, &before.faults) != (status.mtu, &status.faults);
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_check_does_not_overwrite_later_one() {
        let (peer, start) = (Ipv4Addr::new(192, 0, 2, 2), Instant::now());
        let check = |second, faults| {
            let checked_at = Some(start + Duration::from_secs(second));
            PathStatuses::from([(
                peer,
                PathStatus {
                    faults,
                    checked_at,
                    ..PathStatus::default()
                },
            )])
        };
        let mut known = check(1, Vec::new());
        assert!(!merge_statuses(&mut known, &check(0, vec![PathFault::Probes])));
        assert_eq!(known[&peer].faults, []);
        assert!(merge_statuses(&mut known, &check(2, vec![PathFault::Probes])));
    }
}

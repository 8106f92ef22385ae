//! Decides from the checks through the VXLAN and encrypted tunnels which peers should get no new connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use mesh_dataplane::{PathFault, PathStatuses, ProbeResult, ProbeResults, Reachability, Withdrawals};
use mesh_encryption::{Liveness, Status};

use crate::network::facts::Tunnel;

/// Time for which a lost peer that replies again does not count as reachable. It may have rebooted without its tasks.
const HOLD_DOWN: Duration = Duration::from_secs(10);

/// The results of the checks that travel through the tunnels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelHealth {
    dead: BTreeSet<Tunnel>,
    /// The peers that have answered no check at all, perhaps because they had not yet learned of this node.
    silent: BTreeSet<IpAddr>,
    /// The results that replace the plaintext probes while all traffic is encrypted.
    pub(crate) probed: ProbeResults,
}

impl TunnelHealth {
    /// Summarises the checks. `lost` holds the time at which each peer was last seen to be lost, and is updated.
    pub(crate) fn new(
        encrypted: &Status,
        vxlan: &PathStatuses,
        lost: &mut BTreeMap<IpAddr, Instant>,
        now: Instant,
    ) -> Self {
        let mut health = Self::default();
        lost.retain(|_, at| now - *at < HOLD_DOWN);
        for (peer, status) in encrypted.iter().map(|(peer, status)| (IpAddr::V4(*peer), status)) {
            health
                .dead
                .extend((!status.is_up()).then_some(Tunnel::Encrypted(peer)));
            let reachability = if status.liveness == Liveness::Lost {
                lost.insert(peer, now);
                Some(Reachability::Lost)
            } else {
                (status.is_up() && !lost.contains_key(&peer)).then_some(Reachability::Reachable)
            };
            let withdrawals = status.withdrawals.as_deref().and_then(Withdrawals::decode);
            let result = ProbeResult {
                reachability,
                withdrawals: withdrawals.unwrap_or_default(),
            };
            health.probed.insert(peer, result);
        }
        for (peer, status) in vxlan.iter().filter(|(_, status)| status.mtu.is_none()) {
            match status.faults[..] {
                [PathFault::Tunnel { .. }] => health.dead.insert(Tunnel::Vxlan((*peer).into())),
                [PathFault::Tunnel { .. }, ..] => health.silent.insert((*peer).into()),
                _ => continue,
            };
        }
        health
    }

    /// Returns the tunnels to avoid. `probed` are the results of the plaintext probes, which are more recent.
    pub(crate) fn dead(&self, probed: &ProbeResults) -> BTreeSet<Tunnel> {
        let silent = self
            .silent
            .iter()
            .filter(|peer| probed.get(peer).is_none_or(|it| it.reachability.is_none()))
            .copied();
        silent
            .map(Tunnel::Vxlan)
            .chain(self.dead.iter().copied())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mesh_dataplane::PathStatus;
    use mesh_encryption::PeerStatus;

    use super::*;

    const PEER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 12);

    #[test]
    fn encrypted_peer_is_avoided_unless_it_replies() {
        let (mut lost, start) = (BTreeMap::new(), Instant::now());
        for (seconds, liveness, is_avoided, reachability) in [
            (0, Liveness::Unknown, true, None),
            (1, Liveness::Up, false, Some(Reachability::Reachable)),
            (2, Liveness::Lost, true, Some(Reachability::Lost)),
            (3, Liveness::Up, false, None),
            (12, Liveness::Up, false, Some(Reachability::Reachable)),
        ] {
            let status = [(
                PEER,
                PeerStatus {
                    liveness,
                    ..PeerStatus::default()
                },
            )]
            .into();
            let health = TunnelHealth::new(
                &status,
                &[].into(),
                &mut lost,
                start + Duration::from_secs(seconds),
            );
            assert_eq!(
                health.dead(&[].into()).contains(&Tunnel::Encrypted(PEER.into())),
                is_avoided
            );
            assert_eq!(health.probed[&IpAddr::V4(PEER)].reachability, reachability);
        }
    }

    #[test]
    fn plaintext_peer_that_never_answered_is_avoided() {
        let is_avoided = |faults: &[PathFault], is_probed: bool| {
            let paths = [(
                PEER,
                PathStatus {
                    faults: faults.to_vec(),
                    ..PathStatus::default()
                },
            )]
            .into();
            let result = ProbeResult {
                reachability: is_probed.then_some(Reachability::Reachable),
                ..ProbeResult::default()
            };
            let probed = [(PEER.into(), result)].into();
            !TunnelHealth::new(&[].into(), &paths, &mut [].into(), Instant::now())
                .dead(&probed)
                .is_empty()
        };
        let faults = [PathFault::Tunnel { port: 4789 }, PathFault::Probes];
        assert!(is_avoided(&faults, false) && is_avoided(&faults[..1], true));
        assert!(!is_avoided(&faults, true) && !is_avoided(&faults[1..], false));
    }
}

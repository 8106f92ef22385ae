//! Decides from probes through the tunnel whether a peer is alive, which route to use, and which packet size that route
//! carries (as in RFC 8899). Performs no I/O.
//!
//! The state counts rounds instead of measuring time, so a pause of this process does not make a peer look dead.
//!
//! As in BFD (RFC 5880), a peer is alive while its packets arrive and it does not report silence itself. A flood that
//! displaces the probes therefore proves that the tunnel works.

use std::time::Duration;

use crate::framing::{MTU_MIN, Probe, RELAY_OVERHEAD};
use crate::outbox::Hop;
use crate::protocol::{Liveness, PeerStatus, Route};

/// Interval between rounds of probes.
pub const ROUND: Duration = Duration::from_millis(250);

/// Number of rounds without a packet after which a nearby peer is lost.
const LOST_AFTER: u32 = 4;
/// Number of rounds without a reply after which any working route replaces the route to a nearby peer.
const REPLACE_AFTER: u32 = 2;

/// Number of probes per round while a reply is overdue. The extra probes prevent false alarms on lossy paths.
const PROBES_WHEN_OVERDUE: usize = 4;

/// Number of rounds between searches for a better route, while the route is relayed and while it is direct.
const SEARCH_ROUNDS: (u32, u32) = (4, 20);

/// The difference between round-trip times that counts as noise.
const MARGIN: Duration = Duration::from_millis(2);

/// Maximum number of routes that are remembered without being configured.
const MAX_LEARNED: usize = 8;
/// Number of unanswered searches after which a learned route is forgotten.
const FORGET_AFTER: u32 = 40;

/// Number of rounds for which sizes are probed after a large message or a change of route.
const BUSY_ROUNDS: u8 = 20;
/// Number of rounds between size measurements of an idle path.
const IDLE_ROUNDS: u32 = 240;

/// The packet size to use until a probe has confirmed a size, in bytes (RFC 8200).
const BASE_MTU: u16 = 1280;
/// The sizes to try if a probe of the full size is lost, in bytes.
const SIZES: [u16; 10] = [4000, 1500, 1492, 1450, 1420, 1400, 1350, BASE_MTU, 1000, MTU_MIN];
/// Number of bytes by which an IPv6 header exceeds an IPv4 header.
const IPV6_OVERHEAD: u16 = 20;

/// A possible route to the peer.
#[derive(Debug)]
struct Candidate {
    id: u16,
    hop: Hop,
    is_configured: bool,
    /// The smoothed round-trip time, or `None` if no probe has been answered.
    round_trip: Option<Duration>,
    /// Number of rounds that have probed this route since its last reply.
    unanswered: u32,
}

impl Candidate {
    /// Returns the number of rounds that two round trips take.
    fn slack(&self) -> u32 {
        let rounds = self.round_trip.unwrap_or_default().as_millis() * 2 / ROUND.as_millis();
        rounds.min(16).try_into().unwrap_or_default()
    }

    fn works(&self) -> bool {
        self.round_trip.is_some() && self.unanswered <= REPLACE_AFTER + self.slack()
    }

    fn is_relayed(&self) -> bool {
        matches!(self.hop.route(), Route::Relayed(_))
    }

    /// Returns whether this route is worth a switch from `current`, which reorders packets. The `preferred` route only
    /// has to be about as fast.
    fn beats(&self, current: &Self, preferred: Option<Route>) -> bool {
        let is_preferred = preferred == Some(self.hop.route());
        let with_margin = self.round_trip.map(|time| {
            if is_preferred {
                time.saturating_sub(MARGIN / 2)
            } else {
                time + time / 4 + MARGIN
            }
        });
        (self.is_relayed(), with_margin) < (current.is_relayed(), current.round_trip)
    }
}

/// Returns the MTU with which the framing must fill IP packets of `size` bytes on `route`.
pub fn framing_mtu(route: Route, size: u16) -> u16 {
    size.saturating_sub(match route {
        Route::Direct(address) if address.is_ipv4() => 0,
        Route::Direct(_) => IPV6_OVERHEAD,
        Route::Relayed(_) => IPV6_OVERHEAD + RELAY_OVERHEAD,
    })
}

/// The routes to one peer, and the results of their probes.
#[derive(Debug, Default)]
pub struct Path {
    /// The size of the largest IP packet that this node can send, in bytes.
    pub limit: u16,
    /// The routes, of which the first is in use.
    candidates: Vec<Candidate>,
    preferred: Option<Route>,
    last_id: u16,
    round: u32,
    /// Number of rounds since the last decrypted packet.
    silence: u32,
    has_answered: bool,
    /// Whether the peer has reported that it receives nothing from this node.
    is_unheard: bool,
    /// The peer's latest withdrawal report, which is `None` from a silence until the next probe or reply. The peer stays
    /// lost meanwhile, because it may have rebooted.
    withdrawals: Option<Vec<u8>>,
    /// Number of further rounds in which sizes are probed.
    busy: u8,
    /// The largest size that was confirmed in each of the last busy rounds, newest first.
    confirmed: [u16; 4],
    mtu: Option<u16>,
}

impl Path {
    /// Replaces the configured routes, of which the first is preferred.
    pub fn configure(&mut self, hops: &[Hop]) {
        self.preferred = hops.first().map(|hop| hop.route());
        self.candidates
            .iter_mut()
            .for_each(|known| known.is_configured = false);
        for &hop in hops {
            match self.find(hop.route()) {
                Some(index) => self.candidates[index].is_configured = true,
                None => self.add(hop, true),
            }
        }
        self.keep_learned(MAX_LEARNED);
    }

    fn find(&self, route: Route) -> Option<usize> {
        self.candidates
            .iter()
            .position(|known| known.hop.route() == route)
    }

    fn add(&mut self, hop: Hop, is_configured: bool) {
        self.last_id = self.last_id.wrapping_add(1);
        self.candidates.push(Candidate {
            id: self.last_id,
            hop,
            is_configured,
            round_trip: None,
            unanswered: 0,
        });
    }

    /// Forgets the oldest routes that are neither configured nor in use, until `limit` such routes remain.
    fn keep_learned(&mut self, limit: usize) {
        while let Some(index) = (1..self.candidates.len())
            .rev()
            .filter(|index| !self.candidates[*index].is_configured)
            .nth(limit)
        {
            self.candidates.remove(index);
        }
    }

    /// Adds a route to probe, unless it is known. Returns its index.
    pub fn learn(&mut self, hop: Hop) -> usize {
        self.find(hop.route()).unwrap_or_else(|| {
            self.keep_learned(MAX_LEARNED - 1);
            self.add(hop, false);
            self.candidates.len() - 1
        })
    }

    /// Records that a fresh, authenticated packet has arrived. Its route is used if the current route does not work.
    pub fn heard(&mut self, hop: Hop) {
        let index = self.learn(hop);
        self.candidates[index].hop = hop;
        self.silence = 0;
        if index != 0 && !self.candidates[0].works() {
            self.switch(index);
        }
    }

    fn switch(&mut self, index: usize) {
        self.candidates.swap(0, index);
        (self.mtu, self.confirmed, self.busy) = (None, [0; 4], BUSY_ROUNDS);
    }

    /// Records a probe from the peer.
    pub fn probed(&mut self, probe: Probe) {
        self.is_unheard = probe.reports_silence;
    }

    /// Records the withdrawal report in a probe or a reply.
    pub fn reported(&mut self, report: &[u8]) {
        report.clone_into(self.withdrawals.get_or_insert_default());
    }

    /// Records the reply to `probe`. `clock` is the current time on the scale of [`Probe::sent`].
    pub fn replied(&mut self, probe: Probe, clock: u32) {
        let Some(index) = self.candidates.iter().position(|known| known.id == probe.route) else {
            return;
        };
        let (sample, route) = (
            Duration::from_micros(clock.wrapping_sub(probe.sent).into()),
            &mut self.candidates[index],
        );
        // Queues only ever add delay, so believe a lower sample at once.
        route.round_trip = Some(
            route
                .round_trip
                .map_or(sample, |old| sample.min((old * 7 + sample) / 8)),
        );
        (route.unanswered, self.has_answered, self.is_unheard) = (0, true, false);
        if index == 0 {
            self.confirmed[0] = self.confirmed[0].max(probe.size);
            self.mtu = self.mtu.max(Some(probe.size).filter(|size| *size >= MTU_MIN));
        } else if !self.candidates[0].works()
            || self.candidates[index].beats(&self.candidates[0], self.preferred)
        {
            self.switch(index);
        }
    }

    /// Records that a message of `length` bytes has been sent.
    pub fn sent(&mut self, length: usize) {
        if length > usize::from(MTU_MIN) / 2 {
            self.busy = BUSY_ROUNDS;
        }
    }

    /// Returns the route in use, and the MTU for the framing on that route.
    pub fn current(&self) -> Option<(Hop, u16)> {
        let size = self.mtu.unwrap_or(BASE_MTU).min(self.limit);
        self.candidates
            .first()
            .map(|route| (route.hop, framing_mtu(route.hop.route(), size)))
    }

    pub fn hops(&self) -> impl Iterator<Item = Hop> {
        self.candidates.iter().map(|route| route.hop)
    }

    pub fn working_routes(&self) -> impl Iterator<Item = Route> {
        self.candidates
            .iter()
            .filter(|route| route.works())
            .map(|route| route.hop.route())
    }

    /// Returns whether the peer has missed a whole round, as it does when it has lost its sessions.
    pub fn is_quiet(&self) -> bool {
        self.silence > REPLACE_AFTER
    }

    fn is_silent(&self) -> bool {
        let slack = self.candidates.first().map_or(0, Candidate::slack);
        self.silence > LOST_AFTER + slack
    }

    /// Returns whether this round searches for a direct route because none works.
    pub fn seeks_direct_route(&self) -> bool {
        self.round.is_multiple_of(SEARCH_ROUNDS.0)
            && !self
                .candidates
                .first()
                .is_some_and(|route| route.works() && !route.is_relayed())
    }

    pub fn status(&self) -> PeerStatus {
        match self.candidates.first().filter(|_| self.has_answered) {
            None => PeerStatus::default(),
            Some(_) if self.is_silent() || self.is_unheard || self.withdrawals.is_none() => PeerStatus {
                liveness: Liveness::Lost,
                ..PeerStatus::default()
            },
            Some(route) => PeerStatus {
                liveness: Liveness::Up,
                route: Some(route.hop.route()),
                round_trip: route.round_trip,
                mtu: self.mtu.map(|mtu| mtu.min(self.limit)),
                withdrawals: self.withdrawals.clone().filter(|report| !report.is_empty()),
            },
        }
    }

    /// Starts a round, and returns its probes. `clock` is the value for [`Probe::sent`].
    pub fn round(&mut self, clock: u32) -> Vec<(Hop, Probe)> {
        (self.round, self.silence) = (self.round.wrapping_add(1), self.silence.saturating_add(1));
        let Some(current) = self.candidates.first() else {
            return Vec::new();
        };
        let (reports_silence, in_use) = (self.is_silent(), current.id);
        if reports_silence {
            self.withdrawals = None;
        }
        let is_overdue = !reports_silence && (current.unanswered > 0 || current.round_trip.is_none());
        let searches = is_overdue || self.seeks_direct_route() || self.round.is_multiple_of(SEARCH_ROUNDS.1);
        let mut sizes = vec![0; if is_overdue { PROBES_WHEN_OVERDUE } else { 1 }];
        if !reports_silence {
            sizes.extend(self.sizes());
        }
        self.candidates
            .retain(|it| it.is_configured || it.id == in_use || it.unanswered < FORGET_AFTER);
        let mut probes = Vec::new();
        for route in self
            .candidates
            .iter_mut()
            .filter(|route| searches || route.id == in_use)
        {
            route.unanswered = route.unanswered.saturating_add(1);
            for &size in if route.id == in_use { &sizes[..] } else { &[0] } {
                probes.push((
                    route.hop,
                    Probe {
                        size,
                        route: route.id,
                        sent: clock,
                        reports_silence,
                    },
                ));
            }
        }
        probes
    }

    /// Returns the packet sizes that this round tests on the route in use.
    fn sizes(&mut self) -> Vec<u16> {
        if self.mtu.is_none() || self.round.is_multiple_of(IDLE_ROUNDS) {
            self.busy = self.busy.max(BUSY_ROUNDS / 4);
        }
        let Some(busy) = self.busy.checked_sub(1) else {
            return Vec::new();
        };
        self.mtu = self
            .confirmed
            .into_iter()
            .max()
            .filter(|largest| *largest >= MTU_MIN);
        let (limit, last) = (self.limit, self.confirmed[0]);
        self.confirmed.rotate_right(1);
        (self.confirmed[0], self.busy) = (0, busy);
        SIZES
            .into_iter()
            .rev()
            .filter(|size| (last..limit).contains(size))
            .chain([limit])
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn direct(host: u8) -> Hop {
        std::net::SocketAddr::from(([192, 0, 2, host], 7946)).into()
    }

    fn path(routes: &[Hop]) -> Path {
        let mut path = Path {
            limit: 1500,
            ..Path::default()
        };
        path.configure(routes);
        path
    }

    /// Runs busy rounds. `network` returns the round-trip time of a probe in milliseconds, or `None` to lose it.
    fn run(path: &mut Path, rounds: usize, network: impl Fn(Hop, u16) -> Option<u32>) -> PeerStatus {
        for _ in 0..rounds {
            path.sent(1400);
            for (hop, probe) in path.round(0) {
                if let Some(millis) = network(hop, probe.size) {
                    path.heard(hop);
                    path.replied(probe, millis * 1000);
                    path.reported(&[]);
                }
            }
        }
        path.status()
    }

    #[test]
    fn path_follows_lasting_changes_only() {
        let mut path = path(&[direct(1)]);
        let mut run = |rounds, too_large| {
            let status = run(&mut path, rounds, |_, size| (size < too_large).then_some(1));
            (status.liveness, status.mtu)
        };
        assert_eq!(run(1, 0), (Liveness::Unknown, None));
        assert_eq!(run(5, 9000), (Liveness::Up, Some(1500)));
        assert_eq!(run(3, 1300), (Liveness::Up, Some(1500)));
        assert_eq!(run(2, 1300), (Liveness::Up, Some(1280)));
        assert_eq!(run(2, 9000), (Liveness::Up, Some(1500)));
        assert_eq!(run(4, 0), (Liveness::Up, Some(1500)));
        assert_eq!(run(1, 0), (Liveness::Lost, None));
        assert_eq!(run(3, 300), (Liveness::Up, None));
    }

    #[test]
    fn lost_peer_returns_only_with_its_report() {
        let mut path = path(&[direct(1)]);
        run(&mut path, 1, |_, _| Some(1));
        run(&mut path, 5, |_, _| None);
        path.heard(direct(1));
        assert_eq!(path.status().liveness, Liveness::Lost);
        path.reported(&[7]);
        assert_eq!(path.status().withdrawals, Some(vec![7]));
    }

    #[test]
    fn idle_path_gets_one_small_probe() {
        let mut path = path(&[direct(1), direct(2)]);
        run(&mut path, 2, |_, _| Some(1));
        path.busy = 0;
        assert!(matches!(path.round(0)[..], [(_, Probe { size: 0, .. })]));
    }

    #[test]
    fn route_changes_only_for_a_clearly_better_one() {
        let routes = [
            Hop::Relayed {
                relay: [192, 0, 2, 9].into(),
                peer: [192, 0, 2, 1].into(),
            },
            direct(1),
            direct(2),
        ];
        let mut path = path(&routes);
        for (rounds, times, best) in [
            (1, [5, 0, 0], 0),
            (4, [5, 50, 0], 1),
            (40, [5, 50, 45], 1),
            (20, [5, 50, 20], 2),
            (3, [5, 0, 0], 0),
        ] {
            let time =
                |route, _| Some(times[routes.iter().position(|it| *it == route)?]).filter(|it| *it > 0);
            assert_eq!(
                run(&mut path, rounds, time).route,
                Some(routes[best].route()),
                "{times:?}"
            );
        }
    }

    #[test]
    fn traffic_returns_to_preferred_route() {
        let mut path = path(&[direct(1), direct(2)]);
        assert_eq!(
            run(&mut path, 2, |hop, _| (hop == direct(2)).then_some(1)).route,
            Some(direct(2).route())
        );
        assert_eq!(run(&mut path, 20, |_, _| Some(1)).route, Some(direct(1).route()));
    }

    #[test]
    fn distant_peer_is_lost_later() {
        let mut path = path(&[direct(1)]);
        run(&mut path, 1, |_, _| Some(500));
        assert!(run(&mut path, 8, |_, _| None).is_up());
        assert!(!run(&mut path, 1, |_, _| None).is_up());
    }

    #[test]
    fn flood_that_displaces_all_probes_keeps_peer_alive() {
        let mut path = path(&[direct(1)]);
        run(&mut path, 1, |_, _| Some(1));
        for _ in 0..100 {
            path.heard(direct(1));
            assert!(run(&mut path, 1, |_, _| None).is_up());
        }
    }
}

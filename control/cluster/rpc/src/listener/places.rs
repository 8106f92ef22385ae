//! How many connections each party may hold at a manager's endpoint. Pure: it says which connection has to go.
//!
//! A machine looks like any stranger until its certificate was seen. So addresses at which nodes are known have places of
//! their own, which strangers cannot take. Tasks and users of a node share its address, but not the ports that only root may
//! have, from which its agent comes ([`crate::client`]): those have places of their own again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mesh_core::id::NodeId;

/// Whom a connection is counted to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// Somebody without a certificate, at an address of which no node is known. An IPv6 address stands for its /64.
    Stranger(IpAddr),
    /// Somebody at the address of a known node, whose certificate was not seen yet.
    Address(IpAddr),
    /// The same, at a port that only root may have.
    Root(IpAddr),
    /// A worker that showed its certificate.
    Worker(NodeId),
    /// A manager that did.
    Manager(NodeId),
}

/// Connections of one stranger's address.
const STRANGER: usize = 8;

/// Connections of all strangers together.
const STRANGERS: usize = 64;

/// Unfinished connections of one node's address: so many of root, and so many of everybody else there.
const ADDRESS: usize = 16;

/// The same of all nodes' addresses together.
const ADDRESSES: usize = 256;

/// The first port that everybody may have (`net.ipv4.ip_unprivileged_port_start`). Tasks' connections leave their node from
/// higher ones, whatever the task has.
const UNPRIVILEGED: u16 = 1024;

/// Connections of one worker, which needs one and a second for images, and for a moment the next two: each may have several
/// large messages under way.
const WORKER: usize = 8;

/// Connections of one manager. It has a few to each other one.
const MANAGER: usize = 32;

impl Party {
    /// The party at an address before it has shown a certificate.
    pub fn at(addr: SocketAddr, is_known: bool) -> Self {
        match addr.ip().to_canonical() {
            ip if is_known && addr.port() < UNPRIVILEGED => Self::Root(ip),
            ip if is_known => Self::Address(ip),
            IpAddr::V6(addr) => Self::Stranger(IpAddr::V6((addr.to_bits() & (u128::MAX << 64)).into())),
            IpAddr::V4(addr) => Self::Stranger(addr.into()),
        }
    }

    /// How many connections it may hold.
    fn limit(self) -> usize {
        match self {
            Self::Stranger(_) => STRANGER,
            Self::Address(_) | Self::Root(_) => ADDRESS,
            Self::Worker(_) => WORKER,
            Self::Manager(_) => MANAGER,
        }
    }

    /// How many connections all parties of its kind may hold together. Nodes are as many as the cluster let in.
    fn limit_together(self) -> usize {
        match self {
            Self::Stranger(_) => STRANGERS,
            Self::Address(_) | Self::Root(_) => ADDRESSES,
            Self::Worker(_) | Self::Manager(_) => usize::MAX,
        }
    }

    fn is_like(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }

    /// The network that a stranger is in: an IPv4 /24 or an IPv6 /48. Whoever has one address has its neighbours easily.
    fn network(self) -> Self {
        match self {
            Self::Stranger(IpAddr::V4(addr)) => {
                Self::Stranger(IpAddr::V4((addr.to_bits() & (u32::MAX << 8)).into()))
            }
            Self::Stranger(IpAddr::V6(addr)) => {
                Self::Stranger(IpAddr::V6((addr.to_bits() & (u128::MAX << 80)).into()))
            }
            known => known,
        }
    }
}

/// A connection's number; the younger the higher.
pub type PlaceId = u64;

/// The connections that are open.
#[derive(Debug, Default)]
pub struct Places {
    next: PlaceId,
    parties: BTreeMap<PlaceId, Party>,
    held: BTreeMap<Party, BTreeSet<PlaceId>>,
}

impl Places {
    /// Takes in a connection; also returns the one that has to be closed for it.
    pub fn open(&mut self, party: Party) -> (PlaceId, Option<PlaceId>) {
        let id = self.next;
        self.next += 1;
        (id, self.put(id, party))
    }

    /// Counts a connection to another party, whose certificate it has shown; returns the one that has to be closed.
    pub fn assign(&mut self, id: PlaceId, party: Party) -> Option<PlaceId> {
        self.close(id);
        self.put(id, party)
    }

    /// Forgets a connection.
    pub fn close(&mut self, id: PlaceId) {
        let Some(party) = self.parties.remove(&id) else { return };
        if let Some(held) = self.held.get_mut(&party) {
            held.remove(&id);
            if held.is_empty() {
                self.held.remove(&party);
            }
        }
    }

    fn put(&mut self, id: PlaceId, party: Party) -> Option<PlaceId> {
        let surplus = self.surplus(party);
        if let Some(surplus) = surplus {
            self.close(surplus);
        }
        self.parties.insert(id, party);
        self.held.entry(party).or_default().insert(id);
        surplus
    }

    /// What has to go before `party` gets another place: its own oldest, or in the network that holds most the oldest of
    /// whoever holds most. So one that floods the endpoint pushes out itself and its neighbours, not those who hold a
    /// single place.
    fn surplus(&self, party: Party) -> Option<PlaceId> {
        let own = self.held.get(&party).filter(|held| held.len() >= party.limit());
        if let Some(own) = own {
            return own.first().copied();
        }
        if party.limit_together() == usize::MAX {
            return None;
        }
        let alike = || self.held.iter().filter(|(other, _)| other.is_like(party));
        let mut networks: BTreeMap<Party, usize> = BTreeMap::new();
        for (other, held) in alike() {
            *networks.entry(other.network()).or_default() += held.len();
        }
        if networks.values().sum::<usize>() < party.limit_together() {
            return None;
        }
        let (fullest, _) = networks.into_iter().max_by_key(|(_, count)| *count)?;
        let neighbours = alike().filter(|(other, _)| other.network() == fullest).map(|(_, held)| held);
        let most = neighbours.max_by_key(|held| (held.len(), Reverse(held.first().copied())))?;
        most.first().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(last: u8) -> SocketAddr {
        ([203, 0, 113, last], 40_000).into()
    }

    /// Opens `count` connections; gives back those that had to go.
    fn open(places: &mut Places, party: Party, count: usize) -> Vec<PlaceId> {
        (0..count).filter_map(|_| places.open(party).1).collect()
    }

    #[test]
    fn a_stranger_holds_a_few_and_its_oldest_go_first() {
        let mut places = Places::default();
        assert_eq!(open(&mut places, Party::at(addr(1), false), 2_000).len(), 2_000 - STRANGER);
        assert_eq!(places.parties.keys().next(), Some(&(2_000 - STRANGER as u64)));
    }

    #[test]
    fn strangers_together_push_out_whoever_holds_most() {
        let mut places = Places::default();
        let (joiner, _) = places.open(Party::at(addr(200), false));
        let gone: Vec<_> =
            (1..=20).flat_map(|last| open(&mut places, Party::at(addr(last), false), STRANGER)).collect();
        assert_eq!(places.parties.len(), STRANGERS);
        assert!(!gone.contains(&joiner), "who has one place keeps it");
    }

    #[test]
    fn a_whole_network_of_strangers_pushes_out_its_own_alone() {
        let mut places = Places::default();
        let joiners =
            [[10, 8, 0, 1], [10, 10, 0, 250]].map(|ip| places.open(Party::at((ip, 40_000).into(), false)).0);
        for round in 0..10_000_u32 {
            let last = u8::try_from(round % 250).unwrap();
            places.open(Party::at(([10, 9, 0, last], 40_000).into(), false));
        }
        assert!(joiners.iter().all(|joiner| places.parties.contains_key(joiner)));
    }

    #[test]
    fn strangers_never_take_the_places_of_nodes() {
        let mut places = Places::default();
        let agents: Vec<_> = (1..=100).map(|last| places.open(Party::at(addr(last), true)).0).collect();
        let node = Party::Worker(NodeId::from_bits(7));
        assert_eq!(places.assign(agents[0], node), None);
        for last in 101..=250 {
            open(&mut places, Party::at(addr(last), false), 20);
        }
        assert!(agents.iter().all(|agent| places.parties.contains_key(agent)));
        assert_eq!(places.parties.len(), agents.len() + STRANGERS);
        for agent in &agents {
            places.close(*agent);
        }
        assert_eq!(places.parties.len(), STRANGERS, "what is closed is not counted");
    }

    #[test]
    fn nobody_on_a_node_pushes_out_its_agent() {
        let mut places = Places::default();
        let agent = SocketAddr::new(addr(1).ip(), 960);
        let (agent, _) = places.open(Party::at(agent, true));
        open(&mut places, Party::at(addr(1), true), 10_000);
        assert!(places.parties.contains_key(&agent));
        assert_eq!(places.parties.len(), 1 + ADDRESS);
    }

    #[test]
    fn a_node_that_opens_too_many_loses_its_own_oldest() {
        let mut places = Places::default();
        let (first, second) = (Party::Worker(NodeId::from_bits(1)), Party::Manager(NodeId::from_bits(2)));
        let (other, _) = places.open(second);
        let gone = open(&mut places, first, WORKER + 10);
        assert_eq!(gone.len(), 10);
        assert!(!gone.contains(&other));
    }

    #[test]
    fn an_ipv6_network_counts_as_one_and_a_mapped_address_as_ipv4() {
        let at = |ip: &str| Party::at(SocketAddr::new(ip.parse().unwrap(), 40_000), false);
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:2"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_eq!(at("::ffff:203.0.113.1"), Party::Stranger(addr(1).ip()));
    }
}

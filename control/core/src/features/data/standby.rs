//! Decides which volumes have a standby, on which node, and when a *round* updates it.
//!
//! A standby is a stale copy that the rounds keep fresh. Its node marks it and reports its age, so the store holds no
//! second record that a crash could contradict. `mesh_manager::jobs::volume_mover` performs the rounds, and
//! `mesh_runtime::volume::transfer` keeps each copy at a whole moment.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_model::id::{NodeId, ServiceId};
use mesh_model::label::{Parsed, StandbyInterval, VolumeValues};
use mesh_model::object::{CopyState, Node, RoundOutcome, Stamp, Volume};
use mesh_model::time::Timestamp;

use super::commands::{put, stored_error};
use super::lookup::has_inventory;
use super::status::{volume_labels, volume_obstacle};
use crate::leader::scheduler::{is_suitable, takes_tasks};
use crate::store::{Store, Transaction};

/// The pauses of the rounds take at most one part in this many of the time.
const PAUSE_DIVISOR: u32 = 100;

/// Time for which a standby stays on a node that is down, because a new one needs a complete copy.
const ABSENCE_MAX: Duration = Duration::from_mins(10);

/// Time beyond two intervals after which a standby is late.
const LATE_MARGIN: Duration = Duration::from_mins(2);

/// A standby with complete data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standby {
    pub node: NodeId,
    /// The copy has every write that was acknowledged before this time.
    pub at: Timestamp,
}

/// Volumes on one node whose standbys share a moment and a node, because a stack or a service mounts several of them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    pub source: NodeId,
    pub names: BTreeSet<String>,
    /// The shortest interval of the volumes.
    pub interval: Duration,
}

/// The reason why a group has no rounds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hold {
    /// A volume is moving, or its tasks wait for it.
    Blocked,
    /// A volume has been replaced by an empty one, and its standby still has the earlier data.
    Emptied { name: String, standby: Standby },
    /// The standby's node is down, and may return.
    Absent(NodeId),
    /// The standbys must leave this node, because its tasks need the space.
    Evicted(NodeId),
    /// No other node could run the volumes' tasks.
    NoNode,
    /// Each node that could run the volumes' tasks has a different volume with one of their names, as `node` does.
    NameTaken { name: String, node: NodeId },
}

/// Returns the label that a volume or one of its services has. Of several services, the shortest interval counts.
pub fn own_label(store: &Store, name: &str) -> Option<StandbyInterval> {
    let home = store
        .volume_sets_named(name)
        .filter_map(|set| store.node(set.node));
    let mut created = home.filter_map(|node| node.volume_details()?.intervals.get(name).copied());
    let of_services = || {
        let owners = store.volume_owners(name);
        let labels = owners.values().filter_map(|it| it.spec.labels.parsed().standby);
        labels.min_by_key(|label| match label {
            StandbyInterval::Every(interval) => *interval,
            StandbyInterval::Off => Duration::MAX,
        })
    };
    let mounted = Parsed::<VolumeValues>::from(volume_labels(store, name))
        .parsed()
        .standby;
    mounted.or_else(|| created.next()).or_else(of_services)
}

/// Returns the time between the rounds of the volume `name`, if it is meant to have a standby.
pub fn interval(store: &Store, name: &str) -> Option<Duration> {
    store.cluster_volume(name).filter(|_| has_inventory(store))?;
    match own_label(store, name).or(store.cluster()?.spec.labels.parsed().standby)? {
        StandbyInterval::Every(interval) if !store.volume_owners(name).is_empty() => Some(interval),
        StandbyInterval::Every(_) | StandbyInterval::Off => None,
    }
}

/// Returns whether `node` keeps its copy of `name` as a standby, whether that is complete or not.
pub fn is_kept_on(node: &Node, name: &str) -> bool {
    node.volume_details().is_some_and(|it| it.standbys.contains(name))
}

/// Returns the complete standbys of the volume `name`, newest first. Their nodes may be down.
pub fn standbys(store: &Store, name: &str) -> Vec<Standby> {
    let stamp = store.cluster_volume(name).and_then(|it| it.stamp);
    let copies = store.volume_copies(name).into_iter();
    let complete = copies.filter_map(|(node, copy)| {
        stamp?
            .generation_of(copy)
            .filter(|it| *it > 0 && is_kept_on(node, name))?;
        let at = *node.volume_details()?.left_at.get(name)?;
        Some(Standby { node: node.id, at })
    });
    let mut all: Vec<_> = complete.collect();
    all.sort_by_key(|it| (Reverse(it.at), it.node));
    all
}

/// Returns the newest standby of the volume `name` whose node is up.
pub fn usable(store: &Store, name: &str) -> Option<Standby> {
    standbys(store, name).into_iter().find(|it| is_up(store, it.node))
}

/// Returns whether `node` has data under the name of `volume` that a standby must not overwrite.
fn has_other_data(node: &Node, volume: &Volume) -> bool {
    let Some(copy) = node.volume_copy(&volume.name) else {
        return false;
    };
    // An interrupted eviction leaves a standby without a stamp.
    let is_ours = copy.stamp.is_some() || is_kept_on(node, &volume.name);
    let may_overwrite = copy.state == CopyState::Stale && is_ours && copy.may_be_overwritten(volume.stamp);
    copy.state != CopyState::Removed && !may_overwrite
}

fn is_up(store: &Store, node: NodeId) -> bool {
    store
        .node(node)
        .is_some_and(|it| !it.status.state.is_down_or_left())
}

/// A stack, or a service that belongs to none.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Application {
    Stack(String),
    Service(ServiceId),
}

/// Returns the groups of the volumes that have data and are meant to have a standby.
pub fn groups(store: &Store) -> Vec<Group> {
    let mut all: Vec<(Group, BTreeSet<Application>)> = Vec::new();
    for name in store.volumes().filter(|it| it.stamp.is_some()).map(|it| &it.name) {
        let Some((set, interval)) = store.volume_location(name).zip(interval(store, name)) else {
            continue;
        };
        let owners = store.volume_owners(name);
        let mut applications: BTreeSet<_> = owners
            .values()
            .map(|it| {
                it.spec.stack().map_or(Application::Service(it.id), |it| {
                    Application::Stack(it.to_owned())
                })
            })
            .collect();
        let mut group = Group {
            source: set.node,
            names: [name.clone()].into(),
            interval,
        };
        let related = all.extract_if(.., |(other, theirs)| {
            other.source == set.node && !theirs.is_disjoint(&applications)
        });
        for (other, theirs) in related.collect::<Vec<_>>() {
            group.names.extend(other.names);
            group.interval = group.interval.min(other.interval);
            applications.extend(theirs);
        }
        all.push((group, applications));
    }
    all.into_iter().map(|(group, _)| group).collect()
}

/// The order in which nodes are chosen for a group's standbys. The least comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_refused: bool,
    newest_standbys: Reverse<usize>,
    begun_standbys: Reverse<usize>,
    shares_zone: bool,
    stale_copies: Reverse<usize>,
    all_volumes: usize,
    id: NodeId,
}

impl Group {
    fn volumes<'s>(&self, store: &'s Store) -> impl Iterator<Item = &'s Volume> {
        self.names
            .iter()
            .filter_map(|name| store.cluster_volume(name))
            .map(AsRef::as_ref)
    }

    /// Returns the stamps of the volumes' current copies.
    pub fn stamps(&self, store: &Store) -> BTreeMap<String, Stamp> {
        self.volumes(store)
            .filter_map(|it| Some((it.name.clone(), it.stamp?)))
            .collect()
    }

    /// Returns the node for the next round. The nodes that have `refused` the last round come last.
    pub fn target(&self, store: &Store, refused: &BTreeSet<NodeId>, now: Timestamp) -> Result<NodeId, Hold> {
        for volume in self.volumes(store) {
            let is_moving = store
                .volume_sets_named(&volume.name)
                .any(|set| set.transfer.is_some());
            if is_moving || volume_obstacle(store, volume).is_some() {
                return Err(Hold::Blocked);
            }
            let Some(&standby) = standbys(store, &volume.name).first() else {
                continue;
            };
            if standby.at < volume.emptied_at {
                let name = volume.name.clone();
                return Err(Hold::Emptied { name, standby });
            }
            if !is_up(store, standby.node) && now.since(standby.at) < self.interval + ABSENCE_MAX {
                return Err(Hold::Absent(standby.node));
            }
        }
        let has_standby = |node: &Node| self.names.iter().any(|name| is_kept_on(node, name));
        if let Some(node) = store
            .nodes()
            .find(|it| has_standby(it) && self.must_leave(store, it))
        {
            return Err(Hold::Evicted(node.id));
        }
        let zone = |node: &Node| node.spec.labels.parsed().zone.clone();
        let source_zone = store.node(self.source).and_then(|it| zone(it));
        let rank = |node: &Node| {
            let count =
                |test: &dyn Fn(&str) -> bool| Reverse(self.names.iter().filter(|it| test(it)).count());
            Rank {
                has_refused: refused.contains(&node.id),
                newest_standbys: count(&|name| {
                    standbys(store, name).first().is_some_and(|it| it.node == node.id)
                }),
                begun_standbys: count(&|name| is_kept_on(node, name)),
                shares_zone: zone(node) == source_zone,
                stale_copies: count(&|name| node.volume_copy(name).is_some()),
                all_volumes: node.volume_copies().count(),
                id: node.id,
            }
        };
        let mut hold = Hold::NoNode;
        let mut candidates = Vec::new();
        for node in store.nodes().filter(|node| self.could_take_over(store, node)) {
            match self.volumes(store).find(|volume| has_other_data(node, volume)) {
                Some(volume) => {
                    hold = Hold::NameTaken {
                        name: volume.name.clone(),
                        node: node.id,
                    }
                }
                None => candidates.push(node),
            }
        }
        let best = candidates.into_iter().min_by_key(|node| rank(node));
        best.map(|node| node.id).ok_or(hold)
    }

    /// Returns the node that must give up the group's standbys, or the stale copies that they have become.
    pub fn eviction(&self, store: &Store, now: Timestamp) -> Option<NodeId> {
        let has_former_standby = |node: &Node| {
            self.volumes(store).any(|volume| {
                let copy = node.volume_copy(&volume.name);
                copy.is_some_and(|it| it.state == CopyState::Stale && it.stamp == volume.stamp)
            })
        };
        match self.target(store, &BTreeSet::new(), now) {
            Err(Hold::Evicted(node)) => Some(node),
            Err(_) => None,
            Ok(_) => store
                .nodes()
                .find(|it| has_former_standby(it) && self.must_leave(store, it))
                .map(|it| it.id),
        }
    }

    /// Returns whether the group's copies must leave `node`, whose tasks or Raft log are running out of space. A copy of an
    /// earlier generation stays, because it may have the only copy of some writes.
    fn must_leave(&self, store: &Store, node: &Node) -> bool {
        if !node.volume_details().is_some_and(|it| it.is_crowded) || !is_up(store, node.id) {
            return false;
        }
        let is_earlier = |volume: &Volume| {
            let copy = node.volume_copy(&volume.name).and_then(|it| it.stamp);
            copy.is_some_and(|it| it.generation > 0 && Some(it) != volume.stamp)
        };
        let needs_space = node.manager.is_some() || store.node_tasks(node.id).any(|it| it.should_run());
        needs_space && !self.volumes(store).any(is_earlier)
    }

    /// Returns whether `node` is not the source, and could run the volumes' tasks.
    fn could_take_over(&self, store: &Store, node: &Node) -> bool {
        let suits = |volume: &Volume| {
            let owners = store.volume_owners(&volume.name);
            owners
                .values()
                .all(|service| is_suitable(node, &service.spec.task))
        };
        node.id != self.source && takes_tasks(node) && self.volumes(store).all(suits)
    }

    /// Returns the time between two rounds, which exceeds the labels' interval if the last pause was long.
    pub fn pace(&self, store: &Store) -> Duration {
        let outcomes = self.volumes(store).filter_map(|it| it.last_round.as_ref());
        outcomes.map(|it| it.slowed_to).fold(self.interval, Duration::max)
    }

    /// Returns the time of the next round to `target`.
    pub fn due_at(&self, store: &Store, target: NodeId, now: Timestamp) -> Timestamp {
        let moment = |name: &String| standbys(store, name).into_iter().find(|it| it.node == target);
        let oldest = self
            .names
            .iter()
            .map(|name| moment(name).map(|it| it.at))
            .min()
            .flatten();
        oldest
            .filter(|at| *at <= now)
            .map_or(now, |at| at + self.pace(store))
    }

    /// Returns whether `standby` should have been updated by now.
    pub fn is_late(&self, store: &Store, standby: Standby, now: Timestamp) -> bool {
        now.since(standby.at) > 2 * self.pace(store) + LATE_MARGIN
    }

    /// Records the `pause` of a round and its `error`. Returns `None` if nothing changes.
    pub fn record_round(
        &self,
        store: &Store,
        pause: Duration,
        error: Option<String>,
        now: Timestamp,
    ) -> Option<Transaction> {
        // A round that fails before its freeze says nothing about the length of a pause.
        let needed = if pause.is_zero() && error.is_some() {
            self.pace(store)
        } else {
            Duration::from_secs((pause * PAUSE_DIVISOR).as_secs() + 1)
        };
        let outcome = Some(RoundOutcome {
            slowed_to: if needed > self.interval {
                needed
            } else {
                Duration::ZERO
            },
            error: error.map(stored_error),
        });
        let changed = self.volumes(store).filter(|it| it.last_round != outcome);
        let updated = changed.map(|volume| Volume {
            last_round: outcome.clone(),
            ..volume.clone()
        });
        Some(put(store, updated.map(Into::into), now)).filter(|it| !it.writes.is_empty())
    }
}

/// Returns the standbys that become ordinary stale copies, each as its node and its name. A standby is released when its
/// volume needs none, or when the group's node has a newer one. `targets` has that node for each volume with rounds.
pub fn surplus(store: &Store, targets: &BTreeMap<String, NodeId>) -> Vec<(NodeId, String)> {
    let is_surplus = |node: NodeId, name: &str| {
        let newest = standbys(store, name).first().map(|it| it.node);
        let is_replaced = targets
            .get(name)
            .is_some_and(|it| *it != node && newest == Some(*it));
        let is_settled = store
            .volume(name)
            .is_none_or(|it| volume_obstacle(store, it).is_none())
            && store.volume_sets_named(name).all(|set| set.transfer.is_none());
        is_settled && (is_replaced || interval(store, name).is_none())
    };
    let nodes = store.nodes().filter(|node| is_up(store, node.id));
    let kept = nodes.flat_map(|node| {
        let names = node.volume_details().into_iter().flat_map(|it| &it.standbys);
        names.map(|name| (node.id, name.clone()))
    });
    kept.filter(|(node, name)| is_surplus(*node, name)).collect()
}

//! The leader's calls to the simulated disks, which `mesh_manager::jobs::volume_mover` makes in a real cluster, and the
//! operations that separate a disk from the managers' record of it.

use std::time::Duration;

use mesh_model::id::{NodeId, VolumeSetId};
use mesh_model::object::{Finding, MovePhase, Task, VolumeSet};

use super::VirtualCluster;
use crate::command::{self, JoinNode, RESTORE_INDEX_GAP};
use crate::features::data::{Findings, may_need_survey, record_survey, stamp_orders, survey_orders};
use crate::store::{Change, History, Store};
use crate::testing::Disk;

/// Delay before the leader calls the nodes after a change.
const CALL_DELAY: Duration = Duration::from_millis(3);
/// Time that a step of a volume move takes, and the delay before a call is repeated.
const STEP_TIME: Duration = Duration::from_millis(700);

impl VirtualCluster {
    pub(super) fn plan_volume_calls(&mut self, changes: &[Change]) {
        let has_volumes = self.store.volume_sets().next().is_some();
        let matters =
            |change: &Change| matches!(change, Change::Node(_) | Change::Volume(_) | Change::VolumeSet(_));
        let needs_survey = changes.iter().any(may_need_survey) && survey_orders(&self.store).is_some();
        if (has_volumes && changes.iter().any(matters)) || needs_survey {
            self.volume_calls_at = self
                .volume_calls_at
                .into_iter()
                .chain([self.now + CALL_DELAY])
                .min();
        }
    }

    /// Returns a node's disk. The node reports a change with its next heartbeat.
    pub fn disk(&mut self, id: NodeId) -> &mut Disk {
        &mut self.nodes.get_mut(&id).expect("a node").agent.disk
    }

    /// Returns the tasks that are really running on a node, whatever the leader knows of them.
    pub fn running_on(&self, id: NodeId) -> Vec<Task> {
        self.nodes[&id].agent.running().cloned().collect()
    }

    /// Returns the disk of a node that the leader can call.
    fn reachable_disk(&mut self, id: NodeId) -> Option<&mut Disk> {
        self.nodes.get(&id)?.session?;
        Some(&mut self.agent(id).disk)
    }

    /// Searches the nodes for directories. Returns whether a task awaits that.
    fn survey(&mut self) -> bool {
        let Some(orders) = survey_orders(&self.store) else {
            return false;
        };
        let mut findings = Findings::new();
        for (node, paths) in orders {
            let disk = self.reachable_disk(node).map(|disk| &*disk);
            let inspect = |path: String| {
                (
                    path.clone(),
                    disk.map_or(Finding::Silent, |disk| disk.inspect(&path)),
                )
            };
            findings.insert(node, paths.into_iter().map(inspect).collect());
        }
        let recorded = record_survey(&self.store, &findings, self.now);
        if !recorded.writes.is_empty() {
            self.commit(&recorded)
                .expect("a transaction built from the current store cannot conflict");
        }
        true
    }

    pub(super) fn call_disks(&mut self) {
        let is_surveying = self.survey();
        let store = self.store.clone();
        let orders: Vec<_> = store
            .volumes()
            .flat_map(|volume| stamp_orders(&store, volume))
            .collect();
        for order in &orders {
            if let Some(Err(error)) = self.reachable_disk(order.node).map(|disk| disk.stamp(order))
                && let Some(failed) =
                    command::record_stamp_error(&self.store, order, &error.to_string(), self.now)
            {
                self.commit(&failed)
                    .expect("a transaction built from the current store cannot conflict");
            }
        }
        let moving: Vec<_> = store
            .volume_sets()
            .filter(|set| set.transfer.is_some() && self.moves_volumes)
            .collect();
        for set in moving
            .iter()
            .filter(|set| set.meta.updated_at + STEP_TIME <= self.now)
            .collect::<Vec<_>>()
        {
            // A leader can lose its office between the calls of a step and its commit.
            let commits = self.loss == 0 || self.below(100) >= self.loss;
            if let Some(error) = self.call_for_move(set).filter(|_| commits) {
                self.commit_move_step(set.id, error.err());
            }
        }
        if is_surveying || !orders.is_empty() || !moving.is_empty() {
            self.volume_calls_at.get_or_insert(self.now + STEP_TIME);
        }
    }

    /// Makes the calls of the current step of a move. Returns `None` if the step has no calls or a node is unreachable.
    fn call_for_move(&mut self, set: &VolumeSet) -> Option<Result<(), String>> {
        let transfer = set.transfer.as_ref()?;
        let (from, to, attempt) = (transfer.from, transfer.to, transfer.started);
        for name in &set.names {
            let stamp = self.store.cluster_volume(name).and_then(|volume| volume.stamp);
            match transfer.phase {
                MovePhase::Stopping | MovePhase::Verifying => return None,
                MovePhase::Copying | MovePhase::Syncing => {
                    let is_final = transfer.phase == MovePhase::Syncing;
                    let Some(data) = self.reachable_disk(from)?.send(name, stamp, attempt, is_final) else {
                        return Some(Err("the source is not current".to_owned()));
                    };
                    let target = self.disk(from).anonymous.get(name).cloned();
                    self.reachable_disk(to)?
                        .anonymous
                        .extend(target.map(|it| (name.clone(), it)));
                    if self
                        .reachable_disk(to)?
                        .receive(name, stamp, attempt, data)
                        .is_none()
                    {
                        return Some(Err("a different volume with this name exists".to_owned()));
                    }
                }
                MovePhase::Finishing => {
                    self.reachable_disk(set.node)?.finish(name, stamp, attempt, true);
                    if let Some(disk) = self.reachable_disk(if set.node == to { from } else { to }) {
                        disk.finish(name, stamp, attempt, false);
                    }
                }
            }
        }
        Some(Ok(()))
    }

    fn commit_move_step(&mut self, set: VolumeSetId, error: Option<String>) {
        let set = self.store.volume_set(set).expect("a volume set");
        let ended = command::end_move_step(&self.store, set, error, self.now);
        self.commit(&ended)
            .expect("a transaction built from the current store cannot conflict");
    }

    /// Fails the current step of a volume move with `error`, or else performs the step if its nodes are reachable.
    pub fn end_move_step(&mut self, set: &VolumeSet, error: Option<String>) {
        if let Some(outcome) = error.map(Err).or_else(|| self.call_for_move(set)) {
            self.commit_move_step(set.id, outcome.err());
        }
    }

    /// Lets the machine of the node `old` join as the new node `join`, with the same disk. Its old tasks are gone.
    pub fn rejoin(&mut self, old: NodeId, join: JoinNode) -> NodeId {
        self.silence(old);
        let disk = std::mem::take(self.agent(old)).disk;
        let id = self.join(join).expect("a new node");
        self.agent(id).disk = disk;
        id
    }

    /// Replaces the managers with a new manager on the machine of node 1, which starts from the store `backup`.
    pub fn restore(&mut self, backup: &Store) {
        let manager = self.nodes[&NodeId::from_bits(1)].join.clone();
        let restored = command::restore_cluster(backup, manager, &[], self.now).expect("a valid backup");
        self.applied += RESTORE_INDEX_GAP;
        self.store = backup.clone();
        self.store
            .apply(self.applied, &restored)
            .expect("a transaction built from the backup cannot conflict");
        self.history = History::new(&self.store);
        self.new_leader();
    }
}

//! Computes the node's desired network configuration from the manager's assignments and the state of local tasks and
//! peers. Each new configuration gets a generation number, and this module tracks which generations have been applied.

use std::sync::Arc;

use mesh_process::clock::monotonic_now;

use super::Agent;
use crate::handle::Event;
use crate::network::facts::LocalFacts;
use crate::network::{reachability, withdrawals};
use crate::session::outbox::UnschedulableCause;
use crate::tasks::state_machine::EndpointPhase;

impl Agent {
    fn facts(&self) -> LocalFacts {
        let local = self
            .tasks
            .iter()
            .filter_map(|(id, entry)| Some((*id, entry.local(&self.set)?)));
        let probed = if self.set.settings.encryption.encrypts() {
            &self.tunnels.probed
        } else {
            &self.probed
        };
        let peers = reachability::by_node(&self.set, probed);
        let runs = self.tasks.values().map(|entry| withdrawals::OwnTask {
            endpoints: &entry.task.endpoints,
            withdrawal: withdrawals::of_run(&entry.run, entry.status.state),
        });
        let knows_all_tasks = self.unknown.is_empty() && self.outbox.outage().is_some();
        LocalFacts {
            node: self.node.clone(),
            tasks: local.collect(),
            peers,
            dead_tunnels: self.tunnels.dead(&self.probed),
            holds: self.holds.clone(),
            withdrawn: withdrawals::of_peers(&self.set, self.node.id, probed),
            own_withdrawals: withdrawals::own(&self.set, runs, knows_all_tasks),
        }
    }

    /// Recomputes the desired network configuration. If it has changed, publishes it under a new generation number.
    /// Tasks with a pending change to their network endpoints then wait until that generation has been applied.
    pub(super) fn render(&mut self) {
        if self.version == 0 && (!self.unknown.is_empty() || self.node.data_path_addr.is_ipv6()) {
            // The manager has not sent any assignments yet. Keep the network configuration from before the daemon
            // restarted, so that the existing tasks keep serving. A node without IPv4 also needs its number first.
            return;
        }
        let mut facts = self.facts();
        if self.rendered.as_ref() != Some(&facts) {
            self.rebuild(&mut facts);
            self.rendered = Some(facts);
        }
        let generation = self.views.borrow().generation;
        let version = self.versions.rendered(generation);
        self.acknowledge(version);
        let mut waiting = false;
        for entry in self
            .tasks
            .values_mut()
            .filter(|entry| entry.required_generation == u64::MAX && !entry.run.settled)
        {
            entry.required_generation = generation;
            waiting = true;
        }
        if waiting && generation <= self.last_attempted() {
            // Wake the agent's event loop, so that it handles the tasks that are waiting for the network configuration.
            // The network reconciler normally wakes the loop after it tries to apply a configuration, but here that
            // attempt has already finished.
            let _ = self.events.send(Event::Reconcile);
        }
    }

    /// Computes the desired network state and DNS table. If either has changed, publishes them under the next
    /// generation number.
    fn rebuild(&mut self, facts: &mut LocalFacts) {
        self.state.send_modify(|state| state.network_rebuilds += 1);
        let (old, new) = self.renderer.render(&self.set, facts, monotonic_now());
        self.holds.clone_from(&facts.holds);
        self.outbox
            .put_reachable(reachability::reachable_down_nodes(&self.renderer.summary, facts));
        if old.as_ref().or(self.views.borrow().view.as_deref()) == Some(&new) {
            return;
        }
        self.views.send_modify(|numbered| {
            numbered.generation += 1;
            match (&mut numbered.view, old) {
                (Some(view), Some(old)) => Arc::make_mut(view).replace_part(&old, new),
                (view, _) => *view = Some(Arc::new(new)),
            }
        });
    }

    /// Returns the generation number of the latest network configuration that was either applied or failed to apply.
    fn last_attempted(&self) -> u64 {
        self.network_error
            .as_ref()
            .map_or(self.applied, |(failed_generation, _)| {
                self.applied.max(*failed_generation)
            })
    }

    /// Sets a task's `settled` flag once the dataplane has updated the task's network endpoints. A starting or stopping
    /// task waits for this flag before it continues.
    ///
    /// If the task is joining its networks, the flag is set only after a successful update. If the task is draining or
    /// leaving its networks, the flag is set even after a failure, so that a network error cannot prevent the task from
    /// stopping.
    pub(super) fn settle(&mut self) {
        let (last_attempted, applied, failed) = (self.last_attempted(), self.applied, &self.failed);
        for entry in self.tasks.values_mut() {
            let missing = entry.endpoints().any(|endpoint| failed.contains(&endpoint));
            entry.run.settled |= match entry.run.endpoint_phase {
                EndpointPhase::Attached => entry.required_generation <= applied && !missing,
                EndpointPhase::Draining | EndpointPhase::Detached => {
                    entry.required_generation <= last_attempted
                }
            };
        }
    }

    /// Reports the current network error in the status of each task that is waiting to be attached to its networks.
    /// Also marks the node as unschedulable if the entire network configuration failed to apply.
    pub(super) fn report_network_error(&mut self) {
        // Mark the node as unschedulable only if the whole network configuration failed to apply. If only some
        // endpoints failed, the configuration still counts as applied.
        let unschedulable_reason = self
            .network_error
            .as_ref()
            .filter(|(failed_generation, _)| *failed_generation > self.applied);
        self.outbox.set_unschedulable(
            UnschedulableCause::Network,
            unschedulable_reason.map_or("", |(_, reason)| reason),
        );
        let Some((generation, reason)) = &self.network_error else {
            return;
        };
        for (id, entry) in &mut self.tasks {
            if entry.required_generation <= *generation && entry.set_network_error(reason) {
                self.outbox.put(*id, entry.status.clone());
            }
        }
    }
}

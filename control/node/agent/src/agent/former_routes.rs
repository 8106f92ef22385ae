//! Lets the gateways finish their requests to a service that has lost its last route.
//!
//! Network policy cuts the gateways' connections as soon as a task stops admitting them. The tasks of a removed service
//! therefore admit the gateways until they stop. Other tasks do so until they are idle, but for at most [`DRAIN_LIMIT`].

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use mesh_model::assignment::ServiceView;
use mesh_model::id::ServiceId;
use mesh_route::{DRAIN_LIMIT, Routing};
use tokio::time::timeout;

use super::Agent;
use crate::handle::Event;
use crate::tasks::drain;

impl Agent {
    /// Updates each task's `last_routing` after an assignment update. `before` holds the services before the update.
    pub(super) fn keep_former_routes(&mut self, before: &OrdMap<ServiceId, ServiceView>) {
        // The tasks of a service share their policy, so they must all change at the same time.
        let mut draining = BTreeMap::new();
        for (id, entry) in &mut self.tasks {
            let service = entry.task.service;
            let [old, new] = [before, &self.set.services].map(|services| {
                services
                    .get(&service)
                    .map(|it| &it.routing)
                    .filter(|it| !it.is_empty())
            });
            if new.is_some() {
                entry.last_routing = None;
            } else if let Some(old) = old {
                entry.last_routing = Some(Arc::clone(old));
                if self.set.names.services.contains_key(&service) {
                    let (_, tasks) = draining
                        .entry(service)
                        .or_insert_with(|| (Arc::clone(old), Vec::new()));
                    let prepared = entry.run.prepared.as_ref().filter(|_| !entry.uses_host_network());
                    tasks.extend(prepared.map(|it| (*id, it.netns.clone())));
                }
            }
        }
        for (routing, tasks) in draining.into_values() {
            let (runtime, events) = (self.runtime.clone(), self.events.clone());
            tokio::spawn(async move {
                let all_idle = async {
                    for (task, netns) in &tasks {
                        drain::idle(&*runtime, task, netns).await;
                    }
                };
                let _still_busy = timeout(DRAIN_LIMIT, all_idle).await;
                let _agent_has_stopped = events.send(Event::RoutesDrained(routing));
            });
        }
    }

    /// Stops admitting the gateways to `routing`. Equal routes that were added and removed again have their own drain.
    pub(super) fn forget_former_routes(&mut self, routing: &Arc<Routing>) {
        for entry in self.tasks.values_mut() {
            entry.last_routing.take_if(|it| Arc::ptr_eq(it, routing));
        }
    }
}

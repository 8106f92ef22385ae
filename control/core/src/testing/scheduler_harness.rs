//! A harness for benchmarking the scheduler in isolation.

use mesh_model::id::ServiceId;
use mesh_model::object::{Node, NodeState};
use mesh_model::spec::ServiceSpec;
use mesh_model::time::Timestamp;

use super::{Seeded, init_request, join_request};
use crate::command;
use crate::leader::allocate::Allocator;
use crate::leader::draft::Draft;
use crate::leader::orchestrate::Orchestrator;
use crate::leader::scheduler::Scheduler;
use crate::store::{Change, Delta, Store, Transaction, Write};

/// A cluster without agents or a dispatcher, in which the scheduler is run one batch at a time.
#[derive(Debug)]
pub struct SchedulerHarness {
    /// The committed state.
    pub store: Store,
    now: Timestamp,
    entropy: Seeded,
    orchestrator: Orchestrator,
    allocator: Allocator,
    scheduler: Scheduler,
}

impl SchedulerHarness {
    /// Creates a cluster of `nodes` ready nodes.
    pub fn new(nodes: u32) -> Self {
        let (now, mut entropy, mut store) = (Timestamp(1_000_000_000), Seeded(1), Store::default());
        let init = command::init_cluster(&store, init_request(), now, &mut entropy).expect("init");
        store.apply(1, &init).expect("an empty store");
        for number in 2..=nodes {
            let join = command::join_node(&store, join_request(number), now).expect("a new node");
            store.apply(u64::from(number), &join).expect("a new node");
        }
        let ready: Vec<_> = store
            .nodes()
            .map(|node| Write::update(ready(node).into()))
            .collect();
        store
            .apply(
                store.index() + 1,
                &Transaction {
                    at: now,
                    writes: ready,
                },
            )
            .expect("nodes");
        let (orchestrator, allocator) = (Orchestrator::default(), Allocator::default());
        Self {
            orchestrator,
            allocator,
            scheduler: Scheduler::new(&store),
            store,
            now,
            entropy,
        }
    }

    /// Creates a service and its tasks, and advances the tasks to `Pending`.
    pub fn add(&mut self, spec: ServiceSpec) -> ServiceId {
        let (id, made) =
            command::create_service(&self.store, spec, self.now, &mut self.entropy).expect("a service");
        self.commit(&[made]);
        let service = self.store.service(id).cloned();
        self.orchestrator.observe(
            &self.store,
            &Change::Service(Delta {
                old: None,
                new: service,
            }),
        );
        while self.orchestrator.has_work() || self.allocator.has_work() {
            let base = self.store.clone();
            let mut draft = Draft::new(&base, self.now, &mut self.entropy);
            self.orchestrator.plan(&mut draft);
            draft
                .take_changes()
                .iter()
                .for_each(|change| self.allocator.observe(draft.store(), change));
            self.allocator.plan(&mut draft);
            let allocated = draft.finish().transactions;
            self.commit(&allocated);
        }
        id
    }

    /// Runs the scheduler for one batch and returns the transactions that it proposes. The list is empty if there is
    /// nothing to schedule.
    pub fn decide(&mut self) -> Vec<Transaction> {
        let base = self.store.clone();
        let mut draft = Draft::new(&base, self.now, &mut self.entropy);
        self.scheduler.plan(&mut draft);
        draft.finish().transactions
    }

    /// Applies transactions to the store and notifies the scheduler.
    pub fn commit(&mut self, decided: &[Transaction]) {
        for transaction in decided {
            let index = self.store.index() + 1;
            let changes = self
                .store
                .apply(index, transaction)
                .expect("a transaction built from the current store cannot conflict");
            for change in &changes {
                self.scheduler.observe(&self.store, change);
            }
        }
    }
}

fn ready(node: &Node) -> Node {
    let mut node = node.clone();
    node.status.state = NodeState::Ready;
    node
}

//! The leader's monitor, with the decisions of [`mesh_problems`] and receivers that always accept a request. It follows
//! `jobs/monitor.rs` in `mesh_manager`.

use std::collections::BTreeMap;

use mesh_api::status::{Problem, ProblemKind, Severity, SubjectKind};
use mesh_core::store::{Store, Transaction, Write};
use mesh_model::object::{Cluster, Monitoring};
use mesh_model::secret::SecretString;
use mesh_model::time::Timestamp;
use mesh_problems::incidents::{Message, Tracker};
use mesh_problems::ledger::Ledger;
use mesh_problems::{Facts, stale_view};
use mesh_raft::proposal::ProposalId;

use crate::client::Op;
use crate::manager::Proposer;
use crate::plan::SECOND;
use crate::world::World;

const CHECK_INTERVAL: u64 = 10 * SECOND;
const HEARTBEAT_PAUSE: u64 = 55 * SECOND;
const PROPOSE_TIMEOUT: u64 = 10 * SECOND;

/// The monitor of the current leader, and the requests that the receivers have got from all leaders.
#[derive(Default)]
pub struct Monitor {
    term: Term,
    pub messages: usize,
    pub last_heartbeat: Option<u64>,
}

/// The memory of one term of leadership.
#[derive(Default)]
struct Term {
    number: u64,
    tracker: Tracker,
    ledger: Ledger,
    next_check: u64,
    /// The write that the last check waits for, and its deadline.
    writing: Option<(ProposalId, u64)>,
}

/// The leader's state at one moment.
struct View {
    id: u64,
    store: Store,
    now: Timestamp,
    has_alarm: bool,
}

fn cluster(store: &Store) -> &Cluster {
    store.cluster().expect("the cluster should exist")
}

/// Returns the transaction that stores `monitoring`. It is empty if nothing changes.
fn replacement(store: &Store, monitoring: Monitoring, at: Timestamp) -> Transaction {
    let old = cluster(store);
    let changed = (monitoring != old.monitoring).then(|| Cluster {
        monitoring,
        ..old.clone()
    });
    Transaction {
        at,
        writes: Vec::from_iter(changed.map(|it| Write::update(it.into()))),
    }
}

pub fn set_receivers(store: &Store, at: Timestamp) -> Transaction {
    let monitoring = Monitoring {
        webhook: Some(SecretString::new("webhook")),
        heartbeat: Some(SecretString::new("heartbeat")),
        ..Monitoring::default()
    };
    replacement(store, monitoring, at)
}

impl Monitor {
    /// Does the work that is due.
    pub fn step(&mut self, world: &mut World) {
        let Some(id) = world.leader() else { return };
        let manager = &world.managers[&id];
        let Some(process) = &manager.process else { return };
        let Some(leading) = &process.leading else { return };
        if self.term.number != leading.term {
            self.term = Term {
                number: leading.term,
                ..Term::default()
            };
        }
        let view = View {
            id,
            store: process.driver.replica().store().clone(),
            now: manager.now(world.now),
            has_alarm: manager.has_alarm(world.now),
        };
        let term = &mut self.term;
        match term.writing {
            Some((proposal, _)) if !process.proposers.contains_key(&proposal) => {
                term.ledger
                    .record_commit(&cluster(&view.store).monitoring, view.now);
            }
            Some((_, deadline)) if view.has_alarm || deadline <= world.now => {
                term.ledger.record_failure(&view.store, "timed out".to_owned());
            }
            None if term.next_check <= world.now => {
                term.check(world, &view);
                if term.writing.is_some() {
                    return;
                }
            }
            _ => return,
        }
        term.writing = None;
        self.notify(&view, world.now);
    }

    fn notify(&mut self, view: &View, now: u64) {
        let ledger = &mut self.term.ledger;
        let stored = &cluster(&view.store).monitoring;
        while let Some(message) = Message::due(&ledger.current(stored)) {
            self.messages += 1;
            ledger.update(stored, |it| message.delivered(it));
        }
        let is_due = self.last_heartbeat.is_none_or(|at| at + HEARTBEAT_PAUSE <= now);
        if is_due && !view.has_alarm && ledger.has_proof(view.now) {
            self.last_heartbeat = Some(now);
        }
    }
}

impl Term {
    fn check(&mut self, world: &mut World, view: &View) {
        self.next_check = world.now + CHECK_INTERVAL;
        let stored = &cluster(&view.store).monitoring;
        let problems = self.problems(world, view);
        self.ledger.update(stored, |current| {
            self.tracker.observe(&problems, current, view.now);
            self.tracker.advance(&problems, current, view.now)
        });
        if !self.ledger.is_write_due(stored, view.now) {
            return;
        }
        let transaction = replacement(&view.store, self.ledger.current(stored), view.now);
        if world.propose(view.id, &transaction, Proposer::Client(Op::Other)) {
            self.writing = Some((ProposalId(world.proposals), world.now + PROPOSE_TIMEOUT));
        } else {
            self.ledger.record_failure(&view.store, "rejected".to_owned());
        }
    }

    fn problems(&self, world: &World, view: &View) -> Vec<Problem> {
        let write_fault = view
            .has_alarm
            .then_some("alarm")
            .or(self.ledger.failure(&view.store));
        let mut observed = Vec::from_iter(write_fault.map(|reason| stale_view::problem("leader", reason)));
        // The simulated managers are not nodes, so they cannot report their alarms.
        let faulty = world
            .managers
            .values()
            .filter(|it| it.id != view.id && it.has_alarm(world.now));
        observed.extend(faulty.map(|manager| {
            Problem::new(ProblemKind::NodeFault, Severity::Warning, "alarm", "")
                .of(SubjectKind::Node.named(manager.id))
        }));
        let mut problems = mesh_problems::list(&Facts {
            store: view.store.clone(),
            now: view.now,
            reachable_managers: Some(world.managers.keys().copied().collect()),
            reports: BTreeMap::new(),
            observed,
        });
        // The node that has created the cluster has no agent, so it is always down.
        problems.retain(|it| it.subject != SubjectKind::Node.named("m1"));
        problems
    }
}

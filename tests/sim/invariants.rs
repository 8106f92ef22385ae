//! The safety invariants that the simulation checks as it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use mesh_core::store::{Change, Store};
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::object::TaskState;
use mesh_model::port::{Port, Protocol, PublishMode};
use mesh_raft::members::Members;

use crate::surfaces::{self, Disagreement};

/// A violated invariant.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    #[error("managers {one} and {other} are both leader in term {term}")]
    TwoLeaders { term: u64, one: u64, other: u64 },
    #[error("the stores of managers {manager} and {other} differ at index {index}")]
    Diverged { index: u64, manager: u64, other: u64 },
    #[error("leader {manager} is missing the acknowledged entry {acked}; it has applied only {applied}")]
    Forgotten { manager: u64, acked: u64, applied: u64 },
    #[error(
        "stale read: manager {manager} served index {applied} for a read that began after entry {acked} \
         was acknowledged"
    )]
    StaleRead { manager: u64, acked: u64, applied: u64 },
    #[error("{what} is missing although its creation was acknowledged")]
    Lost { what: String },
    #[error("task {task} moved backwards from {from:?} to {to:?}")]
    Backwards {
        task: TaskId,
        from: TaskState,
        to: TaskState,
    },
    #[error("{what} was allocated to both {one} and {other}")]
    Duplicate {
        what: String,
        one: String,
        other: String,
    },
    #[error("manager {manager} stopped: {reason}")]
    Stopped { manager: u64, reason: String },
    #[error("the stack is inconsistent: {what}")]
    Stack { what: &'static str },
    #[error("the commands disagree on service {service}: {disagreement}")]
    Surfaces {
        service: String,
        disagreement: Disagreement,
    },
    #[error("the run panicked; see the panic message above")]
    Panic,
    #[error("managers {manager} and {other} disagree on the Raft membership at index {index}")]
    Members { index: u64, manager: u64, other: u64 },
    #[error("no leader for {seconds} s although a quorum is available")]
    NoLeader { seconds: u64 },
    #[error("Raft stayed in a joint configuration for {seconds} s although a quorum is available")]
    Joint { seconds: u64 },
    #[error("the cluster did not converge after the faults ended: {what}")]
    NotConverged { what: String },
}

/// The history of observations against which the invariants are checked.
#[derive(Debug, Default)]
pub struct Invariants {
    leaders: BTreeMap<u64, u64>,
    digests: BTreeMap<u64, ([u8; 32], u64)>,
    /// For each Raft term, the highest log index that a manager has acknowledged to a client.
    acked: BTreeMap<u64, u64>,
    /// The Raft group's membership at each log index, with the ID of the manager that first reported that membership.
    members: BTreeMap<u64, (Members, u64)>,
    vnis: BTreeMap<u32, NetworkId>,
    endpoints: BTreeMap<u32, TaskId>,
}

impl Invariants {
    /// Returns the highest log index that was acknowledged to a proposer.
    pub fn acked(&self) -> u64 {
        self.acked.values().copied().max().unwrap_or(0)
    }

    /// Records that a manager acknowledged the log entry `index` to the client that proposed the entry. `term` is the
    /// manager's Raft term.
    pub fn acknowledge(&mut self, term: u64, index: u64) {
        let acked = self.acked.entry(term).or_default();
        *acked = index.max(*acked);
    }

    /// Records that `manager` is the leader of `term`. Fails if that term already has a different leader.
    pub fn leads(&mut self, manager: u64, term: u64) -> Result<(), Violation> {
        let one = *self.leaders.entry(term).or_insert(manager);
        if one == manager {
            Ok(())
        } else {
            Err(Violation::TwoLeaders {
                term,
                one,
                other: manager,
            })
        }
    }

    /// Checks that a leader has applied every entry that was acknowledged in its `term` or earlier. Later terms are
    /// excluded, because a partitioned leader cannot know about them.
    pub fn check_leader_complete(&self, manager: u64, term: u64, applied: u64) -> Result<(), Violation> {
        let acked = self
            .acked
            .range(..=term)
            .map(|(_, index)| *index)
            .max()
            .unwrap_or(0);
        if applied >= acked {
            Ok(())
        } else {
            Err(Violation::Forgotten {
                manager,
                acked,
                applied,
            })
        }
    }

    /// Checks the `store` of `manager` after applying entry `index`. It must equal every other manager's store at that
    /// index, contain no duplicate allocations, and look the same to all commands.
    pub fn applied(&mut self, manager: u64, index: u64, store: &Store) -> Result<(), Violation> {
        let digest = store.digest();
        if let Some(&(first, other)) = self.digests.get(&index) {
            // An equal store has already passed the checks below.
            return if first == digest {
                Ok(())
            } else {
                Err(Violation::Diverged {
                    index,
                    manager,
                    other,
                })
            };
        }
        self.digests.insert(index, (digest, manager));
        self.check_ids(store)?;
        crate::stack::check(store).map_err(|what| Violation::Stack { what })?;
        check_allocations(store)?;
        surfaces::check(store, surfaces::time_of_check(store))
    }

    /// Checks that `manager` reports the same Raft membership at log index `index` as the other managers did. Skips
    /// index 0, where a joining manager has no state yet.
    pub fn members(&mut self, manager: u64, index: u64, members: &Members) -> Result<(), Violation> {
        if index == 0 {
            return Ok(());
        }
        let (first, other) = self
            .members
            .entry(index)
            .or_insert_with(|| (members.clone(), manager));
        if first == members {
            Ok(())
        } else {
            Err(Violation::Members {
                index,
                manager,
                other: *other,
            })
        }
    }

    /// Checks that no VNI or endpoint ID is ever reused for a different object.
    fn check_ids(&mut self, store: &Store) -> Result<(), Violation> {
        for network in store.networks() {
            let one = *self.vnis.entry(network.vni.0).or_insert(network.id);
            check_same_owner(format_args!("VNI {}", network.vni.0), &one, &network.id)?;
        }
        for task in store.tasks() {
            for endpoint in &task.endpoints {
                let one = *self.endpoints.entry(endpoint.id.0).or_insert(task.id);
                check_same_owner(format_args!("endpoint id {}", endpoint.id.0), &one, &task.id)?;
            }
        }
        Ok(())
    }
}

/// Checks that a read is not stale. `applied` is the log index at which `manager` served the read. `acked` is the log
/// index of a write that was acknowledged before the read began. Fails if `applied` is less than `acked`.
pub fn check_read(manager: u64, acked: u64, applied: u64) -> Result<(), Violation> {
    if applied >= acked {
        Ok(())
    } else {
        Err(Violation::StaleRead {
            manager,
            acked,
            applied,
        })
    }
}

/// Checks that no change moves a task's actual or desired state backwards.
pub fn changed(changes: &[Change]) -> Result<(), Violation> {
    for change in changes {
        let Change::Task(delta) = change else { continue };
        let (Some(old), Some(new)) = (&delta.old, &delta.new) else {
            continue;
        };
        for (from, to) in [
            (old.status.state, new.status.state),
            (old.desired_state, new.desired_state),
        ] {
            if to < from {
                return Err(Violation::Backwards {
                    task: new.id,
                    from,
                    to,
                });
            }
        }
    }
    Ok(())
}

fn check_same_owner<T: PartialEq + fmt::Display>(
    what: fmt::Arguments<'_>,
    one: &T,
    other: &T,
) -> Result<(), Violation> {
    if one == other {
        return Ok(());
    }
    Err(Violation::Duplicate {
        what: what.to_string(),
        one: one.to_string(),
        other: other.to_string(),
    })
}

/// Checks that no address or ingress port has two owners, ignoring tasks that have finished. Inspects the objects
/// themselves rather than the store's indexes.
pub fn check_allocations(store: &Store) -> Result<(), Violation> {
    let mut addresses: BTreeMap<(NetworkId, IpAddr), String> = BTreeMap::new();
    let mut claim =
        |network, address, owner: String| match addresses.insert((network, address), owner.clone()) {
            Some(one) => Err(Violation::Duplicate {
                what: format!("address {address}"),
                one,
                other: owner,
            }),
            None => Ok(()),
        };
    let mut ports: BTreeMap<(Port, Protocol), ServiceId> = BTreeMap::new();
    for network in store.networks() {
        claim(
            network.id,
            network.gateway,
            format!("the gateway of {}", network.spec.name),
        )?;
    }
    for service in store.services() {
        for (network, address) in &service.endpoint.vips {
            claim(*network, *address, format!("service {}", service.id))?;
        }
        let published = service
            .endpoint
            .ports
            .iter()
            .filter(|port| port.mode == PublishMode::Ingress);
        for port in published {
            let one = *ports.entry((port.published, port.protocol)).or_insert(service.id);
            check_same_owner(
                format_args!("port {}/{}", port.published, port.protocol),
                &one,
                &service.id,
            )?;
        }
    }
    for task in store
        .tasks()
        .filter(|task| task.status.state <= TaskState::Running)
    {
        for endpoint in &task.endpoints {
            claim(endpoint.network, endpoint.address, format!("task {}", task.id))?;
        }
    }
    Ok(())
}

/// The objects whose creation was acknowledged to a client. They must exist at the end of the simulation unless their
/// removal was requested.
#[derive(Debug, Default)]
pub struct Expected {
    services: BTreeMap<ServiceId, String>,
    networks: BTreeMap<NetworkId, String>,
    removed: BTreeSet<u128>,
}

impl Expected {
    pub fn service(&mut self, id: ServiceId, name: String) {
        self.services.insert(id, name);
    }

    pub fn network(&mut self, id: NetworkId, name: String) {
        self.networks.insert(id, name);
    }

    /// Records that a client requested the removal of an object. `bits` is the object's ID as an integer. The object is
    /// then allowed to be missing, whether or not the request succeeded.
    pub fn allow_removal(&mut self, bits: u128) {
        self.removed.insert(bits);
    }

    pub fn check(&self, store: &Store) -> Result<(), Violation> {
        for (id, name) in &self.services {
            if store.service(*id).is_none() && !self.removed.contains(&id.bits()) {
                return Err(Violation::Lost {
                    what: format!("service {name} ({id})"),
                });
            }
        }
        for (id, name) in &self.networks {
            if store.network(*id).is_none() && !self.removed.contains(&id.bits()) {
                return Err(Violation::Lost {
                    what: format!("network {name} ({id})"),
                });
            }
        }
        Ok(())
    }
}

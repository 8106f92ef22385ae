//! Bugs that tests inject into a replica, to see that the simulation finds them.

use mesh_core::object::Meta;
use mesh_core::store::{Change, Conflict, Delta, Expect, Object, Store, Transaction, UniqueValue, Write};

use super::Replica;

/// A bug to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// A leader answers reads by its lease, without asking a quorum.
    LeaseReads,
    /// Changes of the members have no joint phase: the majority of the old configuration is not asked.
    NoJoint,
    /// A service is created though its address belongs to another one.
    UncheckedClaims,
}

impl Replica {
    /// Has this bug from now on.
    pub fn inject(&mut self, bug: InjectedBug) {
        match bug {
            InjectedBug::LeaseReads => self.node.lease_reads(),
            InjectedBug::NoJoint => self.node.skip_joint(),
            InjectedBug::UncheckedClaims => self.state.skips_claim_checks = true,
        }
    }
}

/// Applies a transaction in spite of its conflict.
pub(super) fn apply_unchecked(
    store: &mut Store,
    index: u64,
    transaction: &Transaction,
    conflict: Conflict,
) -> Result<Vec<Change>, Conflict> {
    let [Write::Put { object: Object::Service(service), expect: Expect::New }] =
        transaction.writes.as_slice()
    else {
        return Err(conflict);
    };
    let is_address = matches!(conflict, Conflict::Taken { what: UniqueValue::Address(..), .. });
    if !is_address || store.service(service.id).is_some() {
        return Err(conflict);
    }
    let mut service = mesh_core::object::Service::clone(service);
    let at = transaction.at;
    service.meta =
        Meta { spec_changed: 0, version: index, created_version: index, created_at: at, updated_at: at };
    let changes = vec![Change::Service(Delta { old: None, new: Some(std::sync::Arc::new(service)) })];
    store.replay(index, &changes);
    Ok(changes)
}

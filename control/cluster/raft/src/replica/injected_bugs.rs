//! Deliberate bugs that tests inject into a replica to verify that the simulation detects them.

use mesh_core::store::{Change, Conflict, Delta, Expect, Object, Store, Transaction, UniqueValue, Write};
use mesh_model::object::Meta;

use super::Replica;

/// A deliberate bug that can be enabled with [`Replica::inject`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// The leader serves reads from its lease without contacting a quorum.
    LeaseReads,
    /// Membership changes skip the joint configuration, so they do not need a majority of the old voters.
    NoJoint,
    /// A service is created even if its virtual IP address is already allocated.
    UncheckedClaims,
}

impl Replica {
    /// Enables `bug` in this replica.
    pub fn inject(&mut self, bug: InjectedBug) {
        match bug {
            InjectedBug::LeaseReads => self.node.lease_reads(),
            InjectedBug::NoJoint => self.node.skip_joint(),
            InjectedBug::UncheckedClaims => self.state.skips_claim_checks = true,
        }
    }
}

/// Simulates a bug that creates a service although its IP address is already allocated.
///
/// `conflict` is the reason why the store rejected `transaction`. Returns `Err(conflict)` unless the transaction
/// creates a service and the conflict is about an IP address.
pub(super) fn apply_unchecked(
    store: &mut Store,
    index: u64,
    transaction: &Transaction,
    conflict: Conflict,
) -> Result<Vec<Change>, Conflict> {
    let [
        Write::Put {
            object: Object::Service(service),
            expect: Expect::New,
        },
    ] = transaction.writes.as_slice()
    else {
        return Err(conflict);
    };
    let is_address = matches!(
        conflict,
        Conflict::Taken {
            what: UniqueValue::Address(..),
            ..
        }
    );
    if !is_address || store.service(service.id).is_some() {
        return Err(conflict);
    }
    let mut service = mesh_model::object::Service::clone(service);
    let at = transaction.at;
    service.meta = Meta {
        spec_changed: 0,
        version: index,
        created_version: index,
        created_at: at,
        updated_at: at,
    };
    let changes = vec![Change::Service(Delta {
        old: None,
        new: Some(std::sync::Arc::new(service)),
    })];
    store.replay(index, &changes);
    Ok(changes)
}

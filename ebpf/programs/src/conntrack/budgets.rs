//! Enforces the budgets that `mesh_abi::budget` describes.

use mesh_abi::budget::{Budget, Owner, entries_per_flow};
use mesh_abi::conntrack::{Flow, FlowKey};

use crate::maps::FLOW_BUDGETS;
use crate::shared::{Lookup, Shared, atomic_add};

/// Returns whether the initiator of the new flow `flow` has reached its limit of open flows.
#[inline(never)]
pub fn is_blocked(key: &FlowKey, flow: &Shared<Flow>) -> bool {
    current(Owner::of(key, &flow.get()), flow).is_some_and(|budget| budget.get().is_blocked != 0)
}

/// Charges the entries of `flow` to its initiator and to the initiator's group. Returns `false` if either budget is
/// used up.
#[inline(always)]
pub fn charge(key: &FlowKey, flow: &Shared<Flow>) -> bool {
    let owner = Owner::of(key, &flow.get());
    spend(owner, flow) && spend(owner.group(), flow)
}

#[inline(always)]
fn spend(owner: Owner, flow: &Shared<Flow>) -> bool {
    let Some(budget) = current(owner, flow) else { return true };
    if budget.get().spent >= budget.get().granted {
        return false;
    }
    // SAFETY: `spent` is an aligned `u64` in a map value.
    unsafe { atomic_add(&raw mut (*budget.as_ptr()).spent, entries_per_flow(flow.get().kind)) };
    true
}

/// Returns the budget of `owner`, unless the budget expired before the last packet of `flow`.
#[inline(always)]
fn current(owner: Owner, flow: &Shared<Flow>) -> Option<&'static Shared<Budget>> {
    FLOW_BUDGETS.lookup(owner).filter(|budget| flow.get().seen < budget.get().expires)
}

//! Enforces the budgets that `mesh_abi::budget` describes.

use mesh_abi::budget::{Budget, Owner, entries_per_flow};
use mesh_abi::conntrack::{Flow, FlowKey, TCP};

use crate::maps::FLOW_BUDGETS;
use crate::shared::{Lookup, Shared, atomic_add};

/// Returns whether the initiator of the new flow `flow` has reached its limit of open flows.
#[inline(never)]
pub fn is_blocked(key: &FlowKey, flow: &Shared<Flow>) -> bool {
    let Some(budget) = current(Owner::of(key, &flow.get()), flow) else {
        return false;
    };
    0 != if key.protocol == TCP {
        budget.get().is_tcp_blocked
    } else {
        budget.get().is_blocked
    }
}

/// Charges the entries of `flow` to its initiator and to the initiator's group. Returns `false` if either budget is
/// used up.
#[inline(always)]
pub fn charge(key: &FlowKey, flow: &Shared<Flow>) -> bool {
    let owner = Owner::of(key, &flow.get());
    spend(owner, key, flow) && spend(owner.group(), key, flow)
}

#[inline(always)]
fn spend(owner: Owner, key: &FlowKey, flow: &Shared<Flow>) -> bool {
    let Some(budget) = current(owner, flow) else {
        return true;
    };
    let reserve = if key.protocol == TCP {
        0
    } else {
        budget.get().tcp_reserve
    };
    if budget.get().spent + u64::from(reserve) >= budget.get().granted {
        return false;
    }
    // SAFETY: `spent` is an aligned `u64` in a map value.
    unsafe {
        atomic_add(
            &raw mut (*budget.as_ptr()).spent,
            entries_per_flow(flow.get().kind),
        );
    };
    true
}

/// Returns the budget of `owner`, unless the budget expired before the last packet of `flow`.
#[inline(always)]
fn current(owner: Owner, flow: &Shared<Flow>) -> Option<&'static Shared<Budget>> {
    FLOW_BUDGETS
        .lookup(owner)
        .filter(|budget| flow.get().seen < budget.get().expires)
}

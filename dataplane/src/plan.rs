//! Computes the ordered operations that turn the node's observed network state into the desired state. Performs no I/O;
//! [`crate::Dataplane::apply`] executes the operations.
//!
//! [`DeviceState`] describes interfaces and attached programs. [`MapState`] and [`DesiredMaps`] describe the observed
//! and desired contents of the BPF maps. A change has three steps:
//!
//! 1. [`prepare_devices`] creates interfaces. The host ends of new task interfaces stay down.
//! 2. [`update_maps`] updates the maps, which can now refer to the new interface indexes.
//! 3. [`finish_devices`] attaches programs, brings interfaces up and finally deletes unused interfaces.
//!
//! This order ensures that a program only runs on interfaces that are in the maps, and that unused interfaces are
//! removed from the maps before they are deleted.

mod change;
mod desired_maps;
mod devices;
mod display;
pub mod guarded_ports;
mod kept_addresses;
mod maglev;
mod maps;
mod service_numbers;
mod slice_allocator;
mod slice_budget;
mod weights;

#[cfg(test)]
mod golden;

use std::collections::BTreeMap;
use std::time::Instant;

use mesh_abi::Be16;
use mesh_abi::balancing::TABLE;
use mesh_abi::map::ROUND_ROBIN_LEN;
use mesh_abi::net::Frontend;

use self::slice_budget::SliceBudget;
use crate::desired::EndpointId;

pub use change::Change;
pub use desired_maps::{DesiredFrontend, DesiredMaps, HostInterfaces, Uplink};
pub use devices::{Attachment, DeviceOperation, DeviceState, EndpointDevice, Hook, OverlayDevice};
pub use maps::{CapacityError, FrontendKey, InstalledFrontend, MapKey, MapOperation, MapState, MapValue};
pub use service_numbers::{ServiceNumbers, fnv1a};
pub use slice_allocator::SliceAllocator;

/// Returns the operations that create, recreate or reconfigure interfaces. They must run before the maps are updated.
pub fn prepare_devices(observed: &DeviceState, desired: &DeviceState) -> Vec<DeviceOperation> {
    let mut operations = Vec::new();
    if let Some(overlay) = desired
        .overlay
        .filter(|overlay| observed.overlay != Some(*overlay))
    {
        if observed.overlay.is_some() {
            operations.push(DeviceOperation::DeleteOverlay);
        }
        operations.push(DeviceOperation::AddOverlay(overlay));
    }
    if desired.dns && !observed.dns {
        operations.push(DeviceOperation::AddDns);
    }
    if desired.host && !observed.host {
        operations.push(DeviceOperation::AddHost);
    }
    if desired.encryption && !observed.encryption {
        operations.push(DeviceOperation::AddEncryption);
    }
    let conflicting_endpoints: Vec<EndpointId> = conflicting_endpoints(observed, desired).collect();
    if !conflicting_endpoints.is_empty() {
        operations.push(DeviceOperation::DeleteEndpoints(conflicting_endpoints));
    }
    for (id, wanted) in &desired.endpoints {
        match observed.endpoints.get(id) {
            Some(existing) if existing == wanted => {}
            Some(existing) if !existing.must_be_replaced(wanted) => {
                operations.push(DeviceOperation::ConfigureEndpoint(*id, wanted.clone()));
            }
            _ => operations.push(DeviceOperation::AddEndpoint(*id, wanted.clone())),
        }
    }
    operations
}

/// Returns the endpoints whose veth pairs must be deleted before any new pair is created. There are three cases:
///
/// - The pair must be recreated.
/// - The pair has an interface name that another endpoint needs in the same namespace.
/// - The pair is no longer wanted and its namespace is unknown, for example after a crash.
fn conflicting_endpoints<'a>(
    observed: &'a DeviceState,
    desired: &'a DeviceState,
) -> impl Iterator<Item = EndpointId> + 'a {
    let owners_by_interface: BTreeMap<_, _> = desired
        .endpoints
        .iter()
        .map(|(id, device)| ((&device.netns, &device.inside), *id))
        .collect();
    observed.endpoints.iter().filter_map(move |(id, existing)| {
        let remade = desired
            .endpoints
            .get(id)
            .is_some_and(|wanted| existing.must_be_replaced(wanted));
        let taken = owners_by_interface
            .get(&(&existing.netns, &existing.inside))
            .is_some_and(|owner| owner != id);
        let orphan = existing.netns.as_os_str().is_empty() && !desired.endpoints.contains_key(id);
        (remade || taken || orphan).then_some(*id)
    })
}

/// Returns the operations that change the BPF maps from `observed` to `desired`. `Maps::apply` in `bpf/maps.rs`
/// executes them.
///
/// Frontends (VIPs and published ports) refer to other map entries. To keep these references valid, the order is: write
/// entries, write frontends, delete frontends, delete entries. As an exception, `KeptAddress` entries are deleted
/// first.
///
/// Each changed frontend gets a new slice of the backend array from `slices`, and its old slice is released. All slices
/// that `observed` uses must already be allocated in `slices`.
///
/// `replaced` is the part of `observed` that `desired` describes: either all of it or a [`MapState::part`]. Entries
/// outside that part are not deleted. Fails if the backend array or the round-robin counters are exhausted.
pub fn update_maps(
    observed: &MapState,
    replaced: &MapState,
    desired: &DesiredMaps,
    slices: &mut SliceAllocator,
    now: Instant,
) -> Result<Vec<MapOperation>, CapacityError> {
    let mut operations = Vec::new();
    let changed = desired
        .entries
        .iter()
        .filter(|(key, value)| observed.entries.get(key) != Some(value));
    operations.extend(changed.map(|(key, value)| MapOperation::Put(*key, *value)));

    let mut indexes = RoundRobinIndexes::new(observed);
    let granted = SliceBudget::remaining(observed, replaced).grant_all(&desired.frontends);
    for (key, wanted) in &granted {
        let existing = observed.frontends.get(key);
        if existing.is_some_and(|existing| is_current(existing, wanted)) {
            continue;
        }
        let round_robin = match existing {
            Some(existing) => existing.entry.round_robin,
            None => indexes.allocate()?,
        };
        let generation = existing.map_or(1, |existing| existing.entry.generation.wrapping_add(1));
        let installed = install(wanted, (round_robin, generation), slices, now)?;
        operations.push(MapOperation::PutFrontend(*key, installed));
        if let Some(existing) = existing {
            slices.release(existing.slice(), now);
        }
    }
    for (key, existing) in &replaced.frontends {
        if !desired.frontends.contains_key(key) {
            operations.push(MapOperation::DeleteFrontend(*key));
            slices.release(existing.slice(), now);
        }
    }
    let gone = replaced
        .entries
        .keys()
        .rev()
        .filter(|key| !desired.entries.contains_key(key));
    operations.extend(gone.map(|key| MapOperation::Delete(*key)));
    // A `KeptAddress` map entry redirects traffic from an ended task's IP address to the task's service. Such entries
    // must be deleted before a new endpoint reuses the address, so move these deletions to the front. The other
    // operations keep their order.
    operations.sort_by_key(|operation| !matches!(operation, MapOperation::Delete(MapKey::KeptAddress(..))));
    Ok(operations)
}

/// Returns whether an installed frontend matches `wanted`, regardless of where its backends are stored in the backend
/// array.
fn is_current(existing: &InstalledFrontend, wanted: &DesiredFrontend) -> bool {
    existing.backends == wanted.backends
        && existing.owners == wanted.owners
        && existing.entry.flags == wanted.flags
        && existing.entry.policy == wanted.policy
        && existing.entry.hold_until == wanted.hold_until
        && existing.entry.service == wanted.service
        && existing.entry.target_port.get() == wanted.target_port
}

/// Allocates a slice of the backend array for a frontend (a VIP or published port) and builds the frontend's map entry.
/// If the array has no space for the frontend's Maglev hash table, the table is omitted, and a later update of the maps
/// tries again.
fn install(
    wanted: &DesiredFrontend,
    (round_robin, generation): (u32, u16),
    slices: &mut SliceAllocator,
    now: Instant,
) -> Result<InstalledFrontend, CapacityError> {
    let mut entry = Frontend {
        service: wanted.service,
        round_robin,
        offset: 0,
        count: u32::try_from(wanted.backends.len()).unwrap_or(u32::MAX),
        generation,
        owners: u16::try_from(wanted.owners.len()).unwrap_or(u16::MAX),
        target_port: Be16::new(wanted.target_port),
        flags: wanted.flags,
        policy: wanted.policy,
        hold_until: wanted.hold_until,
    };
    let slice = slices.allocate(entry.slice_len(), now).or_else(|_| {
        entry.flags &= !TABLE;
        slices.allocate(entry.slice_len(), now)
    })?;
    entry.offset = slice.offset;
    Ok(InstalledFrontend {
        entry,
        backends: wanted.backends.clone(),
        owners: wanted.owners.clone(),
    })
}

/// Allocator for indexes into the array of round-robin counters. It returns the lowest free index first.
struct RoundRobinIndexes {
    taken: Vec<bool>,
    next: u32,
}

impl RoundRobinIndexes {
    /// Creates an allocator for the indexes of round-robin counters. `observed` is the current state of the BPF maps.
    /// The allocator never returns an index that a VIP or published port uses in `observed`, even if the planned update
    /// frees that index.
    fn new(observed: &MapState) -> Self {
        let mut taken = vec![false; ROUND_ROBIN_LEN as usize];
        for frontend in observed.frontends.values() {
            if let Some(taken) = taken.get_mut(frontend.entry.round_robin as usize) {
                *taken = true;
            }
        }
        Self { taken, next: 0 }
    }

    fn allocate(&mut self) -> Result<u32, CapacityError> {
        while self.taken.get(self.next as usize) == Some(&true) {
            self.next += 1;
        }
        if self.next >= ROUND_ROBIN_LEN {
            return Err(CapacityError::Frontends);
        }
        self.next += 1;
        Ok(self.next - 1)
    }
}

/// Returns the operations that attach programs, bring interfaces up, and remove unused programs and interfaces.
/// `observed` is the state after the operations of [`prepare_devices`].
pub fn finish_devices(observed: &DeviceState, desired: &DeviceState) -> Vec<DeviceOperation> {
    let mut operations: Vec<_> = desired
        .attached
        .difference(&observed.attached)
        .cloned()
        .map(DeviceOperation::Attach)
        .collect();
    let off = observed
        .endpoints
        .iter()
        .filter(|(id, existing)| !existing.up && desired.endpoints.contains_key(id));
    operations.extend(off.map(|(id, _)| DeviceOperation::SwitchOn(*id)));
    operations.extend(
        observed
            .attached
            .difference(&desired.attached)
            .cloned()
            .map(DeviceOperation::Detach),
    );
    let gone: Vec<EndpointId> = observed
        .endpoints
        .keys()
        .filter(|id| !desired.endpoints.contains_key(id))
        .copied()
        .collect();
    if !gone.is_empty() {
        operations.push(DeviceOperation::DeleteEndpoints(gone));
    }
    if observed.encryption && !desired.encryption {
        operations.push(DeviceOperation::DeleteEncryption);
    }
    if observed.host && !desired.host {
        operations.push(DeviceOperation::DeleteHost);
    }
    if observed.dns && !desired.dns {
        operations.push(DeviceOperation::DeleteDns);
    }
    if observed.overlay.is_some() && desired.overlay.is_none() {
        operations.push(DeviceOperation::DeleteOverlay);
    }
    operations
}

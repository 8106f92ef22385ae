//! The difference between what a node's network should be and what it is, as operations in their order. Pure.
//!
//! Both sides are values of the same kind: [`DeviceState`] holds network devices and where programs are attached,
//! [`MapState`] and [`DesiredMaps`] hold the content of the BPF maps. A change runs in three steps:
//! [`prepare_devices`] makes devices, still switched off; [`update_maps`] then knows their indexes; and
//! [`finish_devices`] attaches programs, switches devices on and only then removes what nothing refers to any
//! more. So a program never runs on a device that the maps do not know, and the maps never name a device that is
//! gone. [`crate::Dataplane::apply`] performs the operations.

mod change;
mod desired_maps;
mod devices;
mod display;
mod kept_addresses;
mod maglev;
mod maps;
mod room;
mod service_numbers;
mod slice_allocator;
mod weights;

#[cfg(test)]
mod golden;

use std::collections::BTreeMap;
use std::time::Instant;

use mesh_abi::Be16;
use mesh_abi::balancing::TABLE;
use mesh_abi::map::ROUND_ROBIN_LEN;
use mesh_abi::net::Frontend;

use self::room::Room;
use crate::desired::EndpointId;

pub use change::Change;
pub use desired_maps::{DesiredFrontend, DesiredMaps, HostInterfaces, Uplink};
pub use devices::{Attachment, DeviceOperation, DeviceState, EndpointDevice, Hook, OverlayDevice};
pub use maps::{CapacityError, FrontendKey, InstalledFrontend, MapKey, MapOperation, MapState, MapValue};
pub use service_numbers::ServiceNumbers;
pub use slice_allocator::SliceAllocator;

/// Devices that have to be made, or made anew, before the maps can name them.
pub fn prepare_devices(observed: &DeviceState, desired: &DeviceState) -> Vec<DeviceOperation> {
    let mut operations = Vec::new();
    if let Some(overlay) = desired.overlay.filter(|overlay| observed.overlay != Some(*overlay)) {
        if observed.overlay.is_some() {
            operations.push(DeviceOperation::DeleteOverlay);
        }
        operations.push(DeviceOperation::AddOverlay(overlay));
    }
    if desired.dns && !observed.dns {
        operations.push(DeviceOperation::AddDns);
    }
    if desired.encryption && !observed.encryption {
        operations.push(DeviceOperation::AddEncryption);
    }
    let in_the_way: Vec<EndpointId> = in_the_way(observed, desired).collect();
    if !in_the_way.is_empty() {
        operations.push(DeviceOperation::DeleteEndpoints(in_the_way));
    }
    for (id, wanted) in &desired.endpoints {
        match observed.endpoints.get(id) {
            Some(there) if there == wanted => {}
            Some(there) if !there.must_be_replaced(wanted) => {
                operations.push(DeviceOperation::ConfigureEndpoint(*id, wanted.clone()));
            }
            _ => operations.push(DeviceOperation::AddEndpoint(*id, wanted.clone())),
        }
    }
    operations
}

/// Endpoints that have to go before others can be made: they are made anew themselves, sit where another one
/// should be, or are orphans that may sit anywhere.
fn in_the_way<'a>(
    observed: &'a DeviceState,
    desired: &'a DeviceState,
) -> impl Iterator<Item = EndpointId> + 'a {
    let places: BTreeMap<_, _> =
        desired.endpoints.iter().map(|(id, device)| ((&device.netns, &device.inside), *id)).collect();
    observed.endpoints.iter().filter_map(move |(id, there)| {
        let remade = desired.endpoints.get(id).is_some_and(|wanted| there.must_be_replaced(wanted));
        let taken = places.get(&(&there.netns, &there.inside)).is_some_and(|owner| owner != id);
        let orphan = there.netns.as_os_str().is_empty() && !desired.endpoints.contains_key(id);
        (remade || taken || orphan).then_some(*id)
    })
}

/// The operations from what the maps hold to what they should: first what new frontends need, then frontends;
/// then frontends that are gone, and last what they needed. Slices that `observed` uses must be taken in
/// `slices`; those that are no longer used are given back.
///
/// `desired` takes the place of `replaced`, which is all that is `observed` or a [`MapState::part`] of it.
pub fn update_maps(
    observed: &MapState,
    replaced: &MapState,
    desired: &DesiredMaps,
    slices: &mut SliceAllocator,
    now: Instant,
) -> Result<Vec<MapOperation>, CapacityError> {
    let mut operations = Vec::new();
    let changed = desired.entries.iter().filter(|(key, value)| observed.entries.get(key) != Some(value));
    operations.extend(changed.map(|(key, value)| MapOperation::Put(*key, *value)));

    let mut indexes = RoundRobinIndexes::new(observed);
    let granted = Room::beside(observed, replaced).grant_all(&desired.frontends);
    for (key, wanted) in &granted {
        let there = observed.frontends.get(key);
        if there.is_some_and(|there| is_current(there, wanted)) {
            continue;
        }
        let round_robin = match there {
            Some(there) => there.entry.round_robin,
            None => indexes.allocate()?,
        };
        let generation = there.map_or(1, |there| there.entry.generation.wrapping_add(1));
        let installed = install(wanted, (round_robin, generation), slices, now)?;
        operations.push(MapOperation::PutFrontend(*key, installed));
        if let Some(there) = there {
            slices.release(there.slice(), now);
        }
    }
    for (key, there) in &replaced.frontends {
        if !desired.frontends.contains_key(key) {
            operations.push(MapOperation::DeleteFrontend(*key));
            slices.release(there.slice(), now);
        }
    }
    let gone = replaced.entries.keys().rev().filter(|key| !desired.entries.contains_key(key));
    operations.extend(gone.map(|key| MapOperation::Delete(*key)));
    // An address is kept no more before its new owner is added. The order of all others stays.
    operations.sort_by_key(|operation| !matches!(operation, MapOperation::Delete(MapKey::KeptAddress(..))));
    Ok(operations)
}

/// Whether a frontend does what is wanted; where its backends lie in the array does not matter.
fn is_current(there: &InstalledFrontend, wanted: &DesiredFrontend) -> bool {
    there.backends == wanted.backends
        && there.owners == wanted.owners
        && there.entry.flags == wanted.flags
        && there.entry.service == wanted.service
        && there.entry.target_port.get() == wanted.target_port
}

/// Gives a frontend a slice. One whose table finds no room does without, until the next plan.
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
    };
    let slice = slices.allocate(entry.places(), now).or_else(|_| {
        entry.flags &= !TABLE;
        slices.allocate(entry.places(), now)
    })?;
    entry.offset = slice.offset;
    Ok(InstalledFrontend { entry, backends: wanted.backends.clone(), owners: wanted.owners.clone() })
}

/// Free indexes of the array of round-robin counters, lowest first.
struct RoundRobinIndexes {
    taken: Vec<bool>,
    next: u32,
}

impl RoundRobinIndexes {
    /// A frontend that stays keeps its index; the index of one that goes is free only in the next plan.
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

/// Programs to attach, devices to switch on, and what is no longer wanted. `observed` is what there is after the
/// operations of [`prepare_devices`].
pub fn finish_devices(observed: &DeviceState, desired: &DeviceState) -> Vec<DeviceOperation> {
    let mut operations: Vec<_> =
        desired.attached.difference(&observed.attached).cloned().map(DeviceOperation::Attach).collect();
    let off = observed.endpoints.iter().filter(|(id, there)| !there.up && desired.endpoints.contains_key(id));
    operations.extend(off.map(|(id, _)| DeviceOperation::SwitchOn(*id)));
    operations.extend(observed.attached.difference(&desired.attached).cloned().map(DeviceOperation::Detach));
    let gone: Vec<EndpointId> =
        observed.endpoints.keys().filter(|id| !desired.endpoints.contains_key(id)).copied().collect();
    if !gone.is_empty() {
        operations.push(DeviceOperation::DeleteEndpoints(gone));
    }
    if observed.encryption && !desired.encryption {
        operations.push(DeviceOperation::DeleteEncryption);
    }
    if observed.dns && !desired.dns {
        operations.push(DeviceOperation::DeleteDns);
    }
    if observed.overlay.is_some() && desired.overlay.is_none() {
        operations.push(DeviceOperation::DeleteOverlay);
    }
    operations
}

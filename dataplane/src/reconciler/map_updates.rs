//! Brings the maps to a state, as a whole or in the part that has changed.

use std::sync::Arc;
use std::time::Instant;

use mesh_abi::map::BACKEND_SLICES_LEN;

use super::{Reconciler, Report};
use crate::desired::DesiredState;
use crate::error::DataplaneError;
use crate::plan::{self, Change, DesiredMaps, HostInterfaces, MapState, ServiceNumbers, SliceAllocator};
use crate::validate::validate;

/// A change that is valid, and what the maps hold for its old side.
pub(super) struct Part {
    pub change: Change,
    pub replaced: MapState,
}

impl Reconciler {
    /// What a state changes; `None` when all of it has to be looked at, as after any error and for any contradiction.
    pub(super) fn changed_part(&self, state: &DesiredState) -> Option<Part> {
        let applied = self.applied.borrow();
        let (observed, _) = self.known_maps.as_ref()?;
        let interfaces = self.known_interfaces.as_ref()?;
        let local = self.known_devices.as_ref()?.endpoints.keys().copied();
        let change = Change::between(applied.state.as_deref()?, state, local)?;
        validate(&change.after).ok()?;
        let replaced = observed.part(&DesiredMaps::new(&change.before, interfaces, &applied.services));
        (!change.clashes(observed, &replaced)).then_some(Part { change, replaced })
    }

    /// Makes it the state that was applied last. Gives whether the services outside of the part have kept their numbers.
    pub(super) fn take_in(&self, state: DesiredState, Part { change, .. }: &Part) -> bool {
        let mut are_kept = false;
        self.applied.send_modify(|applied| {
            are_kept = Arc::make_mut(&mut applied.services).follow(&change.before, &change.after);
            if !are_kept {
                applied.services = Arc::new(ServiceNumbers::of(&state));
            }
            applied.state = Some(Arc::new(state));
        });
        are_kept
    }

    /// Writes what `state` stands for in the place of `replaced`, or of everything.
    pub(super) fn update_maps(
        &mut self,
        state: &DesiredState,
        replaced: Option<&MapState>,
        interfaces: &HostInterfaces,
        report: &mut Report,
    ) -> Result<(), DataplaneError> {
        let (mut observed, mut slices) = if let Some(known) = self.known_maps.take() {
            known
        } else {
            let observed = self.maps.read()?;
            let slices = SliceAllocator::with_used(BACKEND_SLICES_LEN, observed.slices());
            (observed, slices)
        };
        let desired = DesiredMaps::new(state, interfaces, &self.applied.borrow().services);
        let operations = plan::update_maps(
            &observed,
            replaced.unwrap_or(&observed),
            &desired,
            &mut slices,
            Instant::now(),
        )?;
        self.maps.apply(&operations)?;
        for operation in &operations {
            observed.update(operation);
        }
        report.maps = operations;
        self.known_maps = Some((observed, slices));
        Ok(())
    }
}

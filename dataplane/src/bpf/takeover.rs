//! Takes over the pinned maps and links of a previous meshd process, which may belong to another release.
//!
//! If a pinned map's layout differs from this release's, its entries are copied to a new map. The old programs keep
//! writing to the old conntrack maps until their links are switched, which happens one link at a time. A connection
//! opened during that time could be missing from the new maps, and would be reset. All packets are therefore dropped
//! while the conntrack maps are copied and the links are switched. TCP retransmits the lost segments.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use aya::EbpfError;
use aya::maps::{Array, MapData, MapError};
use aya::programs::links::FdLink;
use mesh_abi::conntrack::SECOND;
use mesh_abi::map;

use super::maps::Maps;
use super::pins::{BpfMapError, FlowCapacity, Pins};
use super::programs::{LoadError, Programs};
use super::sys::copy_entries;
use super::verified::VerifiedPrograms;
use crate::clock::monotonic_now;
use crate::error::DataplaneError;
use crate::host::HostError;
use crate::netns::Netns;
use crate::plan::Attachment;

/// Maximum time for which forwarding is paused, in nanoseconds. The limit makes the node reachable again if meshd hangs
/// while copying the conntrack maps.
const PAUSE_MAX: u64 = 10 * SECOND;

/// Time to wait after pausing, so that the eBPF programs can finish the packets that they are already processing. One
/// packet takes microseconds.
const DRAIN_TIME: Duration = Duration::from_millis(1);

/// Loads this release's programs and switches the pinned links to them. Returns the programs, maps and attachments.
/// Uses the `verified` programs instead of loading them again, unless there are pinned maps to take over.
///
/// If the programs cannot be loaded or a map cannot be copied, the previous programs and maps stay in use. This
/// function blocks, so do not call it on a tokio worker thread.
pub fn take_over(
    pins: &Pins,
    netns: &Netns,
    capacity: FlowCapacity,
    verified: Option<VerifiedPrograms>,
) -> Result<(Programs, Maps, BTreeSet<Attachment>), DataplaneError> {
    pins.remove_replacements()?;
    let mut outdated = pins.outdated_maps();
    let mut programs = match verified.filter(|_| !pins.has_maps()) {
        Some(VerifiedPrograms { programs, .. }) => programs.pin_maps().map(|()| programs)?,
        None => load(pins, netns, capacity, &mut outdated)?,
    };
    let pinned = pins.attachments()?;
    let (conntrack, others): (Vec<&str>, Vec<&str>) =
        outdated.iter().partition(|name| map::FLOW_MAPS.contains(*name));
    others.into_iter().try_for_each(|name| copy(pins, name))?;
    let pause = (!conntrack.is_empty())
        .then(|| Pause::begin(&mut programs, &pinned))
        .transpose()?;
    conntrack.into_iter().try_for_each(|name| copy(pins, name))?;
    let (attached, errors) = programs.upgrade_links(pinned);
    for name in outdated {
        let path = pins.map(name);
        fs::rename(pins.replacement(name), &path).map_err(HostError::file("replace", &path))?;
    }
    pins.remove_unknown()?;
    pause.map(Pause::end).transpose()?;
    for error in errors {
        tracing::warn!(%error, "cannot upgrade BPF program attached by a previous meshd process");
    }
    let maps = Maps::open(pins, programs.take_map(map::FOREIGN_PORTS)?)?;
    Ok((programs, maps, attached))
}

/// Loads the programs. Adds each map to `outdated` that aya cannot reuse, for example because of its flags.
fn load(
    pins: &Pins,
    netns: &Netns,
    capacity: FlowCapacity,
    outdated: &mut Vec<&'static str>,
) -> Result<Programs, LoadError> {
    loop {
        let result = Programs::load(pins, netns, capacity, outdated);
        let Err(LoadError::Object {
            source: EbpfError::MapError(MapError::IncompatiblePinnedMap { name, .. }),
        }) = &result
        else {
            return result;
        };
        match Pins::pinned_maps().find(|it| it == name && !outdated.contains(it)) {
            Some(name) => outdated.push(name),
            None => return result,
        }
    }
}

/// Copies the entries of the pinned map `name` to its replacement, if the two layouts allow that.
fn copy(pins: &Pins, name: &'static str) -> Result<(), BpfMapError> {
    let copy_all = || {
        let (old, new) = (
            MapData::from_pin(pins.map(name))?,
            MapData::from_pin(pins.replacement(name))?,
        );
        copy_entries(&old, &new).map_err(MapError::IoError)
    };
    if let Some(entries) = copy_all().map_err(BpfMapError::new("copy", name))? {
        tracing::info!(map = name, entries, "copied BPF map to its new layout");
    } else {
        tracing::warn!(
            map = name,
            "replaced BPF map with an empty map, because its layout is incompatible"
        );
    }
    Ok(())
}

/// A guard that pauses forwarding by discarding all packets before they reach the dataplane's ingress programs. If the
/// guard is dropped without a call to `end`, the interfaces resume one at a time.
struct Pause {
    until: Array<MapData, u64>,
    began: Instant,
    _links: Vec<FdLink>,
}

impl Pause {
    /// Pauses incoming traffic on the interfaces that have an ingress hook in `attachments`, all at the same instant.
    fn begin(programs: &mut Programs, attachments: &BTreeSet<Attachment>) -> Result<Self, DataplaneError> {
        let links = programs.attach_pause(attachments)?;
        let mut pause = Self {
            until: programs.take_map(map::PAUSED_UNTIL)?,
            began: Instant::now(),
            _links: links,
        };
        pause.set_end(monotonic_now() + PAUSE_MAX)?;
        std::thread::sleep(DRAIN_TIME);
        Ok(pause)
    }

    /// Resumes all interfaces at the same instant.
    fn end(mut self) -> Result<(), BpfMapError> {
        self.set_end(0)?;
        tracing::info!(paused = ?self.began.elapsed(), "resumed forwarding with the new conntrack maps");
        Ok(())
    }

    fn set_end(&mut self, time: u64) -> Result<(), BpfMapError> {
        self.until
            .set(0, &time, 0)
            .map_err(BpfMapError::new("write", map::PAUSED_UNTIL))
    }
}

//! Loads the eBPF programs, attaches them with pinned links, and upgrades the links left by a previous meshd process.

use std::collections::BTreeSet;
use std::io;

use aya::maps::{Array, Map, MapError};
use aya::programs::links::FdLink;
use aya::programs::{LinkOrder, ProgramError, ProgramFd, SchedClassifier, TcAttachType, Xdp};
use aya::{Ebpf, EbpfError, EbpfLoader};
use mesh_abi::allowance::{self, Share};
use mesh_abi::{map, program};

use super::pins::{BpfMapError, FlowCapacity, Pins};
use super::tcx::{self, TcxError, root_cause};
use super::xdp::{self, XdpMode, XdpStatus};
use crate::bpf::object::{OBJECT, load_with_retry};
use crate::host::HostError;
use crate::netns::Netns;
use crate::plan::{Attachment, Hook};

/// Error from loading the eBPF programs.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The object file could not be parsed, or its maps could not be created.
    #[error("cannot load the BPF object: {}{}", root_cause(source), hint(source))]
    Object { source: EbpfError },
    /// The object file has no program of the expected type with this name.
    #[error("the BPF object has no suitable program named {program}")]
    NoProgram { program: &'static str },
    /// The kernel rejected a program, typically in the verifier.
    #[error(
        "the kernel rejected BPF program {program}: {}{}",
        root_cause(source),
        log_end(source)
    )]
    Refused {
        program: &'static str,
        source: ProgramError,
    },
}

/// Number of trailing lines of the verifier log to include in an error. The reason for a rejection is at the end of the
/// log.
const LOG_LINES: usize = 12;

/// Returns the end of the verifier's log, or an empty string if `error` has no log.
fn log_end(error: &ProgramError) -> String {
    let ProgramError::LoadError { verifier_log, .. } = error else {
        return String::new();
    };
    let log = verifier_log.to_string();
    let lines: Vec<_> = log.lines().collect();
    match &lines[lines.len().saturating_sub(LOG_LINES)..] {
        [] => String::new(),
        end => format!("; the verifier's log ends with:\n{}", end.join("\n")),
    }
}

fn hint(error: &EbpfError) -> &'static str {
    let text = root_cause(error);
    if text.contains("Operation not permitted") {
        " (requires root with CAP_BPF and CAP_NET_ADMIN)"
    } else {
        ""
    }
}

fn write_shares(object: &mut Ebpf, shares: &[Share]) -> Result<(), MapError> {
    let missing = || MapError::InvalidName {
        name: map::SHARES.to_owned(),
    };
    let mut array = Array::<_, Share>::try_from(object.map_mut(map::SHARES).ok_or_else(missing)?)?;
    (0..)
        .zip(shares)
        .try_for_each(|(index, share)| array.set(index, share, 0))
}

/// The loaded eBPF programs. Also holds the pin paths and the network namespace that are needed to attach them.
#[derive(Debug)]
pub struct Programs {
    object: Ebpf,
    pins: Pins,
    netns: Netns,
}

impl Programs {
    /// Loads the programs for all TCX hooks, reusing pinned maps and creating missing ones. For each of the `outdated`
    /// maps, the programs use an empty map at [`Pins::replacement`]. Existing conntrack maps keep their capacity.
    ///
    /// Blocks while the verifier runs, so do not call this on a tokio worker thread.
    pub fn load(
        pins: &Pins,
        netns: &Netns,
        capacity: FlowCapacity,
        outdated: &[&'static str],
    ) -> Result<Self, LoadError> {
        let mut loader = pins.loader();
        for name in outdated {
            loader.map_pin_path(name, pins.replacement(name));
        }
        // Another release may have chosen another capacity, and aya reuses a pinned map only if that matches too.
        Self::load_with(loader, pins, netns, capacity, |name| {
            let keeps_capacity = !outdated.contains(&name) || map::FLOW_MAPS.contains(&name);
            pins.entries(name).filter(|_| keeps_capacity)
        })
    }

    /// Loads the programs like [`Self::load`], but with new maps that are not pinned.
    pub fn load_unpinned(pins: &Pins, netns: &Netns, capacity: FlowCapacity) -> Result<Self, LoadError> {
        Self::load_with(EbpfLoader::new(), pins, netns, capacity, |_| None)
    }

    /// Pins the maps that [`Self::load_unpinned`] has created. Fails if one of them is already pinned.
    pub fn pin_maps(&self) -> Result<(), HostError> {
        for (name, map) in Pins::pinned_maps().filter_map(|name| Some((name, self.object.map(name)?))) {
            let path = self.pins.map(name);
            map.pin(&path)
                .map_err(io::Error::other)
                .map_err(HostError::file("pin", &path))?;
        }
        Ok(())
    }

    fn load_with(
        mut loader: EbpfLoader<'_>,
        pins: &Pins,
        netns: &Netns,
        capacity: FlowCapacity,
        existing_capacity: impl Fn(&str) -> Option<u32>,
    ) -> Result<Self, LoadError> {
        let sizes = [
            (map::FLOWS, capacity.established),
            (map::FLOWS_OPENING, capacity.opening),
            (map::REQUEST_FLOWS, capacity.requests),
        ];
        let [_, opening, requests] = sizes.map(|(name, entries)| {
            let entries = existing_capacity(name).unwrap_or(entries);
            loader.map_max_entries(name, entries);
            entries
        });
        let (shares, slots) = allowance::shares(opening, requests);
        loader.map_max_entries(map::EXCESS_ENTRIES, slots);
        for name in Pins::pinned_maps() {
            if let Some(entries) = existing_capacity(name) {
                loader.map_max_entries(name, entries);
            }
        }
        let mut object = loader
            .load(OBJECT)
            .map_err(|source| LoadError::Object { source })?;
        write_shares(&mut object, &shares).map_err(|error| LoadError::Object { source: error.into() })?;
        let mut programs = Self {
            object,
            pins: pins.clone(),
            netns: netns.clone(),
        };
        for hook in Hook::ALL {
            programs.load_unattached(hook.program())?;
        }
        Ok(programs)
    }

    /// Atomically switches the `pinned` links to the programs loaded by this process, and unpins links whose interface
    /// no longer exists. Returns the attachments that are still in place, and any errors.
    ///
    /// This is how a restarted meshd adopts the links of the previous process.
    pub fn upgrade_links(&mut self, pinned: BTreeSet<Attachment>) -> (BTreeSet<Attachment>, Vec<TcxError>) {
        let mut errors = Vec::new();
        let attached = pinned.into_iter().filter(|at| match self.upgrade(at) {
            Ok(alive) => alive,
            Err(error) => {
                errors.push(error);
                false
            }
        });
        (attached.collect(), errors)
    }

    /// Attaches a program and pins its link. If the link is already pinned, upgrades it instead.
    pub fn attach(&mut self, at: &Attachment) -> Result<(), TcxError> {
        let pin = self.pins.link(at);
        let netns = self.netns.clone();
        let order = self.order(at).unwrap_or_else(LinkOrder::first);
        let Ok(program) = self.program(at.hook) else {
            return Ok(());
        };
        tcx::attach_pinned(program, &netns, &at.interface, at.hook.direction(), order, &pin)
    }

    /// Returns where to attach a program in its interface's TCX chain, or `None` to attach it first. On an uplink
    /// without Ethernet headers, `uplink_ingress` must run after the program that adds the header.
    fn order(&mut self, at: &Attachment) -> Option<LinkOrder> {
        let before = Attachment {
            hook: Hook::IpUplinkIngress,
            interface: at.interface.clone(),
        };
        if at.hook != Hook::UplinkIngress || !self.pins.link(&before).exists() {
            return None;
        }
        LinkOrder::after_program(self.program(before.hook).ok()?).ok()
    }

    /// Attaches or detaches the XDP program on the interface `uplink`, according to the requested XDP mode `wanted`.
    /// See [`xdp::configure`].
    pub fn configure_xdp(&mut self, wanted: XdpMode, uplink: (&str, u32)) -> Option<XdpStatus> {
        let name = if wanted == XdpMode::Generic {
            program::UPLINK_XDP_GENERIC
        } else {
            program::UPLINK_XDP
        };
        let program = self.object.program_mut(name)?.try_into().ok()?;
        Some(xdp::configure(program, &self.netns, &self.pins, wanted, uplink))
    }

    /// Detaches a program by removing its pinned link.
    pub fn detach(&mut self, at: &Attachment) -> Result<(), TcxError> {
        tcx::unpin(&self.pins.link(at)).map(drop)
    }

    /// Loads a program without attaching it, unless it is already loaded. Fails if the program does not exist or the
    /// kernel rejects it.
    pub fn load_unattached(&mut self, program: &'static str) -> Result<&ProgramFd, LoadError> {
        let refused = |source| LoadError::Refused { program, source };
        let found = self.named(program)?;
        if found.fd().is_err() {
            load_with_retry(|| found.load()).map_err(refused)?;
        }
        found.fd().map_err(refused)
    }

    /// Loads an XDP program without attaching it. Fails if the program does not exist or the kernel rejects it.
    pub fn load_xdp(&mut self, program: &'static str) -> Result<(), LoadError> {
        let found: Option<&mut Xdp> = self.object.program_mut(program).and_then(|it| it.try_into().ok());
        let found = found.ok_or(LoadError::NoProgram { program })?;
        load_with_retry(|| found.load()).map_err(|source| LoadError::Refused { program, source })
    }

    /// Loads [`program::PAUSE`] and attaches it in front of each ingress program in `attachments`. The links are not
    /// pinned, so the kernel removes them if meshd crashes.
    pub fn attach_pause(&mut self, attachments: &BTreeSet<Attachment>) -> Result<Vec<FdLink>, LoadError> {
        self.load_unattached(program::PAUSE)?;
        let netns = self.netns.clone();
        let pause = self.named(program::PAUSE)?;
        let ingress = attachments
            .iter()
            .filter(|at| at.hook.direction() == TcAttachType::Ingress);
        let interfaces: BTreeSet<&str> = ingress.map(|at| at.interface.as_str()).collect();
        let attach = |interface| {
            // Only log a failure. The interface no longer exists if its task exited while meshd was stopped.
            tcx::attach(
                pause,
                &netns,
                interface,
                TcAttachType::Ingress,
                LinkOrder::first(),
            )
            .inspect_err(|error| tracing::warn!(%error, "cannot pause an interface"))
            .ok()
        };
        Ok(interfaces.into_iter().filter_map(attach).collect())
    }

    /// Returns the kernel IDs of the maps that the loaded programs use.
    pub fn map_ids(&self) -> BTreeSet<u32> {
        self.object
            .programs()
            .filter_map(|(_, program)| program.info().ok()?.map_ids().ok()?)
            .flatten()
            .collect()
    }

    /// Moves the map `name` out of the loaded eBPF object. Each map can be taken only once. The caller must keep the
    /// map open until all programs that use it are loaded.
    pub fn take_map<T: TryFrom<Map, Error = MapError>>(
        &mut self,
        name: &'static str,
    ) -> Result<T, BpfMapError> {
        let map = self.object.take_map(name).ok_or_else(|| MapError::InvalidName {
            name: name.to_owned(),
        });
        map.and_then(T::try_from).map_err(BpfMapError::new("open", name))
    }

    fn upgrade(&mut self, at: &Attachment) -> Result<bool, TcxError> {
        let pin = self.pins.link(at);
        let Ok(program) = self.program(at.hook) else {
            return Ok(false);
        };
        tcx::update_pinned(program, &at.interface, &pin)
    }

    fn program(&mut self, hook: Hook) -> Result<&mut SchedClassifier, LoadError> {
        self.named(hook.program())
    }

    fn named(&mut self, program: &'static str) -> Result<&mut SchedClassifier, LoadError> {
        self.object
            .program_mut(program)
            .and_then(|program| program.try_into().ok())
            .ok_or(LoadError::NoProgram { program })
    }
}

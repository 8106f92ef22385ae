//! Capabilities of tasks: Docker's default set less `CAP_MKNOD`, changed as the spec says, for root; none for other
//! users. No device cgroup guards the host's devices, so a task that did not ask for it must not be able to make a node
//! for one.

use mesh_core::spec::ContainerOptions;
use rustix::thread::{
    CapabilitySet, CapabilitySets, capability_is_in_bounding_set, clear_ambient_capability_set,
    remove_capability_from_bounding_set, set_capabilities,
};

use super::{SetupError, step};

/// Capabilities of a task's root when the spec names none.
const DEFAULT: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETFCAP)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::SYS_CHROOT)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::AUDIT_WRITE);

/// Highest number that any kernel could have (they are bits of a u64).
const LAST: u32 = 63;

/// The capabilities that a task's root has, by Docker's rules: what is added counts more than what is dropped, except
/// that `ALL` gives all but those dropped by name.
pub fn of_task(options: &ContainerOptions) -> Result<CapabilitySet, SetupError> {
    let (all_added, added) = named(&options.capability_add)?;
    let (all_dropped, dropped) = named(&options.capability_drop)?;
    Ok(match (all_added, all_dropped) {
        (true, _) => CapabilitySet::all() - dropped,
        (false, true) => added,
        (false, false) => (DEFAULT - dropped) | added,
    })
}

/// Whether `ALL` is among the names, and the others as a set.
fn named(names: &[String]) -> Result<(bool, CapabilitySet), SetupError> {
    let (mut all, mut set) = (false, CapabilitySet::empty());
    for name in names {
        let plain = name.strip_prefix("CAP_").unwrap_or(name);
        let unknown = || SetupError::NoCapability { name: name.clone() };
        match plain {
            "ALL" => all = true,
            plain => set |= CapabilitySet::from_name(plain).ok_or_else(unknown)?,
        }
    }
    Ok((all, set))
}

/// Drops all others from the bounding set, so that no program of the image can gain them. Needs
/// `CAP_SETPCAP`, hence comes before the change of user.
pub fn drop_from_bounding_set(kept: CapabilitySet) -> Result<(), SetupError> {
    let others = (0..=LAST).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    for capability in others.filter(|capability| !kept.contains(*capability)) {
        // EINVAL: this kernel does not know so many.
        if capability_is_in_bounding_set(capability) == Ok(true) {
            remove_capability_from_bounding_set(capability).map_err(step("drop a capability"))?;
        }
    }
    Ok(())
}

/// Drops what the process has now; a root keeps those in `kept` as far as this host has them.
pub fn drop_from_process(kept: CapabilitySet, root: bool) -> Result<(), SetupError> {
    clear_ambient_capability_set().map_err(step("drop ambient capabilities"))?;
    let permitted = rustix::thread::capabilities(None).map_err(step("read capabilities"))?.permitted;
    let left = if root { kept & permitted } else { CapabilitySet::empty() };
    let sets = CapabilitySets { effective: left, permitted: left, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets).map_err(step("set capabilities"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(add: &[&str], drop: &[&str]) -> CapabilitySet {
        let names = |names: &[&str]| names.iter().copied().map(str::to_owned).collect();
        let (capability_add, capability_drop) = (names(add), names(drop));
        of_task(&ContainerOptions { capability_add, capability_drop, ..ContainerOptions::default() })
            .expect("known")
    }

    #[test]
    fn added_and_dropped_as_docker_does() {
        let admin = CapabilitySet::NET_ADMIN;
        assert_eq!(set(&[], &[]), DEFAULT);
        assert_eq!(set(&["CAP_NET_ADMIN"], &["KILL"]), (DEFAULT - CapabilitySet::KILL) | admin);
        assert_eq!(set(&["CAP_NET_ADMIN"], &["ALL"]), admin);
        assert_eq!(set(&["ALL"], &["CAP_NET_ADMIN"]), CapabilitySet::all() - admin);
        assert_eq!(set(&[], &["ALL"]), CapabilitySet::empty());
    }
}

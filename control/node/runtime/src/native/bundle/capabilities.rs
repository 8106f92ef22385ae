//! The capabilities of a task. See capabilities(7).

use mesh_model::spec::ContainerOptions;
use rustix::thread::CapabilitySet;

use crate::error::RuntimeError;

/// Docker's default capabilities.
pub const DEFAULT: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::MKNOD)
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETFCAP)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::SYS_CHROOT)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::AUDIT_WRITE);

/// Returns the task's capability bounding set. Fails if a capability name is unknown.
///
/// A privileged task gets every capability. As in Docker, a capability that is both added and dropped by name is
/// granted. Adding `ALL` grants every capability except those dropped by name.
pub fn of_task(options: &ContainerOptions) -> Result<CapabilitySet, RuntimeError> {
    let (all_added, added) = parse(&options.capability_add)?;
    let (all_dropped, dropped) = parse(&options.capability_drop)?;
    Ok(match (all_added, all_dropped) {
        _ if options.privileged => CapabilitySet::all(),
        (true, _) => CapabilitySet::all() - dropped,
        (false, true) => added,
        (false, false) => (DEFAULT - dropped) | added,
    })
}

/// Parses capability names. Returns a flag that is `true` if `names` contains `ALL`, together with the set of all other
/// capabilities in `names`.
fn parse(names: &[String]) -> Result<(bool, CapabilitySet), RuntimeError> {
    let (mut all, mut set) = (false, CapabilitySet::empty());
    for name in names {
        let unknown = || RuntimeError::Invalid {
            field: "capability",
            reason: format!("{name:?}"),
        };
        match name.trim_start_matches("CAP_") {
            "ALL" => all = true,
            name => set |= CapabilitySet::from_name(name).ok_or_else(unknown)?,
        }
    }
    Ok((all, set))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(add: &[&str], drop: &[&str]) -> CapabilitySet {
        let names = |names: &[&str]| names.iter().copied().map(str::to_owned).collect();
        let (capability_add, capability_drop) = (names(add), names(drop));
        of_task(&ContainerOptions {
            capability_add,
            capability_drop,
            ..ContainerOptions::default()
        })
        .expect("known")
    }

    #[test]
    fn capabilities_are_added_and_dropped_as_in_docker() {
        let admin = CapabilitySet::NET_ADMIN;
        assert_eq!(set(&[], &[]), DEFAULT);
        assert_eq!(
            set(&["CAP_NET_ADMIN"], &["KILL"]),
            (DEFAULT - CapabilitySet::KILL) | admin
        );
        assert_eq!(set(&["CAP_NET_ADMIN"], &["ALL"]), admin);
        assert_eq!(set(&["ALL"], &["CAP_NET_ADMIN"]), CapabilitySet::all() - admin);
        assert_eq!(set(&[], &["ALL"]), CapabilitySet::empty());
    }
}

//! Converts a seccomp profile in [Docker's format](https://docs.docker.com/engine/security/seccomp/) to the OCI format.
//!
//! In Docker's format, a rule can have conditions. For example, a rule can allow a system call only if the container
//! has a certain capability.

use mesh_model::spec::{ContainerOptions, Seccomp};
use oci_spec::runtime::{Arch, LinuxSeccomp};
use rustix::thread::CapabilitySet;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::capabilities;
use crate::error::RuntimeError;

/// The default seccomp profile, an allow list. The `parity` integration test compares it with the profile of a Docker
/// Engine.
const DEFAULT_PROFILE: &str = include_str!("seccomp.json");

/// The Go name (`GOARCH`) of this machine's architecture, and the system call ABIs that its kernel supports. The native
/// ABI comes first.
#[cfg(target_arch = "x86_64")]
const ARCH: (&str, &[Arch]) = (
    "amd64",
    &[Arch::ScmpArchX86_64, Arch::ScmpArchX86, Arch::ScmpArchX32],
);
#[cfg(target_arch = "aarch64")]
const ARCH: (&str, &[Arch]) = ("arm64", &[Arch::ScmpArchAarch64, Arch::ScmpArchArm]);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Profile {
    arch_map: Option<Value>,
    syscalls: Option<Vec<Rule>>,
    #[serde(flatten)]
    oci: LinuxSeccomp,
}

#[derive(Deserialize)]
struct Rule {
    /// Older spelling of `names`, for a single system call.
    name: Option<String>,
    includes: Option<Conditions>,
    excludes: Option<Conditions>,
    #[serde(flatten)]
    oci: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Conditions {
    caps: Option<Vec<String>>,
    arches: Option<Vec<String>>,
    min_kernel: Option<String>,
}

impl Conditions {
    /// Returns one boolean per condition of a seccomp rule, which is `true` if the condition is met. Each condition
    /// requires a capability, an architecture or a minimum kernel version.
    ///
    /// `held` is the task's capability set, and `kernel` is the kernel's release string.
    fn evaluate(self, held: CapabilitySet, kernel: &str) -> impl Iterator<Item = bool> {
        let version = |text: &str| {
            text.split(['.', '-'])
                .take(2)
                .map(|part| part.parse().ok())
                .collect()
        };
        let is_recent = |minimum: String| Vec::<Option<u32>>::ge(&version(kernel), &version(&minimum));
        let is_held = move |name: String| {
            CapabilitySet::from_name(name.trim_start_matches("CAP_")).is_some_and(|bit| held.contains(bit))
        };
        let arches = self.arches.filter(|names| !names.is_empty());
        let others = [
            arches.map(|names| names.iter().any(|name| name == ARCH.0)),
            self.min_kernel.map(is_recent),
        ];
        self.caps
            .into_iter()
            .flatten()
            .map(is_held)
            .chain(others.into_iter().flatten())
    }
}

/// Returns the task's system call filter, or `None` if it is unconfined. Fails if a custom profile is invalid.
pub fn filter(options: &ContainerOptions) -> Result<Option<LinuxSeccomp>, RuntimeError> {
    let profile = match &options.security.seccomp {
        Seccomp::Unconfined => return Ok(None),
        Seccomp::Default if options.privileged => return Ok(None),
        Seccomp::Default => DEFAULT_PROFILE,
        Seccomp::Custom(profile) => profile,
    };
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let filter = convert(profile, capabilities::of_task(options)?, &kernel);
    filter.map(Some).map_err(|error| RuntimeError::Invalid {
        field: "seccomp profile",
        reason: error.to_string(),
    })
}

fn convert(profile: &str, held: CapabilitySet, kernel: &str) -> serde_json::Result<LinuxSeccomp> {
    let Profile {
        arch_map,
        syscalls,
        oci: mut filter,
    } = serde_json::from_str(profile)?;
    if arch_map.is_some() {
        filter.set_architectures(Some(ARCH.1.to_vec()));
    }
    let mut rules = Vec::new();
    for Rule {
        name,
        includes,
        excludes,
        mut oci,
    } in syscalls.unwrap_or_default()
    {
        if includes
            .unwrap_or_default()
            .evaluate(held, kernel)
            .all(|holds| holds)
            && !excludes
                .unwrap_or_default()
                .evaluate(held, kernel)
                .any(|holds| holds)
        {
            oci.extend(name.map(|name| ("names".to_owned(), vec![name].into())));
            rules.push(serde_json::from_value(oci.into())?);
        }
    }
    filter.set_syscalls(Some(rules));
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(profile: &str, held: CapabilitySet) -> Vec<String> {
        let filter = convert(profile, held, "6.12.1-amd64").unwrap();
        filter
            .syscalls()
            .iter()
            .flatten()
            .flat_map(|rule| rule.names().clone())
            .collect()
    }

    #[test]
    fn seccomp_rules_apply_only_if_conditions_are_met() {
        let profile = r#"{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [
            {"name": "plain", "action": "SCMP_ACT_ALLOW", "args": null, "includes": {}, "excludes": {}},
            {"names": ["admin"], "action": "SCMP_ACT_ALLOW", "includes": {"caps": ["CAP_SYS_ADMIN"]}},
            {"names": ["user"], "action": "SCMP_ACT_ALLOW", "excludes": {"caps": ["CAP_SYS_ADMIN"]}},
            {"names": ["foreign"], "action": "SCMP_ACT_ALLOW", "includes": {"arches": ["s390x"]}},
            {"names": ["old"], "action": "SCMP_ACT_ALLOW", "includes": {"minKernel": "6.8"}},
            {"names": ["new"], "action": "SCMP_ACT_ALLOW", "includes": {"minKernel": "6.13"}}]}"#;
        assert_eq!(names(profile, CapabilitySet::empty()), ["plain", "user", "old"]);
        assert_eq!(
            names(profile, CapabilitySet::SYS_ADMIN),
            ["plain", "admin", "old"]
        );
    }

    #[test]
    fn seccomp_profile_without_default_action_is_rejected() {
        assert!(convert(r#"{"syscalls": []}"#, CapabilitySet::empty(), "6.6").is_err());
    }
}

//! Resource limits of a task as values for files of its cgroup.

use mesh_core::spec::Resources;

/// Period over which CPU time is handed out, in microseconds (the kernel's and Docker's default).
const CPU_PERIOD_US: u64 = 100_000;
/// The least quota the kernel takes, in microseconds.
const CPU_QUOTA_MIN_US: u64 = 1_000;

/// What limits a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Controller {
    /// CPU time.
    Cpu,
    /// Memory.
    Memory,
    /// Number of processes and threads.
    Pids,
    /// What is read from disks and written to them.
    Io,
}

impl Controller {
    /// All that tasks need.
    pub const ALL: [Self; 4] = [Self::Cpu, Self::Memory, Self::Pids, Self::Io];

    /// Those that have to be there for the kernel to count what a task uses; it always counts CPU time.
    pub const ACCOUNTING: [Self; 3] = [Self::Memory, Self::Pids, Self::Io];

    /// Its name in the kernel.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Pids => "pids",
            Self::Io => "io",
        }
    }

    /// Its name in hierarchies of the first version.
    pub fn legacy_name(self) -> &'static str {
        if self == Self::Io { "blkio" } else { self.name() }
    }
}

/// One limit, for either version of cgroups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// What enforces it.
    pub controller: Controller,
    /// File and value in the unified hierarchy.
    pub unified: (&'static str, String),
    /// Files and values in a hierarchy of the first version.
    pub legacy: Vec<(&'static str, String)>,
}

/// The limits that these resources ask for; zero is no limit.
pub fn limits(resources: &Resources) -> Vec<Limit> {
    let mut found = Vec::new();
    let amounts = resources.limits;
    if amounts.nano_cpus > 0 {
        let quota = u128::from(amounts.nano_cpus) * u128::from(CPU_PERIOD_US) / 1_000_000_000;
        let quota = u64::try_from(quota).unwrap_or(u64::MAX).max(CPU_QUOTA_MIN_US);
        found.push(Limit {
            controller: Controller::Cpu,
            unified: ("cpu.max", format!("{quota} {CPU_PERIOD_US}")),
            legacy: vec![
                ("cpu.cfs_period_us", CPU_PERIOD_US.to_string()),
                ("cpu.cfs_quota_us", quota.to_string()),
            ],
        });
    }
    if amounts.memory_bytes > 0 {
        let bytes = amounts.memory_bytes.to_string();
        found.push(Limit {
            controller: Controller::Memory,
            unified: ("memory.max", bytes.clone()),
            legacy: vec![("memory.limit_in_bytes", bytes)],
        });
    }
    if resources.pids_limit > 0 {
        let count = resources.pids_limit.to_string();
        found.push(Limit {
            controller: Controller::Pids,
            unified: ("pids.max", count.clone()),
            legacy: vec![("pids.max", count)],
        });
    }
    found
}

#[cfg(test)]
mod tests {
    use mesh_core::spec::ResourceAmount;

    use super::*;

    #[test]
    fn limits_become_files_and_zero_sets_nothing() {
        assert_eq!(limits(&Resources::default()), []);
        let amounts = ResourceAmount { nano_cpus: 1_500_000_000, memory_bytes: 64 << 20 };
        let all = limits(&Resources { limits: amounts, pids_limit: 10, ..Resources::default() });
        let unified: Vec<_> = all.iter().map(|limit| limit.unified.clone()).collect();
        let text = |file, value: &str| (file, value.to_owned());
        assert_eq!(
            unified,
            [text("cpu.max", "150000 100000"), text("memory.max", "67108864"), text("pids.max", "10")]
        );
        assert_eq!(all[0].legacy, [text("cpu.cfs_period_us", "100000"), text("cpu.cfs_quota_us", "150000")]);
        let tiny = ResourceAmount { nano_cpus: 1, memory_bytes: 0 };
        let least = limits(&Resources { limits: tiny, ..Resources::default() });
        assert_eq!(least[0].unified.1, "1000 100000", "the kernel refuses less");
    }
}

//! Flags for CPU, memory and process limits and reservations.

use clap::Args;
use mesh_api::engine::service::{ResourceAmount, Resources};

use crate::parse::units;

/// Flags for the resource limits and reservations of each task.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Resources")]
pub struct ResourceFlags {
    /// Limit the number of CPUs per task, such as 0.5
    #[arg(long, value_name = "CPUS", value_parser = units::cpus)]
    limit_cpu: Option<i64>,
    /// Limit the memory per task, in bytes or with a unit, such as 64m
    #[arg(long, value_name = "BYTES", value_parser = units::memory)]
    limit_memory: Option<i64>,
    /// Limit the number of processes per task (0 = half of the node's limit)
    #[arg(long, value_name = "NUMBER")]
    limit_pids: Option<i64>,
    /// Reserve a number of CPUs per task, such as 0.5
    #[arg(long, value_name = "CPUS", value_parser = units::cpus)]
    reserve_cpu: Option<i64>,
    /// Reserve memory per task, in bytes or with a unit, such as 64m
    #[arg(long, value_name = "BYTES", value_parser = units::memory)]
    reserve_memory: Option<i64>,
}

impl ResourceFlags {
    /// Applies the flags to the resources of a task.
    pub fn apply(&self, resources: &mut Option<Resources>) {
        let limits_given =
            self.limit_cpu.is_some() || self.limit_memory.is_some() || self.limit_pids.is_some();
        if limits_given {
            let limits = resources.get_or_insert_default().limits.get_or_insert_default();
            set(&mut limits.nano_cpus, self.limit_cpu);
            set(&mut limits.memory_bytes, self.limit_memory);
            set(&mut limits.pids, self.limit_pids);
        }
        if self.reserve_cpu.is_some() || self.reserve_memory.is_some() {
            let reserved: &mut ResourceAmount = resources
                .get_or_insert_default()
                .reservations
                .get_or_insert_default();
            set(&mut reserved.nano_cpus, self.reserve_cpu);
            set(&mut reserved.memory_bytes, self.reserve_memory);
        }
    }
}

fn set(field: &mut i64, value: Option<i64>) {
    *field = value.unwrap_or(*field);
}

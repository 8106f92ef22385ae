//! Flags for the mode of a service and its number of tasks.

use clap::{Args, ValueEnum};
use mesh_api::engine::service::{Global, Replicated, ReplicatedJob, ServiceMode, ServiceSpec};

use crate::error::CliError;

/// The service mode, which determines how many tasks a service has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Run the number of tasks set by --replicas
    Replicated,
    /// Run one task on each eligible node
    Global,
    /// Run the number of tasks set by --replicas to completion
    ReplicatedJob,
    /// Run one task to completion on each eligible node
    GlobalJob,
}

impl Mode {
    /// Converts the service mode to its API representation. A replicated service gets one replica.
    pub fn to_spec(self) -> ServiceMode {
        let none = ServiceMode::default();
        match self {
            Self::Replicated => ServiceMode {
                replicated: Some(Replicated { replicas: Some(1) }),
                ..none
            },
            Self::Global => ServiceMode {
                global: Some(Global {}),
                ..none
            },
            Self::ReplicatedJob => ServiceMode {
                replicated_job: Some(ReplicatedJob::default()),
                ..none
            },
            Self::GlobalJob => ServiceMode {
                global_job: Some(Global {}),
                ..none
            },
        }
    }
}

/// Flags for the number of tasks.
#[derive(Debug, Default, Args)]
pub struct ScaleFlags {
    /// Number of tasks. For a job, the number of tasks that must complete [default: 1]
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    replicas: Option<u64>,
    /// Number of job tasks to run concurrently [default: equal to --replicas]
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    max_concurrent: Option<u64>,
    /// Maximum number of tasks per node (0 = unlimited)
    #[arg(long, value_name = "NUMBER")]
    replicas_max_per_node: Option<u64>,
}

impl ScaleFlags {
    /// Applies the flags that are set to the service spec. Fails if a flag does not apply to the service's mode.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        let mode = spec.mode.get_or_insert_with(|| Mode::Replicated.to_spec());
        if let Some(replicas) = self.replicas {
            set_replicas(mode, replicas, "replicas")?;
        }
        if let Some(max) = self.max_concurrent {
            let only = || usage("max-concurrent can only be used with replicated-job mode");
            mode.replicated_job.as_mut().ok_or_else(only)?.max_concurrent = Some(max);
        }
        if let Some(max) = self.replicas_max_per_node {
            if max > 0 && (mode.global.is_some() || mode.global_job.is_some()) {
                return Err(replicated_only_error("replicas-max-per-node"));
            }
            spec.task_template.placement.get_or_insert_default().max_replicas = max;
        }
        Ok(())
    }
}

/// Sets the number of replicas, or the total completions of a replicated job. For a global mode, returns a usage error
/// that names `flag`.
pub fn set_replicas(mode: &mut ServiceMode, replicas: u64, flag: &str) -> Result<(), CliError> {
    match (&mut mode.replicated, &mut mode.replicated_job) {
        (Some(replicated), _) => replicated.replicas = Some(replicas),
        (None, Some(job)) => {
            job.total_completions = Some(replicas);
            job.max_concurrent = job.max_concurrent.or(Some(replicas));
        }
        (None, None) => return Err(replicated_only_error(flag)),
    }
    Ok(())
}

/// Returns the usage error for using `flag` with a global service or global job.
fn replicated_only_error(flag: &str) -> CliError {
    usage(&format!(
        "{flag} can only be used with replicated or replicated-job mode"
    ))
}

fn usage(text: &str) -> CliError {
    CliError::Usage(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(mode: &ServiceMode, flags: &ScaleFlags) -> Result<ServiceMode, String> {
        let mut spec = ServiceSpec {
            mode: Some(mode.clone()),
            ..ServiceSpec::default()
        };
        flags.apply(&mut spec).map_err(|error| error.to_string())?;
        Ok(spec.mode.unwrap())
    }

    fn job(max_concurrent: Option<u64>, total_completions: Option<u64>) -> ServiceMode {
        let job = ReplicatedJob {
            max_concurrent,
            total_completions,
        };
        ServiceMode {
            replicated_job: Some(job),
            ..ServiceMode::default()
        }
    }

    #[test]
    fn concurrency_limit_of_job_is_replica_count_by_default() {
        let ten = ScaleFlags {
            replicas: Some(10),
            ..ScaleFlags::default()
        };
        assert_eq!(
            changed(&Mode::ReplicatedJob.to_spec(), &ten),
            Ok(job(Some(10), Some(10)))
        );
        let two = ScaleFlags {
            replicas: Some(10),
            max_concurrent: Some(2),
            ..ScaleFlags::default()
        };
        assert_eq!(
            changed(&Mode::ReplicatedJob.to_spec(), &two),
            Ok(job(Some(2), Some(10)))
        );
        assert_eq!(
            changed(&job(Some(3), Some(5)), &ten),
            Ok(job(Some(3), Some(10))),
            "an existing max-concurrent value must be kept"
        );
        assert_eq!(
            changed(&Mode::ReplicatedJob.to_spec(), &ScaleFlags::default()),
            Ok(job(None, None))
        );
    }

    #[test]
    fn scaling_flags_are_rejected_if_service_mode_does_not_support_them() {
        let replicas = ScaleFlags {
            replicas: Some(2),
            ..ScaleFlags::default()
        };
        let at_once = ScaleFlags {
            max_concurrent: Some(2),
            ..ScaleFlags::default()
        };
        let per_node = ScaleFlags {
            replicas_max_per_node: Some(2),
            ..ScaleFlags::default()
        };
        for (mode, flags, expected) in [
            (
                Mode::Global,
                &replicas,
                "replicas can only be used with replicated or replicated-job mode",
            ),
            (
                Mode::GlobalJob,
                &replicas,
                "replicas can only be used with replicated or",
            ),
            (
                Mode::Replicated,
                &at_once,
                "max-concurrent can only be used with replicated-job mode",
            ),
            (
                Mode::GlobalJob,
                &at_once,
                "max-concurrent can only be used with replicated-job mode",
            ),
            (
                Mode::Global,
                &per_node,
                "replicas-max-per-node can only be used with replicated or",
            ),
        ] {
            let message = changed(&mode.to_spec(), flags).unwrap_err();
            assert!(message.starts_with(expected), "{mode:?}: {message}");
        }
    }
}

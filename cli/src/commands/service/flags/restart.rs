//! The `--restart-*` flags.

use clap::Args;
use mesh_api::engine::service::RestartPolicy;

use crate::parse::units;

/// Flags for the restart policy of a service's tasks.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Restart")]
pub struct RestartFlags {
    /// Restart a task when this condition is met [default: any]
    #[arg(id = "restart-condition", long = "restart-condition", value_name = "CONDITION", value_parser = ["none", "on-failure", "any"])]
    condition: Option<String>,
    /// Delay between restart attempts (ns|us|ms|s|m|h) [default: 5s]
    #[arg(id = "restart-delay", long = "restart-delay", value_name = "DURATION", value_parser = units::duration)]
    delay: Option<i64>,
    /// Maximum number of restarts before giving up (0 = unlimited)
    #[arg(
        id = "restart-max-attempts",
        long = "restart-max-attempts",
        value_name = "NUMBER"
    )]
    max_attempts: Option<u64>,
    /// Time window in which restarts count towards --restart-max-attempts (ns|us|ms|s|m|h)
    #[arg(id = "restart-window", long = "restart-window", value_name = "DURATION", value_parser = units::duration)]
    window: Option<i64>,
}

impl RestartFlags {
    /// Applies the flags to the restart policy of a task.
    pub fn apply(&self, policy: &mut Option<RestartPolicy>) {
        let timed = self.delay.is_some() || self.window.is_some();
        if self.condition.is_none() && self.max_attempts.is_none() && !timed {
            return;
        }
        let policy = policy.get_or_insert_default();
        if let Some(condition) = &self.condition {
            policy.condition.clone_from(condition);
        }
        policy.delay = self.delay.or(policy.delay);
        policy.max_attempts = self.max_attempts.or(policy.max_attempts);
        policy.window = self.window.or(policy.window);
    }
}

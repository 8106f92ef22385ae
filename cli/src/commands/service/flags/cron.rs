//! The `--schedule` flags.

use clap::Args;
use mesh_api::engine::service::ServiceSpec;
use mesh_api::label::{SCHEDULE, SCHEDULE_MISSED, SCHEDULE_OVERLAP, SCHEDULE_TIMEOUT, SCHEDULE_TIMEZONE};

/// Flags for a job that runs on a schedule.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Schedule")]
pub struct ScheduleFlags {
    /// Run the job at the times of a cron expression, such as '0 3 * * *' or '@hourly'. With 'manual', only 'meshctl
    /// service run' starts the job
    #[arg(long, value_name = "CRON|manual")]
    pub(super) schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin [default: UTC]
    #[arg(long = "schedule-timezone", value_name = "ZONE")]
    timezone: Option<String>,
    /// Stop a run after this time and count it as failed (s|m|h) (0 = unlimited)
    #[arg(id = "schedule-timeout", long = "schedule-timeout", value_name = "DURATION")]
    timeout: Option<String>,
    /// Action when a run is due before the previous run has ended [default: wait]
    #[arg(long = "schedule-overlap", value_name = "ACTION", value_parser = ["wait", "skip", "replace"])]
    overlap: Option<String>,
    /// Action when runs could not start within a minute of their time [default: run-once]
    #[arg(long = "schedule-missed", value_name = "ACTION", value_parser = ["run-once", "skip"])]
    missed: Option<String>,
}

impl ScheduleFlags {
    /// Sets the label of each flag that is present.
    pub fn apply(&self, spec: &mut ServiceSpec) {
        for (key, value) in [
            (SCHEDULE, &self.schedule),
            (SCHEDULE_TIMEZONE, &self.timezone),
            (SCHEDULE_TIMEOUT, &self.timeout),
            (SCHEDULE_OVERLAP, &self.overlap),
            (SCHEDULE_MISSED, &self.missed),
        ] {
            spec.labels
                .extend(value.clone().map(|value| (key.to_owned(), value)));
        }
    }
}

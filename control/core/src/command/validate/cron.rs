//! Validation of the labels of scheduled jobs.

use mesh_model::label::{SCHEDULE, SCHEDULE_TIMEOUT, Schedule};
use mesh_model::spec::ServiceSpec;
use mesh_model::time::Timestamp;

use super::{Checked, duration, require};
use crate::leader::orchestrate::timetable::time_after;

/// The start of 2026. A schedule must have a time under current daylight saving rules.
const RECENT: Timestamp = Timestamp(1_767_225_600_000_000_000);

pub(super) fn check(spec: &ServiceSpec) -> Checked {
    let (values, field) = (spec.labels.parsed(), format!("label {SCHEDULE}"));
    let Some(schedule) = &values.schedule else {
        let reason = format!("requires the label {SCHEDULE}, such as --schedule '0 3 * * *'");
        let mut options = spec.labels.keys().filter(|key| key.starts_with(SCHEDULE));
        return options.try_for_each(|key| require(false, &format!("label {key}"), &reason));
    };
    let reason =
        "only a job can have a schedule; create the service with the mode replicated-job or global-job";
    require(spec.mode.is_job(), &field, reason)?;
    let matches = *schedule == Schedule::Manual || time_after(values, RECENT).is_some();
    require(
        matches,
        &field,
        "no date matches; use `manual` for a job that runs only on request",
    )?;
    duration(
        values.run_timeout.unwrap_or_default(),
        &format!("label {SCHEDULE_TIMEOUT}"),
    )
}

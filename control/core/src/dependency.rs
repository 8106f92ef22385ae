//! Dependencies between services, as set by the [`DEPENDS_ON`](label::DEPENDS_ON) label.
//!
//! `orchestrate/dependencies.rs` enforces them.

use std::fmt;

use crate::label::{self, LabelError, Labels};
use crate::name::Name;
use crate::text::excerpt;

/// A service that must reach a state before another service starts or is updated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    pub service: Name,
    pub condition: Condition,
}

/// The state that a service must reach before the services that depend on it can start. Tasks with an outdated spec are
/// ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The process of a task has started.
    Started,
    /// A task is running, and passes its health check if it has one.
    Healthy,
    /// The job has completed successfully. For a service that is not a job, one task has exited with status 0.
    Completed,
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Started => "started",
            Self::Healthy => "healthy",
            Self::Completed => "completed",
        })
    }
}

/// Parses the [`DEPENDS_ON`](label::DEPENDS_ON) label. Returns an empty list if it is absent, and fails if an entry is
/// not `SERVICE` or `SERVICE:CONDITION`.
pub fn parse(labels: &Labels) -> Result<Vec<Dependency>, LabelError> {
    let entry = |text: &str| {
        let (service, condition) = text.split_once(':').unwrap_or((text, "started"));
        let conditions = [Condition::Started, Condition::Healthy, Condition::Completed];
        let condition = conditions.into_iter().find(|known| known.to_string() == condition)?;
        Some(Dependency { service: service.parse().ok()?, condition })
    };
    label::list(labels, label::DEPENDS_ON)
        .map(|text| entry(text).ok_or_else(|| LabelError::Dependency { text: excerpt(text) }))
        .collect()
}

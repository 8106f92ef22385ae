//! Load-balancing options of a service.
//!
//! The options are service labels, so changing them does not replace any task. They reach the nodes in
//! [`ServiceView`](crate::assignment::ServiceView), and `control/node/agent/src/desired_network.rs` passes them to the
//! dataplane.

use minicbor::{Decode, Encode};

use crate::label::Labels;

/// Service label that selects the load-balancing algorithm: round robin, a consistent hash of the flow, or the task
/// with fewer connections out of two candidates.
///
/// - Values: `rr`, `maglev`, `least`
/// - Default: Round robin. Published ports hash UDP flows, and hash TCP connections above about 100 per second
pub const METHOD: &str = "mesh.lb";

/// Service label that sends all connections from one client IP address to the same task.
///
/// - Values: `client-ip`, `none`
/// - Default: `none`
pub const AFFINITY: &str = "mesh.affinity";

/// Service label that makes each node send the service's traffic only to tasks on that node, as long as one of those
/// tasks is healthy. It has no effect during a canary update.
///
/// - Values: `local`, `none`
/// - Default: `none`
pub const PREFER: &str = "mesh.prefer";

/// The load-balancing options parsed from a service's labels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Balancing {
    /// The load-balancing algorithm. `None` lets the dataplane choose.
    #[n(0)]
    pub method: Option<Method>,
    /// Whether all flows from one client IP address go to the same task.
    #[n(1)]
    pub affinity: bool,
    /// Whether a node sends the service's traffic only to tasks on that node, as long as one of those tasks is healthy.
    #[n(2)]
    pub prefer_local: bool,
}

/// The share of traffic that the new version of a service receives during a canary update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Canary {
    /// Version number of the service's new spec. Tasks with this `spec_version` are the canary tasks.
    #[n(0)]
    pub spec_version: u64,
    /// The percentage of new flows that go to the new version, from 1 to 99. It is 0 while a version that has failed
    /// its analysis is being rolled back.
    #[n(1)]
    pub percent: u8,
}

/// A load-balancing algorithm, which selects the task for a new flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Method {
    /// Selects each task in turn.
    #[n(0)]
    RoundRobin,
    /// Selects a task by a consistent hash of the flow.
    #[n(1)]
    Maglev,
    /// Compares two candidate tasks and selects the one with fewer connections.
    #[n(2)]
    LeastConnections,
}

/// The error returned when a load-balancing label has an unsupported value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be one of: {}", choices.join(", "))]
pub struct UnknownChoice {
    pub label: &'static str,
    /// The values that the label accepts.
    pub choices: Vec<&'static str>,
}

impl Balancing {
    /// Parses the options from a service's labels. Fails if a label has an unsupported value.
    pub fn of(labels: &Labels) -> Result<Self, UnknownChoice> {
        let methods =
            [("rr", Method::RoundRobin), ("maglev", Method::Maglev), ("least", Method::LeastConnections)];
        Ok(Self {
            method: choice(labels, METHOD, &methods)?,
            affinity: choice(labels, AFFINITY, &[("client-ip", true), ("none", false)])?.unwrap_or_default(),
            prefer_local: choice(labels, PREFER, &[("local", true), ("none", false)])?.unwrap_or_default(),
        })
    }
}

fn choice<T: Copy>(
    labels: &Labels,
    label: &'static str,
    choices: &[(&'static str, T)],
) -> Result<Option<T>, UnknownChoice> {
    let Some(text) = labels.get(label) else { return Ok(None) };
    match choices.iter().find(|(name, _)| name == text) {
        Some((_, value)) => Ok(Some(*value)),
        None => Err(UnknownChoice { label, choices: choices.iter().map(|(name, _)| *name).collect() }),
    }
}

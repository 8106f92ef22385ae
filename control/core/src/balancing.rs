//! How a service wants its new flows to be dealt among its tasks. It says so by labels, and no task is replaced for it.

use serde::{Deserialize, Serialize};

use crate::label::Labels;

/// The label that names a [`Method`]: `rr`, `maglev` or `least`.
pub const METHOD: &str = "mesh.lb";
/// The label that keeps a client with one task: `client-ip` or `none`.
pub const AFFINITY: &str = "mesh.affinity";
/// The label that has a node send to its own tasks while any serves: `local` or `none`.
pub const PREFER: &str = "mesh.prefer";

/// What the labels say.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balancing {
    /// `None` leaves it to the dataplane.
    pub method: Option<Method>,
    /// Flows from one address go to one task.
    pub affinity: bool,
    /// A node sends to its own tasks while any serves.
    pub prefer_local: bool,
}

/// The share that the new version of a service gets, until its update is told to go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    /// The `spec_version` of its tasks.
    pub spec_version: u64,
    /// Their share of new flows, 1 to 99.
    pub percent: u8,
}

/// A way to choose a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Method {
    /// One after the other.
    RoundRobin,
    /// By a consistent hash of the flow.
    Maglev,
    /// Of two the one with fewer connections.
    LeastConnections,
}

/// A label with a value that it cannot have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("give one of {}", choices.join(", "))]
pub struct UnknownChoice {
    /// The label.
    pub label: &'static str,
    /// The values that it can have.
    pub choices: Vec<&'static str>,
}

impl Balancing {
    /// Reads a service's labels.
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

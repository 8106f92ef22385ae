//! Finds the networks that have no address left for a task.

use std::collections::BTreeSet;

use mesh_api::status::Severity::Warning;
use mesh_api::status::{Problem, ProblemKind as Kind, Subject, SubjectKind};
use mesh_core::store::Store;
use mesh_model::object::Network;

use crate::finding::Finding;

pub fn subject(network: &Network) -> Subject {
    SubjectKind::Network.named(&network.spec.name)
}

/// Returns one finding for each network that `findings` name as a cause. A full network in which no task waits is not
/// a problem.
pub fn full(store: &Store, findings: &[Finding]) -> Vec<Finding> {
    let causes: BTreeSet<_> = findings.iter().flat_map(|it| &it.causes).collect();
    let full = store
        .networks()
        .filter(|network| causes.contains(&subject(network)));
    full.map(|network| finding(network)).collect()
}

fn finding(network: &Network) -> Finding {
    let range = network.spec.ip_range.map_or(network.subnet, |range| range.cidr);
    let cause = format!("has no free address in {range}, and tasks wait for one");
    let next = "remove or scale down services in the network, or create it again with a larger subnet";
    Finding::cause(Problem::new(Kind::LimitReached, Warning, cause, next).of(subject(network)))
}

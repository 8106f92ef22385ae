//! Decides whether a load balancer should send clients to this node. [`crate::helpers::gateway`] adds the node's own
//! failures, and serves the result.
//!
//! Neither the managers nor the health of a service are inputs, because their failure would take all nodes out at once.

use mesh_model::assignment::{AssignmentSet, EndpointView};
use mesh_model::object::GATEWAY_NETWORK;
use mesh_proxy::gateway::protocol::Unready;

use crate::network::facts::LocalFacts;
use crate::network::reachability::{has_dead_tunnel, is_lost};

/// The state of the readiness URL, as far as the assignments and the probes determine it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readiness {
    /// The port that serves the URL in addition to the gateway's ports.
    pub port: Option<u16>,
    pub unready: Option<Unready>,
}

impl Readiness {
    pub(crate) fn of(set: &AssignmentSet, facts: &LocalFacts) -> Self {
        let is_public = |view: &&EndpointView| {
            view.network == GATEWAY_NETWORK || set.networks.get(&view.network).is_some_and(|it| it.ingress)
        };
        let mut tasks = set.endpoints.values().filter(is_public).peekable();
        let unready = if set.peers.get(&facts.node.id).is_some_and(|own| own.is_drained) {
            Some(Unready::Drained)
        } else if tasks.peek().is_some()
            && tasks.all(|it| is_lost(it, facts) || has_dead_tunnel(it, set, facts))
        {
            Some(Unready::Isolated)
        } else {
            None
        };
        Self {
            port: set.settings.readiness_port,
            unready,
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_dataplane::Reachability;
    use mesh_model::id::NodeId;

    use super::*;
    use crate::samples::{self, THERE};

    #[test]
    fn node_is_isolated_only_if_all_public_tasks_are_unreachable() {
        let mut set = samples::set();
        let there = NodeId::from_bits(THERE);
        let cut_off = LocalFacts {
            peers: [(there, Reachability::Lost)].into(),
            ..samples::facts()
        };
        assert_eq!(Readiness::of(&set, &cut_off).unready, None);
        set.endpoints = set
            .endpoints
            .into_iter()
            .filter(|(_, it)| it.node == there)
            .collect();
        assert_eq!(Readiness::of(&set, &cut_off).unready, Some(Unready::Isolated));
        assert_eq!(Readiness::of(&set, &samples::facts()).unready, None);
        set.endpoints.clear();
        assert_eq!(Readiness::of(&set, &cut_off).unready, None);
    }
}

//! Computes the load balancing weight of each backend from the weight of its node. During a canary update, the weight
//! also depends on the share of traffic that the new version should get.

use std::collections::{BTreeMap, BTreeSet};

use mesh_dataplane::desired::Endpoint;
use mesh_model::assignment::{AssignmentSet, EndpointView};
use mesh_model::label::DEFAULT_WEIGHT;
use mesh_model::object::EndpointId;

/// Sets the load balancing weight in `endpoints` for each of `backends`, which belong to one service in one network.
pub(crate) fn set_weights(
    set: &AssignmentSet,
    backends: &BTreeSet<u32>,
    endpoints: &mut BTreeMap<u32, Endpoint>,
) {
    let view = |id: &u32| set.endpoints.get(&EndpointId(*id));
    let weight = weigher(set, &backends.iter().filter_map(view).collect::<Vec<_>>());
    for id in backends {
        if let Some((endpoint, view)) = endpoints.get_mut(id).zip(view(id)) {
            endpoint.weight = weight(view);
        }
    }
}

/// Returns a function that computes the weight of each of `views`, which are the backends of one service.
///
/// During a canary update, the backends that run the new version together get the configured percentage of the traffic.
/// If all backends run the same version, the percentage is ignored.
pub(crate) fn weigher<'a>(
    set: &'a AssignmentSet,
    views: &[&EndpointView],
) -> impl Fn(&EndpointView) -> u64 + use<'a> {
    let canary = views
        .first()
        .and_then(|view| set.services.get(&view.service)?.canary);
    let is_new =
        move |view: &EndpointView| canary.is_some_and(|canary| canary.spec_version == view.spec_version);
    let of_node = |view: &EndpointView| {
        u64::from(
            set.peers
                .get(&view.node)
                .map_or(DEFAULT_WEIGHT, |node| node.weight),
        )
    };
    let sum = |new| {
        views
            .iter()
            .filter(|view| is_new(view) == new)
            .map(|view| of_node(view))
            .sum::<u64>()
    };
    let percent = canary.map_or(0, |canary| u64::from(canary.percent.min(100)));
    let (of_new, of_old) = (percent * sum(false), (100 - percent) * sum(true));
    move |view| of_node(view) * if is_new(view) { of_new } else { of_old }.max(1)
}

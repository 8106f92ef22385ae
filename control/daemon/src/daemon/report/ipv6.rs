//! Finds the reasons why this node's tasks cannot use IPv6, for `meshctl doctor`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use mesh_api::status::{Problem, ProblemKind, Severity};
use mesh_dataplane::desired::{self, DesiredState, IPV6_MTU_MIN, Location, PublishedPort};
use mesh_model::port::Protocol;
use mesh_problems::NodeReport;
use mesh_runtime::{netns, sockets};

/// Adds the findings to `report`. There are none unless IPv6 is on and some node has an IPv6 address.
pub(super) async fn check(state: &DesiredState, report: &mut NodeReport) {
    if state.node.ipv6.is_none() || !state.peer_addresses.iter().any(IpAddr::is_ipv6) {
        return;
    }
    if let Some(network) = state
        .networks
        .values()
        .find(|it| !it.internal && it.mtu < IPV6_MTU_MIN)
    {
        let cause = format!(
            "tasks on a network with an MTU of {} have no IPv6, which needs {IPV6_MTU_MIN}",
            network.mtu
        );
        let next = "raise the MTU of the node's uplinks, or see docs/concepts/ipv6.md";
        report
            .problems
            .push(Problem::new(ProblemKind::Ipv6, Severity::Advice, cause, next));
    }
    let mut ports_by_task = BTreeMap::<_, Vec<&PublishedPort>>::new();
    for port in state.published.iter().filter(|port| !port.loopback_only) {
        for endpoint in port.backends.iter().filter_map(|id| state.endpoints.get(id)) {
            if let Location::Local(local) = &endpoint.location
                && !local.is_translated
            {
                ports_by_task.entry(&local.netns).or_default().push(port);
            }
        }
    }
    for (path, ports) in ports_by_task {
        // A task that has just ended has no namespace any more.
        let listeners = netns::run_in(path, || Ok(sockets::listeners()))
            .await
            .unwrap_or_default();
        for port in ports {
            let protocol = if port.protocol == desired::Protocol::Udp {
                Protocol::Udp
            } else {
                Protocol::Tcp
            };
            let own = listeners
                .iter()
                .filter(|it| (it.protocol, it.port) == (protocol, port.target.get()));
            if sockets::is_ipv4_only(own.map(|it| it.address)) {
                report.ipv4_only.insert((port.service.clone(), port.target.get()));
            }
        }
    }
}

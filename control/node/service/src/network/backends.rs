//! Reads the backends that a node has applied, for `meshctl explain` and `meshctl route ls`.
//!
//! The agent chooses the backends (`network/desired_network.rs` in `mesh-agent`). This module only looks up the result
//! in the state of the dataplane and in the tables of the proxies.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use mesh_dataplane::Reachability;
use mesh_dataplane::desired::{DesiredState, EndpointId, KeptFor, Protocol, Vni};
use mesh_proxy::forward::{Role, Upstream};
use serde::{Deserialize, Serialize};

use crate::{NodeService, ServiceError};

/// A destination of new connections on a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Frontend {
    /// A VIP, or the address of a current or former task. `caller` is the address of the connecting task.
    Address {
        vni: Vni,
        address: Ipv4Addr,
        port: u16,
        udp: bool,
        caller: Option<IpAddr>,
    },
    Published {
        port: u16,
        udp: bool,
    },
    /// The routes of a service.
    Gateway {
        service: String,
    },
}

/// The tasks to which a node sends the new connections of one [`Frontend`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backends {
    /// The addresses of the tasks that receive new connections.
    pub addresses: Vec<IpAddr>,
    /// The addresses of the tasks that receive only sticky requests and retries.
    pub reserve: Vec<IpAddr>,
    /// Whether a proxy chooses the task. A proxy tries another task if it cannot connect.
    pub is_proxied: bool,
    /// The seconds for which the node still holds new connections that no task accepts, or 0.
    pub hold_seconds: u64,
}

/// A node's response to a list of frontends.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeBackends {
    /// The backends of each frontend, in the order of the request.
    pub frontends: Vec<Backends>,
    /// The numbers of the nodes that reply to this node's liveness probes.
    pub reachable_nodes: BTreeSet<IpAddr>,
}

/// Returns this node's backends of `frontends`. Fails if the node has not configured its network.
pub async fn local(node: &NodeService, frontends: Vec<Frontend>) -> Result<NodeBackends, ServiceError> {
    let dataplane = node.backend.dataplane()?;
    let unconfigured = || ServiceError::conflict("the node has not configured its network yet".to_owned());
    let state = dataplane.applied_state().ok_or_else(unconfigured)?;
    let mut found = Vec::new();
    for frontend in &frontends {
        found.push(match node.backend.upstream(frontend).await {
            Some(upstream) => of_proxy(&upstream),
            None => of_dataplane(&state, frontend).unwrap_or_default(),
        });
    }
    let probes = dataplane.probe_results().borrow().clone();
    let reachable = probes
        .iter()
        .filter(|(_, result)| result.reachability == Some(Reachability::Reachable));
    Ok(NodeBackends {
        frontends: found,
        reachable_nodes: reachable.map(|(node, _)| *node).collect(),
    })
}

/// Returns the seconds until a hold ends at `deadline`, in `CLOCK_MONOTONIC` nanoseconds, rounded up.
pub fn hold_seconds(deadline: Option<u64>) -> u64 {
    deadline
        .and_then(mesh_process::clock::time_until)
        .map_or(0, |left| left.as_secs() + 1)
}

fn of_proxy(upstream: &Upstream) -> Backends {
    let with = |role| {
        upstream
            .backends
            .iter()
            .filter(|it| it.role == role)
            .map(|it| it.address)
            .collect()
    };
    Backends {
        addresses: with(Role::Preferred),
        reserve: with(Role::Reserve),
        is_proxied: true,
        hold_seconds: hold_seconds(upstream.hold_until),
    }
}

/// Returns the backends of `frontend` in `state`, or `None` if the node rejects connections to it.
fn of_dataplane(state: &DesiredState, frontend: &Frontend) -> Option<Backends> {
    let backends = |ids: &BTreeSet<EndpointId>, hold_until| Backends {
        addresses: ids
            .iter()
            .filter_map(|id| Some(state.endpoints.get(id)?.address))
            .collect(),
        hold_seconds: hold_seconds(hold_until),
        ..Backends::default()
    };
    match *frontend {
        Frontend::Gateway { .. } => None,
        Frontend::Published { port, udp } => {
            let wanted = (port, if udp { Protocol::Udp } else { Protocol::Tcp });
            let found = state
                .published
                .iter()
                .find(|it| (it.published.get(), it.protocol) == wanted)?;
            Some(backends(&found.backends, found.hold_until))
        }
        Frontend::Address {
            vni,
            address,
            udp,
            caller,
            ..
        } => {
            let address = IpAddr::V4(address);
            let of_vip = |address| {
                let vip = state
                    .vips
                    .iter()
                    .find(|it| (it.vni, it.address) == (vni, address))?;
                Some(backends(&vip.backends, vip.hold.as_ref().map(|hold| hold.until)))
            };
            let of_task = || {
                let is_known = state
                    .endpoints
                    .values()
                    .any(|it| (it.vni, it.address) == (vni, address));
                is_known.then(|| Backends {
                    addresses: vec![address],
                    ..Backends::default()
                })
            };
            match state
                .kept_addresses
                .iter()
                .find(|it| !udp && it.vni == vni && it.given_up.contains(&address))
            {
                Some(kept) if caller.is_some_and(|caller| kept.members.contains(&caller)) => None,
                Some(kept) => match &kept.leads_to {
                    KeptFor::Vip(vip) => of_vip(*vip),
                    KeptFor::Backends(ids) => Some(backends(ids, None)),
                },
                None => of_vip(address).or_else(of_task),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_dataplane::desired::KeptAddresses;

    use super::*;

    #[test]
    fn frontends_lead_to_applied_backends() {
        let text = include_str!("../../../../../dataplane/src/plan/golden/web.json");
        let mut state: DesiredState = serde_json::from_str(text).unwrap();
        let vni = state.vips[0].vni;
        let vip = state.vips[0].address;
        let ids = Vec::from_iter(state.vips[0].backends.clone());
        let [first, second] = [0, 1].map(|at| state.endpoints[&ids[at]].address);
        state.vips[0].backends = [ids[0]].into();
        let found = |state: &DesiredState, address: IpAddr, udp, caller| {
            let address = address.to_string().parse().unwrap();
            of_dataplane(
                state,
                &Frontend::Address {
                    vni,
                    address,
                    port: 80,
                    udp,
                    caller,
                },
            )
            .map(|it| it.addresses)
        };
        assert_eq!(found(&state, vip, false, None), Some(vec![first]));
        assert_eq!(found(&state, second, false, None), Some(vec![second]));
        assert_eq!(found(&state, Ipv4Addr::BROADCAST.into(), false, None), None);

        let given_up = [second].into();
        let members = [first].into();
        let service = "web".to_owned();
        state.kept_addresses = vec![KeptAddresses {
            vni,
            service,
            leads_to: KeptFor::Vip(vip),
            given_up,
            members,
        }];
        assert_eq!(found(&state, second, false, None), Some(vec![first]));
        assert_eq!(
            found(&state, second, true, None),
            Some(vec![second]),
            "UDP is not redirected"
        );
        assert_eq!(
            found(&state, second, false, Some(first)),
            None,
            "the service's own tasks are refused"
        );
    }
}

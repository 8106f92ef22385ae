//! Describes the network paths from this node to its peers, for `node ls`, `doctor`, `explain` and the dashboard.
//!
//! A path is described by the probes that travel with the task traffic: the tunnel's probes while the node encrypts all
//! traffic, and the VXLAN checks otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_agent::helpers::encryption::Sessions;
use mesh_api::mesh::{PathRoute, PeerPath};
use mesh_dataplane::{PathFault, PathStatus, PathStatuses, Reachability};
use mesh_encryption::{PeerStatus, Route};
use mesh_model::encryption::Stage;
use mesh_problems::paths::Directory;

use super::ObserveApi;
use crate::error::ApiError;

/// The problem of a dead tunnel while only encrypted networks need the tunnel.
const NO_SESSION: &str = "no encrypted session with the peer: 7946/udp is blocked, or one node has not received the \
     other's public key";
/// The problem of a dead tunnel while all traffic needs the tunnel.
const NO_TUNNEL: &str = "no response through the encrypted tunnel; allow 7946/udp between the two nodes, or from both \
     to a manager, which then relays their traffic";

/// Combines the results of the VXLAN checks and of the tunnel's probes on a node that has applied `stage`.
pub fn describe(stage: Stage, vxlan: &PathStatuses, sessions: &Sessions) -> Vec<PeerPath> {
    let none = BTreeMap::new();
    let tunnels = sessions.as_ref().unwrap_or(&none);
    let peers: BTreeSet<&Ipv4Addr> = vxlan
        .keys()
        .filter(|_| !stage.encrypts())
        .chain(tunnels.keys())
        .collect();
    let path = |peer: &Ipv4Addr| {
        let (mut path, problem) = if stage.encrypts() {
            (tunnels.get(peer).map_or_default(through_tunnel), NO_TUNNEL)
        } else {
            (vxlan.get(peer).map_or_default(through_vxlan), NO_SESSION)
        };
        let encrypted = tunnels.get(peer).map(PeerStatus::is_up);
        path.problems
            .extend((encrypted == Some(false)).then(|| problem.to_owned()));
        PeerPath {
            address: peer.to_string(),
            encrypted,
            encrypts_all: Some(stage.encrypts()),
            ..path
        }
    };
    peers.into_iter().map(path).collect()
}

fn measured(route: PathRoute, round_trip: Option<Duration>, mtu: Option<u16>) -> PeerPath {
    let round_trip = round_trip.map_or(0, |time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    PeerPath {
        route,
        round_trip,
        mtu: mtu.unwrap_or(0),
        ..PeerPath::default()
    }
}

fn through_tunnel(status: &PeerStatus) -> PeerPath {
    let working = |route| measured(route, status.round_trip, status.mtu);
    match status.route.filter(|_| status.is_up()) {
        Some(Route::Direct(endpoint)) => PeerPath {
            endpoint: endpoint.to_string(),
            ..working(PathRoute::Direct)
        },
        Some(Route::Relayed(relay)) => PeerPath {
            relay: relay.to_string(),
            ..working(PathRoute::Relayed)
        },
        None => measured(PathRoute::Unreachable, None, None),
    }
}

fn through_vxlan(status: &PathStatus) -> PeerPath {
    let path = if status.round_trip.is_some() {
        measured(PathRoute::Direct, status.round_trip, status.mtu)
    } else if status
        .faults
        .iter()
        .any(|fault| matches!(fault, PathFault::Tunnel { .. }))
    {
        measured(PathRoute::Unreachable, None, None)
    } else {
        PeerPath::default()
    };
    PeerPath {
        problems: status.faults.iter().map(ToString::to_string).collect(),
        ..path
    }
}

/// Handles `GET /mesh/v1/paths`.
///
/// Returns the last known state of the paths from the node to its peers, as an array of `PeerPath`. The request sends
/// no probes, so the measurements of a plaintext path can be a minute old. A path that has not been checked may be
/// absent.
pub(crate) async fn list(State(api): State<ObserveApi>) -> Result<JsonResponse<Vec<PeerPath>>, ApiError> {
    let mut paths = api.backend.paths().await?;
    let probes = api
        .backend
        .dataplane()
        .map_or_default(|it| it.probe_results().borrow().clone());
    let store = api.cluster.manager().ok().map(|manager| manager.store());
    let directory = store.as_ref().map(Directory::of);
    for path in &mut paths {
        let peer = directory.as_ref().and_then(|directory| directory.name(path));
        if path.encrypts_all == Some(true) || path.route != PathRoute::Direct {
            continue;
        }
        // The liveness probes and the node's state are more recent than the last VXLAN check.
        let result = path.address.parse().ok().and_then(|number| probes.get(&number));
        path.route = match result.and_then(|it| it.reachability) {
            Some(Reachability::Lost) => PathRoute::Unreachable,
            None if peer.is_some_and(|peer| peer.status.state.is_down_or_left()) => PathRoute::Unknown,
            _ => continue,
        };
        (path.round_trip, path.mtu) = (0, 0);
    }
    Ok(JsonResponse(paths))
}

#[cfg(test)]
mod tests {
    use mesh_encryption::Liveness;

    use super::*;

    #[test]
    fn path_follows_the_transport_of_the_stage() {
        let peer = Ipv4Addr::new(192, 0, 2, 12);
        let closed = PathStatus {
            faults: vec![PathFault::Tunnel { port: 4789 }],
            ..PathStatus::default()
        };
        let shown = |stage, vxlan: &PathStatus, liveness| {
            let route = Some(Route::Relayed(Ipv4Addr::new(192, 0, 2, 11)));
            let tunnel = PeerStatus {
                liveness,
                route,
                mtu: Some(1400),
                ..PeerStatus::default()
            };
            let path = describe(
                stage,
                &[(peer, vxlan.clone())].into(),
                &Ok([(peer, tunnel)].into()),
            )
            .remove(0);
            [
                path.route_text(),
                path.mtu_text(),
                path.encrypted_text().to_owned(),
                path.problems.concat(),
            ]
        };
        assert_eq!(
            shown(Stage::On, &closed, Liveness::Up),
            ["relayed via 192.0.2.11", "1400", "yes", ""]
        );
        assert_eq!(
            shown(Stage::On, &closed, Liveness::Lost),
            ["unreachable", "-", "yes", NO_TUNNEL]
        );
        assert_eq!(
            shown(Stage::Preparing, &closed, Liveness::Up),
            ["unreachable", "-", "partly", &closed.faults[0].to_string()]
        );
        assert_eq!(
            shown(Stage::Off, &PathStatus::default(), Liveness::Unknown),
            ["unknown", "-", "partly", NO_SESSION]
        );
    }
}

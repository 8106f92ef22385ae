//! Computes the BPF map entries for kept addresses. A kept address is the IP address of a task that has stopped or is
//! unreachable. New TCP connections to that address are load-balanced across that task's service.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use mesh_abi::kept::{GIVEN_UP, KEPT_ADDRESSES_LEN, KeptAddress, WITHOUT_VIP};
use mesh_abi::net::EndpointKey;

use super::maps::{FrontendKey, MapKey, MapValue};
use super::service_numbers::ServiceNumbers;
use crate::desired::{DesiredState, EndpointId, KeptAddresses, KeptFor, Vni};

/// Returns the entries of the `KEPT_ADDRESSES` map. If a client connects to the IP address of a former task, this map
/// redirects the connection to the task's service. The list is truncated to the map's capacity, so that an overflow
/// cannot block updates of other maps.
///
/// The dataplane rejects such a connection if the client is a current task of the same service. The map therefore also
/// lists each service's current tasks on this node. They come before the service's former tasks, so that truncation
/// cannot disable the rejection.
pub(super) fn entries(
    state: &DesiredState,
    services: &ServiceNumbers,
) -> impl Iterator<Item = (MapKey, MapValue)> {
    let all = state.kept_addresses.iter().filter_map(|kept| {
        let (vni, address) = frontend_key(kept, services)?;
        let frontend = EndpointKey {
            vni,
            address: address.into(),
        };
        let members = kept.members.iter().map(|address| (address, 0));
        let given_up = kept.given_up.iter().map(|address| (address, GIVEN_UP));
        Some(members.chain(given_up).filter_map(move |(address, flags)| {
            let IpAddr::V4(address) = address else { return None };
            Some((
                MapKey::KeptAddress(kept.vni, *address),
                MapValue::KeptAddress(KeptAddress { frontend, flags }),
            ))
        }))
    });
    all.flatten().take(KEPT_ADDRESSES_LEN as usize)
}

/// Returns a load balancer frontend for each service that has no VIP. If a connection is addressed to a stopped or
/// unreachable task of the service, the frontend sends it to one of the service's backends instead. Each item holds the
/// frontend's key, the service's numeric ID and the backends.
pub(super) fn frontends<'a>(
    state: &'a DesiredState,
    services: &ServiceNumbers,
) -> impl Iterator<Item = (FrontendKey, u32, &'a BTreeSet<EndpointId>)> {
    state.kept_addresses.iter().filter_map(|kept| {
        let KeptFor::Backends(backends) = &kept.leads_to else {
            return None;
        };
        let (vni, address) = frontend_key(kept, services)?;
        Some((
            FrontendKey::Vip(vni, address),
            services.number(&kept.service),
            backends,
        ))
    })
}

fn frontend_key(kept: &KeptAddresses, services: &ServiceNumbers) -> Option<(Vni, Ipv4Addr)> {
    match kept.leads_to {
        KeptFor::Vip(IpAddr::V4(address)) => Some((kept.vni, address)),
        KeptFor::Vip(IpAddr::V6(_)) => None,
        KeptFor::Backends(_) => Some((kept.vni | WITHOUT_VIP, services.number(&kept.service).into())),
    }
}

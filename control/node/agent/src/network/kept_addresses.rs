//! Computes the IP addresses of former tasks. Connections to these addresses are redirected to another task of the same
//! service, so a client that has cached an old address still reaches a healthy task.
//!
//! The result includes the addresses that the managers keep reserved after a task has ended. It also includes the
//! addresses of existing tasks that will not accept connections again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_dataplane::desired::{EndpointId, KeptAddresses, KeptFor};
use mesh_model::assignment::{AssignmentSet, EndpointView};
use mesh_model::id::{NetworkId, ServiceId};

use crate::network::facts::LocalFacts;
use crate::network::reachability::{has_stopped, is_lost, is_on_down_node};

/// Returns whether connections to a task's address should be redirected to the other tasks of its service. That is the
/// case if the task is stopping, has ended, or is on an unreachable node. Connections to an unhealthy task are not
/// redirected, so that the task can still be inspected.
fn should_redirect(view: &EndpointView, facts: &LocalFacts) -> bool {
    let is_gone = if view.node == facts.node.id {
        // Check whether this local task has ended. A task is missing from `facts.tasks` both before it starts and after
        // it ends. Use `view.active` to distinguish the two cases, because the managers mark an endpoint as active only
        // after its task has started.
        facts
            .tasks
            .get(&view.task)
            .map_or(view.active, |task| task.has_ended)
    } else {
        is_on_down_node(view, facts) || is_lost(view, facts) || has_stopped(view, facts)
    };
    view.leaves || is_gone
}

/// Addresses of one service's tasks in one network.
#[derive(Default)]
struct TaskAddresses {
    given_up: BTreeSet<IpAddr>,
    members: BTreeSet<IpAddr>,
}

/// Returns the addresses of stopped or unreachable tasks, grouped by service and network.
///
/// Connections to these addresses are redirected to the service's VIP. If the service has no VIP, they are redirected
/// to the service's endpoints in `backends`, which lists the endpoints that accept new flows.
pub(crate) fn kept_addresses(
    set: &AssignmentSet,
    facts: &LocalFacts,
    backends: &BTreeMap<(ServiceId, NetworkId), BTreeSet<EndpointId>>,
) -> Vec<KeptAddresses> {
    let kept = task_addresses(set, facts)
        .into_iter()
        .filter_map(|((id, network), addresses)| {
            let service = set
                .services
                .get(&id)
                .filter(|it| it.keeps_addresses && it.aliases.contains_key(&network))?;
            let vni = set.networks.get(&network).filter(|view| !view.ingress)?.vni.0;
            let leads_to = match service.vips.get(&network) {
                Some(vip) => KeptFor::Vip(*vip),
                None => KeptFor::Backends(backends.get(&(id, network)).cloned().unwrap_or_default()),
            };
            let TaskAddresses { given_up, members } = addresses;
            Some(KeptAddresses {
                vni,
                service: service.name.clone(),
                leads_to,
                given_up,
                members,
            })
        });
    kept.collect()
}

fn task_addresses(
    set: &AssignmentSet,
    facts: &LocalFacts,
) -> BTreeMap<(ServiceId, NetworkId), TaskAddresses> {
    let mut all = BTreeMap::<_, TaskAddresses>::new();
    for ((network, address), service) in &set.kept_addresses {
        all.entry((*service, *network))
            .or_default()
            .given_up
            .insert(*address);
    }
    for view in set.endpoints.values() {
        // Proxies such as Traefik connect to the tasks' own addresses.
        if should_redirect(view, facts) || set.is_withdrawn(view.service, view.spec_version) {
            all.entry((view.service, view.network))
                .or_default()
                .given_up
                .insert(view.address);
        } else if view.node == facts.node.id {
            all.entry((view.service, view.network))
                .or_default()
                .members
                .insert(view.address);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use mesh_dataplane::Reachability;
    use mesh_model::id::NodeId;

    use super::*;
    use crate::samples::{self, FRONT, THERE, WEB, address, net};

    fn given_up(change: impl Fn(&mut EndpointView), facts: &LocalFacts) -> Vec<IpAddr> {
        let mut set = samples::set();
        samples::change_endpoints(&mut set, change);
        kept_addresses(&set, facts, &BTreeMap::new())
            .into_iter()
            .flat_map(|kept| kept.given_up)
            .collect()
    }

    #[test]
    fn traffic_is_redirected_away_from_missing_task_but_not_from_unhealthy_task() {
        let (here, there, mut facts) = (address(1, 2), address(1, 3), samples::facts());
        assert_eq!(given_up(|view| view.leaves = true, &facts), [here, there]);
        assert_eq!(given_up(|view| view.node_is_away = true, &facts), [there]);
        let peers = [(NodeId::from_bits(THERE), Reachability::Lost)].into();
        assert_eq!(
            given_up(
                |_| {},
                &LocalFacts {
                    peers,
                    ..samples::facts()
                }
            ),
            [there]
        );
        facts.tasks.values_mut().next().unwrap().serving = false;
        assert!(given_up(|view| view.active = false, &facts).is_empty());
        facts.tasks.values_mut().next().unwrap().has_ended = true;
        assert_eq!(given_up(|_| {}, &facts), [here]);
        facts.tasks.clear();
        assert_eq!(given_up(|_| {}, &facts), [here]);
        assert!(given_up(|view| view.active = false, &facts).is_empty());
    }

    #[test]
    fn address_of_ended_task_is_redirected_to_vip_or_backends() {
        let (mut set, web) = (samples::set(), ServiceId::from_bits(WEB));
        set.kept_addresses.insert((net(FRONT), address(1, 9)), web);
        let backends = [((web, net(FRONT)), [103].into())].into();
        let kept = |set: &AssignmentSet| kept_addresses(set, &samples::facts(), &backends);
        let expected = |leads_to| KeptAddresses {
            vni: 4097,
            service: "Web".into(),
            leads_to,
            given_up: [address(1, 9)].into(),
            members: [address(1, 2)].into(),
        };
        assert_eq!(kept(&set), [expected(KeptFor::Vip(address(1, 250)))]);
        set.services.get_mut(&web).unwrap().vips.clear();
        assert_eq!(kept(&set), [expected(KeptFor::Backends([103].into()))]);
        set.services.get_mut(&web).unwrap().keeps_addresses = false;
        assert_eq!(kept(&set), []);
    }
}

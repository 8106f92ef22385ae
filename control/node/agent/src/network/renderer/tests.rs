//! Tests `NetworkRenderer`, which computes a node's desired network configuration from its assignments. Incremental
//! updates must give the same result as a computation from scratch.

use mesh_dataplane::{Reachability, Withdrawal, Withdrawals};
use mesh_model::assignment::{EndpointView, ServiceView};
use mesh_model::encryption::Stage;
use mesh_model::id::TaskId;
use mesh_model::name;
use mesh_model::object::Expectation;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::network::facts::Tunnel;
use crate::samples::{self, BACK, FRONT, HERE, INGRESS, THERE, WEB, address, net};

/// A `NetworkRenderer` together with the network configuration that its incremental updates have built so far.
#[derive(Default)]
pub struct Incremental {
    renderer: NetworkRenderer,
    pub network: Option<DesiredNetwork>,
    pub now: u64,
}

impl Incremental {
    /// Updates the network incrementally, and asserts that the result equals a computation from scratch. Returns the
    /// number of DNS names that the incremental update computed.
    pub fn check(&mut self, set: &AssignmentSet, facts: &LocalFacts) -> usize {
        let holds = self.renderer.facts.as_ref().map_or_default(|it| it.holds.clone());
        let facts = &mut LocalFacts {
            holds,
            ..facts.clone()
        };
        let (old, new) = self.renderer.render(set, facts, self.now);
        let names = new.names.zones.values().map(|zone| zone.names.len()).sum();
        match old {
            Some(old) => self.network.as_mut().unwrap().replace_part(&old, new),
            None => self.network = Some(new),
        }
        let DesiredNetwork {
            gateway, frontends, ..
        } = NetworkRenderer::default().render(set, facts, self.now).1;
        assert_eq!(
            self.network,
            Some(DesiredNetwork {
                gateway,
                frontends,
                ..network(set, set, facts)
            })
        );
        let reachable = |set| crate::network::reachability::reachable_down_nodes(set, facts);
        assert_eq!(reachable(&self.renderer.summary), reachable(set));
        names
    }
}

/// Adds or replaces the test service with the given `number` in `set`. The service has a VIP in the sample network
/// `FRONT`.
fn put_service(set: &mut AssignmentSet, number: u8, aliases: Vec<String>) {
    let (id, name) = (
        ServiceId::from_bits(1_000 + u128::from(number)),
        format!("s{number}"),
    );
    Arc::make_mut(&mut set.names)
        .services
        .insert(id, name::digest(&name));
    let ports = aliases
        .iter()
        .map(|_| (80, mesh_route::AppProtocol::Http))
        .collect();
    let view = ServiceView {
        name,
        requests: mesh_route::RequestOptions {
            ports,
            ..Default::default()
        },
        created: 100 + u64::from(number),
        vips: [(net(FRONT), address(7, number))].into(),
        aliases: [(net(FRONT), aliases)].into(),
        ..samples::set().services[&ServiceId::from_bits(WEB)].clone()
    };
    set.services.insert(id, view);
}

/// Adds a test endpoint to `set`, replacing any endpoint with the same `number`. The endpoint is on another node and
/// belongs to the test service numbered `service`.
fn put_endpoint(set: &mut AssignmentSet, number: u8, service: u8, network: u128) -> &mut EndpointView {
    let view = EndpointView {
        address: address(8, number),
        task: TaskId::from_bits(1_000 + u128::from(number)),
        task_name: format!("t{number}"),
        service: ServiceId::from_bits(1_000 + u128::from(service)),
        ..samples::endpoint(1, network, 3, THERE).1
    };
    let id = EndpointId(1_000 + u32::from(number));
    set.endpoints.insert(id, view);
    &mut set.endpoints[&id]
}

#[test]
fn cost_of_incremental_network_update_is_independent_of_cluster_size() {
    let rendered = [5, 250].map(|services| {
        let (mut set, mut facts, mut incremental) =
            (samples::set(), samples::facts(), Incremental::default());
        for number in 0..services {
            put_service(&mut set, number, Vec::new());
            put_endpoint(&mut set, number, number, FRONT);
        }
        assert!(incremental.check(&set, &facts) > 3 * usize::from(services));
        put_service(&mut set, 255, Vec::new());
        let service = incremental.check(&set, &facts);
        put_endpoint(&mut set, 255, 1, FRONT);
        let remote_task = incremental.check(&set, &facts);
        facts.tasks.values_mut().for_each(|task| task.serving = false);
        [service, remote_task, incremental.check(&set, &facts)]
    });
    assert_eq!(rendered[0], rendered[1]);
}

#[test]
fn incremental_network_updates_match_computation_from_scratch() {
    // Aliases and host names are drawn from this list. Some entries are also names of services or tasks, so that DNS
    // names collide.
    const NAMES: [&str; 6] = ["s0", "S1", "t0", "www", "cache", "web"];
    let mut random = StdRng::seed_from_u64(23);
    let (mut set, mut facts, mut incremental) = (samples::set(), samples::facts(), Incremental::default());
    set.networks.get_mut(&net(BACK)).unwrap().encrypted = true;
    for _ in 0..1_000 {
        let (service, endpoint): (u8, u8) = (random.random_range(0..5), random.random_range(0..8));
        let id = ServiceId::from_bits(1_000 + u128::from(service));
        let name = random
            .random_bool(0.6)
            .then(|| NAMES[random.random_range(0..NAMES.len())].to_owned());
        let kept = (net(FRONT), address(9, endpoint));
        match random.random_range(0..20) {
            0..=1 => put_service(&mut set, service, name.into_iter().collect()),
            2 => {
                set.services.remove(&id);
                Arc::make_mut(&mut set.names).services.remove(&id);
            }
            3..=5 => {
                let network = [FRONT, FRONT, BACK, INGRESS][random.random_range(0..4)];
                let view = put_endpoint(&mut set, endpoint, service, network);
                (view.hostname, view.active) = (name, random.random_bool(0.8));
                view.expectation = [Expectation::None, Expectation::Replaceable, Expectation::Awaited]
                    [random.random_range(0..3)];
                view.is_encrypted = network == INGRESS && random.random();
                (view.leaves, view.node_is_away) = (random.random_bool(0.2), random.random_bool(0.2));
            }
            6..=7 => drop(set.endpoints.remove(&EndpointId(1_000 + u32::from(endpoint)))),
            8 => drop(set.kept_addresses.insert(kept, id)),
            9 => drop(set.kept_addresses.remove(&kept)),
            10 if random.random_bool(0.3) => facts.tasks.clear(),
            10 => {
                facts.tasks = samples::facts().tasks;
                facts
                    .tasks
                    .values_mut()
                    .for_each(|task| task.serving = random.random());
            }
            11 => {
                let (id, view) = samples::endpoint(1, FRONT, 2, HERE);
                set.endpoints = set.endpoints.alter(|old| old.xor(Some(view)), id);
            }
            12 => {
                let reachability = [Reachability::Lost, Reachability::Reachable][random.random_range(0..2)];
                facts.peers.insert(NodeId::from_bits(THERE), reachability);
            }
            13 | 14 => {
                set.settings.encryption =
                    [Stage::Off, Stage::Preparing, Stage::On][random.random_range(0..3)];
            }
            15 => {
                let tunnel = Tunnel::Encrypted(set.peers[&NodeId::from_bits(THERE)].address);
                facts.dead_tunnels = &facts.dead_tunnels ^ &[tunnel].into();
            }
            16 | 17 => {
                let withdrawal = [Withdrawal::Stopped, Withdrawal::Unready][random.random_range(0..2)];
                let remote = set.endpoints.values().filter(|view| view.node != facts.node.id);
                let chosen = remote.filter(|_| random.random());
                facts.withdrawn = chosen
                    .map(|view| ((view.service, view.task), withdrawal))
                    .collect();
            }
            18 => facts.own_withdrawals = random.random_bool(0.5).then(Withdrawals::all).unwrap_or_default(),
            _ => {
                set.services = set.services.alter(
                    |view| {
                        view.map(|view| ServiceView {
                            vips: [].into(),
                            ..view
                        })
                    },
                    id,
                );
            }
        }
        // Skip the incremental update in some rounds, so that the next update has to handle several changes at once.
        if random.random_bool(0.7) {
            incremental.check(&set, &facts);
        }
    }
}

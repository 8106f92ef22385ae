//! Tests that updating the dataplane incrementally gives the same result as applying the complete desired state, and
//! does not disturb the packets that are being forwarded.

use std::net::{IpAddr, Ipv4Addr};

use mesh_dataplane::desired::{
    DesiredState, Endpoint, KeptAddresses, KeptFor, Location, Method, PublishedPort, Vip,
};
use mesh_dataplane::validate::remove_invalid;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::traffic::{udp, udp_echo, udp_server};
use crate::world::{PUBLISHED, TARGET, VNI, World};

/// Makes a random change to `state`. Names, IDs and addresses come from small ranges so that conflicts occur.
///
/// `first` is the initial state. Its entries serve as templates for new VIPs, published ports and endpoints.
fn change(state: &mut DesiredState, first: &DesiredState, rng: &mut StdRng) {
    let (id, address) = (
        rng.random_range(2..40),
        IpAddr::from(Ipv4Addr::new(10, 0, 1, rng.random_range(2..90))),
    );
    // Include the service names `costarring` and `liquid` to exercise hash collisions. They have the same FNV-1a hash.
    let service =
        ["costarring", "liquid", "a", "b", "c", "d", "e", "f"][rng.random_range(..8_usize)].to_owned();
    let backends = state
        .endpoints
        .keys()
        .copied()
        .filter(|_| rng.random_ratio(1, 10))
        .collect();
    match rng.random_range(0..12) {
        0..=2 => {
            let location = Location::Remote(*state.peers.first().unwrap());
            state.endpoints.insert(
                id,
                Endpoint {
                    vni: VNI,
                    address,
                    location,
                    weight: rng.random_range(1..3),
                    service: None,
                    version: 1,
                    task: String::new(),
                    encrypted: false,
                },
            );
        }
        3 => drop(state.endpoints.remove(&id)),
        4 => {
            let mut vip = Vip {
                address,
                service,
                backends,
                proxied: None,
                hold: None,
                ..first.vips[0]
            };
            vip.balancing.method = rng.random_ratio(1, 8).then_some(Method::Maglev);
            state.vips.insert(rng.random_range(..=state.vips.len()), vip);
        }
        5 => {
            let published = rng.random_range(8000..8008_u16).try_into().unwrap();
            state.published.push(PublishedPort {
                published,
                service,
                backends,
                ..first.published[0].clone()
            });
        }
        6 if !state
            .kept_addresses
            .iter()
            .any(|kept| kept.given_up.contains(&address)) =>
        {
            let (leads_to, given_up) = (KeptFor::Backends(backends), [address].into());
            state.kept_addresses.push(KeptAddresses {
                vni: VNI,
                service,
                leads_to,
                given_up,
                members: [].into(),
            });
        }
        7 => state
            .vips
            .iter_mut()
            .filter(|vip| vip.service == service)
            .for_each(|vip| vip.backends.clone_from(&backends)),
        8 if rng.random_ratio(1, 4) => {
            if state.endpoints.remove(&1).is_none() {
                state.endpoints.insert(1, first.endpoints[&1].clone());
            }
        }
        _ => {
            state.vips.retain(|it| it.service != service);
            state.published.retain(|it| it.service != service);
            state.kept_addresses.retain(|it| it.service != service);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_resync_has_nothing_to_repair_after_incremental_updates() {
    let world = World::with_service(2, 2).await;
    let (dataplane, first, mut rng) = (
        world.nodes[0].dataplane(),
        world.state(0),
        StdRng::seed_from_u64(1),
    );
    let mut state = first.clone();
    for step in 0..mesh_tests::count(1_000, 10_000) {
        (0..=step % 3).for_each(|_| change(&mut state, &first, &mut rng));
        let report = dataplane.apply(state.clone()).await.unwrap();
        assert_eq!(
            report.left_out,
            remove_invalid(&mut state).unwrap(),
            "step {step}"
        );
        if step % 5 != 0 {
            continue;
        }
        let repairs = dataplane.resync().await.unwrap();
        assert!(repairs.is_empty(), "step {step}: {repairs:?} after {report:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn packet_reaches_its_task_while_endpoints_are_rewritten() {
    let world = World::with_service(2, 1).await;
    udp_server(&world.task(1).netns, Ipv4Addr::UNSPECIFIED, TARGET, "1");
    let (node, mut state) = (world.nodes[0].address, world.state(0));
    // Each update empties the flow cache, so with this many flows the programs look up the endpoint for most packets.
    let sockets: Vec<_> = (0..200).map(|_| udp(&world.client, (node, PUBLISHED))).collect();
    let client = std::thread::spawn(move || {
        for socket in sockets.iter().cycle().take(mesh_tests::count(30_000, 1_000_000)) {
            udp_echo(socket, "hello").unwrap();
        }
    });
    for name in ["a", "b"].iter().cycle().take_while(|_| !client.is_finished()) {
        // The kernel stores the second endpoint in the memory that the first one has just left.
        for id in [1, 2] {
            state.endpoints.get_mut(&id).unwrap().service = Some((*name).into());
        }
        world.nodes[0].dataplane().apply(state.clone()).await.unwrap();
    }
    client.join().unwrap();
}

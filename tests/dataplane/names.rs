//! Tests the DNS queries that the eBPF programs answer. No DNS server runs in these tests.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::Ipv4Addr;

use aya::maps;
use mesh_abi::dns::{DnsAddresses, DnsName, DnsNetworks};
use mesh_abi::{Be32, map};
use mesh_dataplane::Dataplane;
use mesh_dataplane::desired::DNS_SERVER;

use crate::traffic::udp;
use crate::world::{VNI, World, dns_client};

/// DNS query for `web`, type A, class IN, with ID 0x1234 and recursion desired.
const QUESTION: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x03web\0\0\x01\0\x01";

/// Resolves `web` from task 1. Fails if the eBPF programs do not answer the query.
fn resolve(world: &World) -> std::io::Result<Ipv4Addr> {
    let socket = udp(&world.task(1).netns, (DNS_SERVER, 53));
    socket.send(QUESTION)?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer)?;
    assert_eq!(
        (length, &answer[..8]),
        (QUESTION.len() + 16, &b"\x12\x34\x85\x80\0\x01\0\x01"[..])
    );
    let address: [u8; 4] = answer[length - 4..length].try_into().unwrap();
    Ok(address.into())
}

/// Makes `web` resolve to `address` in task 1's network.
async fn set_web_record(dataplane: &Dataplane, address: Ipv4Addr) {
    let networks = DnsNetworks {
        count: 1,
        vnis: [VNI, 0, 0, 0, 0, 0, 0],
        stack: 0,
    };
    let (name, found) = (DnsName::new(VNI, b"\x03web"), DnsAddresses::new([address.into()]));
    let networks = HashMap::from([(dns_client(1).into(), networks)]);
    dataplane
        .change_names(networks, vec![(name.unwrap(), found)], false)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dns_queries_are_answered_in_ebpf_without_dns_server_or_daemon() {
    let mut world = World::new(1).await;
    let [first, second] = [3, 4].map(|last| Ipv4Addr::new(10, 0, 1, last));
    world.add_task(1, 0, VNI, first);
    world.apply().await;
    assert_eq!(
        resolve(&world).unwrap_err().kind(),
        ErrorKind::ConnectionRefused,
        "the query should be refused before any record exists"
    );
    for address in [first, second] {
        set_web_record(world.nodes[0].dataplane(), address).await;
        assert_eq!(resolve(&world).unwrap(), address);
    }
    assert_eq!(world.nodes[0].packets("dns-own-name").await, 2);

    drop(world.nodes[0].dataplane.take());
    assert_eq!(
        resolve(&world).unwrap(),
        second,
        "records should resolve while meshd is down"
    );
    world.nodes[0].open().await;
    world.apply().await;
    world.nodes[0].dataplane().resync().await.unwrap();
    assert_eq!(
        resolve(&world).unwrap(),
        second,
        "a restarted meshd should keep the old records until it gets new ones"
    );
    set_web_record(world.nodes[0].dataplane(), first).await;
    assert_eq!(resolve(&world).unwrap(), first);
}

#[tokio::test(flavor = "multi_thread")]
async fn ebpf_does_not_answer_dns_while_query_monitoring_is_on() {
    let mut world = World::new(1).await;
    let address = Ipv4Addr::new(10, 0, 1, 3);
    world.add_task(1, 0, VNI, address);
    world.apply().await;
    let dataplane = world.nodes[0].dataplane();
    let is_answered = || resolve(&world).is_ok_and(|found| found == address);
    set_web_record(dataplane, address).await;
    dataplane.watch_names(true).await.unwrap();
    dataplane.watch_names(true).await.unwrap();
    assert!(!is_answered());
    dataplane.watch_names(false).await.unwrap();
    set_web_record(dataplane, address).await;
    assert!(
        !is_answered(),
        "queries should go to the DNS server while a watcher remains"
    );
    dataplane.watch_names(false).await.unwrap();
    assert!(is_answered());
}

#[tokio::test(flavor = "multi_thread")]
async fn resync_restores_dns_entries_deleted_from_bpf_map() {
    let mut world = World::new(1).await;
    let address = Ipv4Addr::new(10, 0, 1, 3);
    world.add_task(1, 0, VNI, address);
    world.apply().await;
    let node = &world.nodes[0];
    set_web_record(node.dataplane(), address).await;
    let mut clients: maps::HashMap<_, Be32, DnsNetworks> = node.map(map::DNS_NETWORKS).try_into().unwrap();
    clients.remove(&dns_client(1).into()).unwrap();
    assert!(resolve(&world).is_err());
    assert_eq!(node.dataplane().resync().await.unwrap().healed, 1);
    assert_eq!(resolve(&world).unwrap(), address);
}

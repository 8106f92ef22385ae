//! The floods whose effect is visible only in the BPF maps of n1 or in its history of edges.

use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use aya::Pod;
use aya::maps::{HashMap, Map, MapData};
use mesh_abi::balancing::{Affinity, AffinityKey};
use mesh_abi::edge::{EdgeCounters, EdgeKey};
use mesh_abi::net::ClientKey;
use mesh_abi::{Be32, map};
use mesh_api::map::ServiceMap;
use mesh_lab::layout::{CLIENT_ADDRESS, Machine};

use super::{SINK, Site, datagrams};
use crate::harness::node_name;
use crate::policy::inside;
use crate::traffic::whoami;

impl Site<'_> {
    fn keys<K: Pod + Send, V: Pod>(&self, name: &str) -> Vec<K> {
        self.lab.inside(Machine::Node(node_name(1)), || {
            let map = Map::from_map_data(MapData::from_pin(format!("/run/mesh/bpf/maps/{name}")).unwrap());
            HashMap::<_, K, V>::try_from(map.unwrap()).unwrap().keys().flatten().collect()
        })
    }

    /// Lets one client open more flows than the tables for session affinity and for routed clients have entries.
    pub(super) fn flood_client_tables(&self) {
        let (lab, flooder) = (self.lab, Ipv4Addr::new(192, 0, 2, 62));
        let to = |port| SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 110), port);
        // A client counts as routed if it calls the address of another interface.
        lab.lab(&["exec", "n1", "--", "ip", "address", "add", "192.0.2.110/32", "dev", "lo"]).ok();
        lab.must("service update -q --label-add mesh.affinity=client-ip sink");
        lab.wait_converged();
        lab.wait("the client to be served", || lab.client(|| whoami(to(SINK))).ok());
        lab.client(|| datagrams(flooder, to(SINK + 1), 1024..20_000));
        let sticky = self
            .keys::<AffinityKey, Affinity>(map::AFFINITIES)
            .iter()
            .map(|it| Be32::new(it.client.id))
            .collect();
        let routed = self.keys::<ClientKey, u8>(map::ROUTED_CLIENTS).iter().map(|it| it.client).collect();
        for clients in [sticky, routed] as [Vec<Be32>; 2] {
            let count = |client: Ipv4Addr| clients.iter().filter(|it| **it == client.into()).count();
            assert_eq!([flooder, CLIENT_ADDRESS].map(count), [1, 1]);
        }
        lab.must("service update -q --label-rm mesh.affinity sink");
    }

    /// Lets five versions of one service call 900 ports each, which is more than the history of edges can hold.
    pub(super) fn fill_map_history(&self) {
        let lab = self.lab;
        lab.must(
            "service create -q --name crawler --network flood --constraint node.hostname==n1 mesh/whoami:1",
        );
        for ports in (0..5).map(|round| 3000 + round * 900..3900 + round * 900) {
            lab.wait_up_to(Duration::from_mins(3), "idle edges to leave the BPF map", || {
                thread::sleep(Duration::from_secs(1));
                (self.keys::<EdgeKey, EdgeCounters>(map::EDGES).len() < 2500).then_some(())
            });
            lab.must("service update -q --force crawler");
            let listen = |port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
            let _servers: Vec<_> = inside(lab, &self.sink, || ports.clone().map(listen).collect());
            inside(lab, &lab.running("crawler")[0], || {
                ports.for_each(|port| drop(TcpStream::connect((self.vip, port)).unwrap()));
            });
        }
        let map = lab.wait("the history to overflow", || {
            let map: ServiceMap = serde_json::from_value(lab.api(1, "/mesh/v1/map?since=all")).unwrap();
            let crawled = map.edges.iter().filter(|it| it.caller.name == "crawler").count();
            (crawled > 3500 && map.warnings.concat().contains("edge limit")).then_some(map)
        });
        let is_oldest_kept = map.edges.iter().any(|it| it.caller.name == "neighbour" && it.port == 7);
        assert!(is_oldest_kept, "the neighbour's idle edge should stay");
        lab.must("service rm crawler");
    }
}

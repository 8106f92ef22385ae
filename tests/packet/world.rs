//! The simulated node on which the packet tests run.
//!
//! Network 100 (10.0.1.0/24, gateway .1) has the local tasks `ANN` and `BOB`, and the task `RIA` on another node.
//! Network 200 has the same subnet and the local task `CID`, which has the same address as `BOB`. `VIP` is not
//! load-balanced until a test sets its backends.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use aya::maps::{Array, HashMap, MapData, PerCpuArray, RingBuf};
use aya::{Ebpf, Pod};
use mesh_abi::addressing::{INGRESS_VNI, mac_of, task_mac};
use mesh_abi::allowance::{Allowance, AllowanceKey};
use mesh_abi::balancing::{Affinity, AffinityKey};
use mesh_abi::budget::{Budget, Owner};
use mesh_abi::conntrack::{Flow, FlowKey, FragmentKey, FragmentPorts, RequestRate, Tuple};
use mesh_abi::counter::{Count, Path};
use mesh_abi::dns::{DnsAddresses, DnsName, DnsNetworks};
use mesh_abi::drop::DropReason;
use mesh_abi::ipv6::Address;
use mesh_abi::kept::KeptAddress;
use mesh_abi::map::FLOW_MAPS;
use mesh_abi::net::{
    ClientKey, DRAINING, DnsClient, Endpoint, EndpointKey, FabricKey, Frontend, HAS_IPV6, NodeAddress,
    NodeConfig, Peer, PublishedKey, SHARED, TaskInterface,
};
use mesh_abi::policy::{PingKey, ResolvedKey, ResolvedNames};
use mesh_abi::proxy::{ProxiedKey, ProxiedPort, ProxyTarget};
use mesh_abi::record::FlowRecord;
use mesh_abi::{Be16, Be32, map, program};

use crate::loaded::{LOADED, Loaded};
use crate::outcome::{Outcome, PASSED};
use crate::packet::Packet;
use crate::run::{Context, NO_TAIL_CALL, Output, test_run};
use crate::{family, wire};

pub const BLUE: u32 = 100;
pub const RED: u32 = 200;
pub const GATEWAY: &str = "10.0.1.1";
pub const VIP: &str = "10.0.1.100";
pub const NODE: &str = "192.0.2.11";
pub const PEER: &str = "192.0.2.12";
pub const PEER2: &str = "192.0.2.13";
pub const CLIENT: &str = "192.0.2.200";
/// A client whose MAC address is in the node's neighbour table.
pub const NEIGHBOUR: &str = "192.0.2.199";

pub const ANN: u32 = 1;
pub const BOB: u32 = 2;
pub const RIA: u32 = 3;
pub const CID: u32 = 4;

/// Numeric ID of the service behind every VIP and published port in the tests. `BOB` is a task of this service.
pub const SERVICE: u32 = 7;

/// Index of `ANN`'s host-side veth. Interface indices in a new namespace start at 2.
pub const ANN_IF: u32 = 2;
pub const BOB_IF: u32 = 3;
pub const CID_IF: u32 = 4;
pub const DNS_IF: u32 = 5;
pub const UPLINK: u32 = 6;
pub const VXLAN: u32 = 7;
/// Index of the interface on which the node receives packets from its tasks.
pub const HOST_IF: u32 = 7;
pub const UPLINK_MAC: [u8; 6] = [2, 0, 0, 0, 0, 6];

/// Capacity of `FLOWS`, the map of established TCP flows.
pub const FLOWS_CAPACITY: u32 = 66_000;
/// Capacity of the LRU map of flows from clients to published ports. The map is small so that a flood fills it quickly.
pub const REQUESTS_CAPACITY: u32 = 4_096;
/// Capacity of the LRU map of flows that tasks open.
pub const OPENING_CAPACITY: u32 = 16_384;

pub fn ip(text: &str) -> Be32 {
    text.parse::<Ipv4Addr>().unwrap().into()
}

/// Pins the current thread to CPU 0, so that all runs share the same per-CPU map entries.
pub fn stay_on_one_cpu() {
    let mut cpus = nix::sched::CpuSet::new();
    cpus.set(0).unwrap();
    nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus).unwrap();
}

/// Replaces placeholder MAC addresses at the byte `offsets` of `frame` with a task's real MAC address. `ifindex` is the
/// task's interface. The placeholder is the result of `mac_of` for the task's IP address.
pub fn with_task_mac(ifindex: u32, mut frame: Vec<u8>, offsets: [usize; 2]) -> Vec<u8> {
    let (address, id) = match ifindex {
        ANN_IF => ("10.0.1.10", ANN),
        BOB_IF => ("10.0.1.11", BOB),
        CID_IF => ("10.0.1.11", CID),
        _ => return frame,
    };
    for at in offsets {
        if let Some(mac) = frame
            .get_mut(at..at + 6)
            .filter(|mac| **mac == mac_of(ip(address)))
        {
            mac.copy_from_slice(&task_mac(id));
        }
    }
    frame
}

/// Byte offsets of the sender's MAC address in an ARP frame: one in the Ethernet header, one in the ARP header.
pub const SENDER: [usize; 2] = [6, 22];
pub const RECEIVER: [usize; 2] = [0, 32];

/// The point at which a packet enters the node.
#[derive(Clone, Copy)]
pub enum At {
    Task(u32),
    Uplink,
    Tunnel(u32),
}

impl At {
    /// Returns the test inputs for `packet` when it enters the node at this entry point. The inputs are the name of the
    /// eBPF program to run, the interface index and the Ethernet frame.
    pub fn frame(self, packet: &Packet) -> (&'static str, u32, Vec<u8>) {
        let frame = packet.bytes();
        match self {
            Self::Task(ifindex) => (
                program::TASK_EGRESS,
                ifindex,
                with_task_mac(ifindex, frame, SENDER),
            ),
            Self::Uplink => (program::UPLINK_INGRESS, UPLINK, frame),
            Self::Tunnel(vni) => (program::UPLINK_INGRESS, UPLINK, wire::wrap(vni, PEER, &frame)),
        }
    }
}

/// One test's exclusive handle to the simulated node.
pub struct World {
    pub loaded: MutexGuard<'static, Loaded>,
    drops: BTreeMap<DropReason, u64>,
    counts: BTreeMap<Path, u64>,
    slices: u32,
    /// Whether test packets carry a checksum as if the NIC had computed it (`CHECKSUM_COMPLETE`). See
    /// [`Context::summed`].
    pub summed: bool,
}

impl World {
    /// Locks the simulated node that all tests share, and resets its BPF maps to the default networks and tasks.
    pub fn new() -> Self {
        let mut loaded = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
        clear(&mut loaded.ebpf);
        loaded.clock.start_test();
        let mut world = Self {
            loaded,
            drops: BTreeMap::new(),
            counts: BTreeMap::new(),
            slices: 0,
            summed: false,
        };
        world.drops = world.read_drops();
        world.counts = world.read_counts();
        world.populate();
        world
    }

    fn populate(&mut self) {
        self.configure(0);
        self.fill_ports(map::FOREIGN_PORTS, u64::MAX);
        self.fill_ports(map::EGRESS_PORTS, 0);
        self.map::<Array<_, u32>>(map::EDGE_METRICS)
            .set(0, &1, 0)
            .unwrap();
        self.endpoint(Endpoint {
            id: ANN,
            vni: BLUE,
            address: ip("10.0.1.10"),
            ifindex: ANN_IF,
            flags: Endpoint::publishes(SERVICE) | HAS_IPV6,
            ..Endpoint::default()
        });
        self.endpoint(Endpoint {
            id: BOB,
            vni: BLUE,
            address: ip("10.0.1.11"),
            ifindex: BOB_IF,
            node: Be32::ZERO,
            flags: Endpoint::publishes(SERVICE) | HAS_IPV6,
            ..Endpoint::default()
        });
        self.endpoint(Endpoint {
            id: RIA,
            vni: BLUE,
            address: ip("10.0.1.20"),
            ifindex: 0,
            node: ip(PEER),
            flags: 0,
            ..Endpoint::default()
        });
        self.endpoint(Endpoint {
            id: CID,
            vni: RED,
            address: ip("10.0.1.11"),
            ifindex: CID_IF,
            node: Be32::ZERO,
            flags: 0,
            ..Endpoint::default()
        });
        self.port(ANN_IF, BLUE, "10.0.1.10", "198.18.0.1");
        self.port(BOB_IF, BLUE, "10.0.1.11", "0.0.0.0");
        self.port(CID_IF, RED, "10.0.1.11", "198.18.0.2");
        self.put(
            map::DNS_CLIENTS,
            ip("198.18.0.1"),
            DnsClient {
                ifindex: ANN_IF,
                address: ip("10.0.1.10"),
            },
        );
        self.put(
            map::PEERS,
            ip(PEER),
            Peer {
                tunnel_mtu: 1450,
                flags: 0,
            },
        );
        self.put(
            map::PEERS,
            ip(PEER2),
            Peer {
                tunnel_mtu: 0,
                flags: 0,
            },
        );
        let local = NodeAddress {
            ifindex: UPLINK,
            mac: UPLINK_MAC,
            flags: 0,
        };
        self.put(map::NODE_ADDRESSES, ip(NODE), local);
        if family::is_ipv6() {
            self.put(
                map::NODE_ADDRESSES,
                family::short(NODE),
                NodeAddress {
                    flags: SHARED,
                    ..local
                },
            );
            self.put(map::PEER_ADDRESSES, family::short(PEER), 0_u8);
            self.map::<Array<_, u32>>(map::HOST_DEVICE)
                .set(0, &HOST_IF, 0)
                .unwrap();
        }
    }

    /// Writes the test node's default `NodeConfig` to its BPF map, with the `flags` field set as given.
    pub fn configure(&mut self, flags: u32) {
        let config = NodeConfig {
            data_path_addr: ip(NODE),
            vxlan_ifindex: VXLAN,
            dns_ifindex: DNS_IF,
            uplink_ifindex: UPLINK,
            tunnel_mtu: 1430,
            flags: flags | mesh_abi::net::XDP_TESTED,
            data_path_port: Be16::new(4789),
            reserved: 0,
            ipv6: family::settings(),
        };
        self.set_config(config);
    }

    pub fn set_config(&mut self, config: NodeConfig) {
        let mut array: Array<_, NodeConfig> = self.map(map::CONFIG);
        array.set(0, &config, 0).unwrap();
        self.invalidate_flow_cache();
    }

    pub fn endpoint(&mut self, endpoint: Endpoint) {
        self.put(
            map::ENDPOINTS,
            EndpointKey {
                vni: endpoint.vni,
                address: endpoint.address,
            },
            endpoint,
        );
        self.put(map::ENDPOINTS_BY_ID, endpoint.id, endpoint);
    }

    /// Marks the endpoint `id` as draining, which means that its task is shutting down.
    pub fn drain(&mut self, id: u32) {
        let endpoint = self.get::<u32, Endpoint>(map::ENDPOINTS_BY_ID, &id).unwrap();
        self.endpoint(Endpoint {
            flags: endpoint.flags | DRAINING,
            ..endpoint
        });
    }

    pub fn remove_endpoint(&mut self, id: u32) {
        let endpoint = self.get::<u32, Endpoint>(map::ENDPOINTS_BY_ID, &id).unwrap();
        self.remove::<u32, Endpoint>(map::ENDPOINTS_BY_ID, &id);
        let key = EndpointKey {
            vni: endpoint.vni,
            address: endpoint.address,
        };
        self.remove::<EndpointKey, Endpoint>(map::ENDPOINTS, &key);
    }

    pub fn port(&mut self, ifindex: u32, vni: u32, address: &str, dns_client: &str) {
        self.interface(ifindex, vni, address, dns_client, 0);
    }

    pub fn interface(&mut self, ifindex: u32, vni: u32, address: &str, dns_client: &str, flags: u32) {
        let port = TaskInterface {
            vni,
            address: ip(address),
            gateway: ip(GATEWAY),
            mask: ip("255.255.255.0"),
            dns_client: ip(dns_client),
            endpoint: match ifindex {
                ANN_IF => ANN,
                BOB_IF => BOB,
                _ => CID,
            },
            mtu: 1450,
            flags,
            ..TaskInterface::default()
        };
        self.put(map::TASK_INTERFACES, ifindex, port);
    }

    pub fn frontend(&mut self, target: u16, backends: &[u32]) -> Frontend {
        let offset = self.slices;
        let mut slices: Array<_, u32> = self.map(map::BACKEND_SLICES);
        for (slot, id) in (offset..).zip(backends) {
            slices.set(slot, id, 0).unwrap();
        }
        self.slices += u32::try_from(backends.len()).unwrap();
        let count = u32::try_from(backends.len()).unwrap();
        Frontend {
            service: SERVICE,
            round_robin: 3,
            offset,
            count,
            generation: 1,
            target_port: Be16::new(target),
            ..Frontend::default()
        }
    }

    /// Sets the backends of [`VIP`].
    pub fn vip(&mut self, backends: &[u32]) {
        let frontend = self.frontend(0, backends);
        self.put(
            map::VIPS,
            EndpointKey {
                vni: BLUE,
                address: ip(VIP),
            },
            frontend,
        );
    }

    /// Publishes `port` on this node and forwards its requests to `backends`, which listen on port `target`.
    pub fn publish(&mut self, port: u16, target: u16, protocol: u8, backends: &[u32]) {
        let frontend = self.frontend(target, backends);
        let key = PublishedKey {
            address: ip(NODE),
            port: Be16::new(port),
            protocol,
            reserved: 0,
        };
        self.put(map::PUBLISHED_PORTS, key, frontend);
        let (index, bit) = map::port_bit(key.port);
        let mut foreign: Array<_, u64> = self.map(map::FOREIGN_PORTS);
        foreign
            .set(index, &(foreign.get(&index, 0).unwrap() & !bit), 0)
            .unwrap();
    }

    /// Sets every entry of the port bitmap `name` to `word`.
    pub fn fill_ports(&mut self, name: &str, word: u64) {
        let mut bitmap: Array<_, u64> = self.map(name);
        (0..map::PORT_BITMAP_LEN).for_each(|index| bitmap.set(index, &word, 0).unwrap());
    }

    /// Applies `change` to the load balancer entry (`Frontend`) of every published port.
    pub fn change_ports(&mut self, change: impl Fn(Frontend) -> Frontend) {
        for (key, port) in self.all::<PublishedKey, Frontend>(map::PUBLISHED_PORTS) {
            self.put(map::PUBLISHED_PORTS, key, change(port));
        }
    }

    pub fn unpublish(&mut self, port: u16, protocol: u8) {
        let key = PublishedKey {
            address: ip(NODE),
            port: Be16::new(port),
            protocol,
            reserved: 0,
        };
        self.remove::<PublishedKey, Frontend>(map::PUBLISHED_PORTS, &key);
    }

    /// Simulates a task sending `packet`. `ifindex` is the index of the task's host-side interface.
    pub fn task(&mut self, ifindex: u32, packet: &Packet) -> Outcome<'_> {
        self.frame(program::TASK_EGRESS, ifindex, &packet.bytes())
    }

    /// Simulates the arrival of `packet` on the uplink, by running the uplink's ingress program on it.
    pub fn uplink(&mut self, packet: &Packet) -> Outcome<'_> {
        self.frame(program::UPLINK_INGRESS, UPLINK, &packet.bytes())
    }

    /// Processes many packets and ignores the results. Each packet is paired with the index of its arrival interface.
    pub fn flood(&mut self, packets: impl Iterator<Item = (u32, Packet)> + Send) {
        let [uplink, task] =
            [program::UPLINK_INGRESS, program::TASK_EGRESS].map(|name| self.loaded.program(name));
        let is_ipv6 = family::is_ipv6();
        let receive = || {
            family::select_ipv6(is_ipv6);
            // An LRU map does not evict the newest entries of another CPU.
            stay_on_one_cpu();
            for (ifindex, packet) in packets {
                let program = if ifindex == UPLINK { uplink } else { task };
                let frame = with_task_mac(ifindex, packet.bytes(), SENDER);
                test_run(
                    program,
                    Context {
                        ifindex,
                        ..Context::default()
                    },
                    &frame,
                )
                .unwrap();
            }
        };
        self.loaded.netns.run(receive).unwrap();
        self.new_drops();
    }

    /// Empties `REQUEST_FLOWS`, the LRU map of flows from clients to published ports, as eviction would. Established
    /// TCP flows are in another map and remain.
    pub fn evict_requests(&mut self) {
        clear_map::<FlowKey, Flow>(&mut self.loaded.ebpf, map::REQUEST_FLOWS);
        self.invalidate_flow_cache();
    }

    /// Simulates the arrival of `packet` from the peer `node` through the VXLAN tunnel of network `vni`.
    pub fn tunnel(&mut self, vni: u32, node: &str, packet: &Packet) -> Outcome<'_> {
        self.tunnel_frame(vni, node, &packet.bytes())
    }

    pub fn tunnel_frame(&mut self, vni: u32, node: &str, frame: &[u8]) -> Outcome<'_> {
        let sent = wire::wrap(vni, node, frame);
        let context = Context {
            ifindex: UPLINK,
            ..Context::default()
        };
        let output = self.run(Some(program::UPLINK_INGRESS), context, &sent);
        if output.result != PASSED {
            return Outcome {
                world: self,
                output,
                sent,
            };
        }
        assert_eq!(
            output.bytes, sent,
            "a packet passed to the VXLAN device must be unchanged"
        );
        self.device_frame(vni, node, frame)
    }

    /// Runs the eBPF tunnel program on `frame`, as if the VXLAN device had received it from `node` and decapsulated it.
    pub fn device_frame(&mut self, vni: u32, node: &str, frame: &[u8]) -> Outcome<'_> {
        let cb = [vni, ip(node).get(), ip(NODE).get(), 0];
        let context = Context {
            ifindex: VXLAN,
            cb,
            ..Context::default()
        };
        let output = self.run(None, context, frame);
        assert_ne!(output.result, NO_TAIL_CALL);
        Outcome {
            world: self,
            output,
            sent: frame.to_vec(),
        }
    }

    /// Runs the eBPF program named `program` on a raw Ethernet frame. `ifindex` is the interface on which it runs.
    pub fn frame(&mut self, program: &str, ifindex: u32, frame: &[u8]) -> Outcome<'_> {
        self.with(
            program,
            Context {
                ifindex,
                ..Context::default()
            },
            frame,
        )
    }

    pub fn with(&mut self, program: &str, context: Context, frame: &[u8]) -> Outcome<'_> {
        let sent = with_task_mac(context.ifindex, frame.to_vec(), SENDER);
        let output = self.run(Some(program), context, &sent);
        Outcome {
            world: self,
            output,
            sent,
        }
    }

    pub fn run(&mut self, program: Option<&str>, context: Context, frame: &[u8]) -> Output {
        let context = Context {
            summed: self.summed,
            ..context
        };
        let loaded = &*self.loaded;
        let fd = program.map_or_else(|| loaded.tunnel.fd(), |name| loaded.program(name));
        let run = || {
            stay_on_one_cpu();
            test_run(fd, context, frame).unwrap()
        };
        loaded.netns.run(run).unwrap()
    }

    /// Opens the map `name` as the type `T`.
    pub fn map<'a, T>(&'a mut self, name: &str) -> T
    where
        T: TryFrom<&'a mut aya::maps::Map, Error = aya::maps::MapError>,
    {
        T::try_from(self.loaded.ebpf.map_mut(name).unwrap()).unwrap()
    }

    pub fn put<K: Pod, V: Pod>(&mut self, name: &str, key: K, value: V) {
        self.map::<HashMap<&mut MapData, K, V>>(name)
            .insert(&key, &value, 0)
            .unwrap();
        self.invalidate_flow_cache();
    }

    /// Invalidates the flow cache, as the daemon does after changing a map.
    pub fn invalidate_flow_cache(&mut self) {
        let mut generation: Array<&mut MapData, u32> = self.map(map::GENERATION);
        let next = generation.get(&0, 0).unwrap().wrapping_add(1);
        generation.set(0, &next, 0).unwrap();
    }

    pub fn get<K: Pod, V: Pod>(&mut self, name: &str, key: &K) -> Option<V> {
        self.map::<HashMap<&mut MapData, K, V>>(name).get(key, 0).ok()
    }

    pub fn remove<K: Pod, V: Pod>(&mut self, name: &str, key: &K) {
        self.map::<HashMap<&mut MapData, K, V>>(name).remove(key).unwrap();
        self.invalidate_flow_cache();
    }

    /// Returns all entries of a hash map.
    pub fn all<K: Pod, V: Pod>(&mut self, name: &str) -> Vec<(K, V)> {
        self.map::<HashMap<&mut MapData, K, V>>(name)
            .iter()
            .map(Result::unwrap)
            .collect()
    }

    /// Advances the simulated clock of the eBPF programs by `seconds`. This has no effect in the benchmarks,
    /// where the programs read the kernel's clock.
    pub fn age(&mut self, seconds: u64) {
        self.loaded.clock.advance(Duration::from_secs(seconds));
    }

    /// Returns two counts of conntrack entries: those in the LRU maps, which can be evicted, and those in the map of
    /// established TCP flows.
    pub fn flows(&mut self) -> (usize, usize) {
        let [kept, opening, requests] = FLOW_MAPS.map(|name| self.all::<FlowKey, Flow>(name).len());
        (opening + requests, kept)
    }

    /// Looks up a conntrack entry in all flow maps.
    pub fn flow(&mut self, key: &FlowKey) -> Option<Flow> {
        FLOW_MAPS.into_iter().find_map(|name| self.get(name, key))
    }

    /// Returns the flow events that the eBPF programs have written to the ring buffer since the last call.
    pub fn records(&mut self) -> Vec<FlowRecord> {
        let mut ring: RingBuf<&mut MapData> = self.map(map::FLOW_RECORDS);
        let mut records = vec![];
        while let Some(item) = ring.next() {
            records.push(read_record(&item));
        }
        records
    }

    fn read_drops(&mut self) -> BTreeMap<DropReason, u64> {
        let array: PerCpuArray<&mut MapData, u64> = self.map(map::DROPS);
        let sum = |reason: DropReason| array.get(&(reason as u32), 0).unwrap().iter().sum();
        DropReason::ALL
            .iter()
            .map(|reason| (*reason, sum(*reason)))
            .collect()
    }

    fn read_counts(&mut self) -> BTreeMap<Path, u64> {
        let array: PerCpuArray<&mut MapData, Count> = self.map(map::COUNTERS);
        let sum = |path: Path| {
            array
                .get(&(path as u32), 0)
                .unwrap()
                .iter()
                .map(|count| count.packets)
                .sum()
        };
        Path::ALL.iter().map(|path| (*path, sum(*path))).collect()
    }

    /// Returns the drop reasons whose counters have changed since the last call.
    pub fn new_drops(&mut self) -> Vec<DropReason> {
        let now = self.read_drops();
        let before = std::mem::replace(&mut self.drops, now.clone());
        now.iter()
            .filter(|(reason, count)| before[reason] != **count)
            .map(|(reason, _)| *reason)
            .collect()
    }

    /// Asserts that the forwarding path `path` has counted exactly `packets` packets since the test began.
    pub fn counted(&mut self, path: Path, packets: u64) {
        let now = self.read_counts();
        assert_eq!(
            now[&path] - self.counts[&path],
            packets,
            "packets counted on {path:?}"
        );
    }
}

#[allow(unsafe_code)]
fn read_record(bytes: &[u8]) -> FlowRecord {
    assert_eq!(bytes.len(), size_of::<FlowRecord>());
    // SAFETY: `FlowRecord` is plain old data, the length was checked above, and `read_unaligned` needs no alignment.
    unsafe { bytes.as_ptr().cast::<FlowRecord>().read_unaligned() }
}

/// Empties the maps that tests commonly write, so that each test starts from a clean state.
fn clear(ebpf: &mut Ebpf) {
    clear_map::<u32, TaskInterface>(ebpf, map::TASK_INTERFACES);
    clear_map::<EndpointKey, Endpoint>(ebpf, map::ENDPOINTS);
    clear_map::<EndpointKey, KeptAddress>(ebpf, map::KEPT_ADDRESSES);
    clear_map::<u32, Endpoint>(ebpf, map::ENDPOINTS_BY_ID);
    clear_map::<Be32, Peer>(ebpf, map::PEERS);
    clear_map::<Be32, u8>(ebpf, map::PEER_ADDRESSES);
    clear_map::<PublishedKey, u64>(ebpf, map::GUARDED_PORTS);
    clear_map::<Be32, NodeAddress>(ebpf, map::NODE_ADDRESSES);
    clear_map::<u32, Be32>(ebpf, map::EGRESS_SOURCES);
    clear_map::<u32, Address>(ebpf, map::EGRESS_SOURCES6);
    clear_map::<ClientKey, u8>(ebpf, map::ROUTED_CLIENTS);
    clear_map::<EndpointKey, Frontend>(ebpf, map::VIPS);
    clear_map::<ProxiedKey, ProxiedPort>(ebpf, map::PROXIED_PORTS);
    clear_map::<ProxyTarget, u8>(ebpf, map::PROXY_TARGETS);
    clear_map::<PublishedKey, Frontend>(ebpf, map::PUBLISHED_PORTS);
    clear_map::<Be32, DnsClient>(ebpf, map::DNS_CLIENTS);
    clear_map::<Be32, DnsNetworks>(ebpf, map::DNS_NETWORKS);
    clear_map::<DnsName, DnsAddresses>(ebpf, map::DNS_NAMES);
    clear_map::<ResolvedKey, ResolvedNames>(ebpf, map::RESOLVED_ADDRESSES);
    clear_map::<PingKey, u64>(ebpf, map::PINGS);
    for name in FLOW_MAPS {
        clear_map::<FlowKey, Flow>(ebpf, name);
    }
    let mut rate: Array<_, RequestRate> = ebpf.map_mut(map::REQUEST_RATE).unwrap().try_into().unwrap();
    rate.set(0, &RequestRate::default(), 0).unwrap();
    clear_map::<Owner, Budget>(ebpf, map::FLOW_BUDGETS);
    clear_map::<AllowanceKey, Allowance>(ebpf, map::ALLOWANCES);
    clear_map::<AffinityKey, Affinity>(ebpf, map::AFFINITIES);
    clear_map::<FragmentKey, FragmentPorts>(ebpf, map::FRAGMENTS);
    clear_map::<FabricKey, u32>(ebpf, map::FABRIC);
    let mut ring = RingBuf::try_from(ebpf.map_mut(map::FLOW_RECORDS).unwrap()).unwrap();
    while ring.next().is_some() {}
}

fn clear_map<K: Pod, V: Pod>(ebpf: &mut Ebpf, name: &str) {
    let mut map: HashMap<_, K, V> = ebpf.map_mut(name).unwrap().try_into().unwrap();
    let keys: Vec<K> = map.keys().map(Result::unwrap).collect();
    for key in keys {
        map.remove(&key).unwrap();
    }
}

/// Builds a conntrack key from socket addresses such as `10.0.1.10:1`.
pub fn key(vni: u32, from: &str, to: &str, protocol: u8) -> FlowKey {
    FlowKey::new(vni, tuple(from, to), protocol)
}

/// Builds the conntrack key of a request to a published port.
pub fn request_key(from: &str, to: &str, protocol: u8) -> FlowKey {
    key(INGRESS_VNI, from, to, protocol)
}

pub fn tuple(from: &str, to: &str) -> Tuple {
    let split = |text: &str| text.parse::<std::net::SocketAddrV4>().unwrap();
    let (from, to) = (split(from), split(to));
    Tuple {
        src: family::short(&from.ip().to_string()),
        dst: family::short(&to.ip().to_string()),
        sport: Be16::new(from.port()),
        dport: Be16::new(to.port()),
    }
}

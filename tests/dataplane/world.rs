//! Test fixture that simulates a cluster with network namespaces.
//!
//! Each node has its own uplink, BPF file system and dataplane. The nodes and an external client are connected to one
//! bridge. Dropping the fixture removes everything, even after a panic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use aya::maps::{Array, Map, MapData};
use ipnet::IpNet;
use mesh_abi::net::{NodeConfig, WITHOUT_DECAP_FLAG};
use mesh_dataplane::desired::{
    Balancing, DesiredState, Encryption, Endpoint, EndpointId, IngressReply, LocalEndpoint, LocalNode,
    Location, Network, Protocol, PublishedPort, Vip, Vni,
};
use mesh_dataplane::netlink::{Netlink, Veth, VethEnd};
use mesh_dataplane::netns::Netns;
use mesh_dataplane::{Config, Dataplane, FlowCapacity, XdpMode, monotonic_now};
use mesh_encryption::{PeerSettings, PrivateKey, Settings, Tunnels};
use mesh_policy::{Label, Policy, RuleList};
use nix::mount::{MntFlags, umount2};

/// Address of the external client.
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);

/// VNI of the default network.
pub const VNI: Vni = 4097;

/// VIP of the test service in the default network.
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 2);

/// Published port of the test service.
pub const PUBLISHED: u16 = 8080;
/// Capacity of the conntrack map in which each node tracks flows to published ports. Established TCP connections do not
/// count against this capacity.
pub const REQUEST_CAPACITY: u32 = 8_192;
/// Port that backends listen on.
pub const TARGET: u16 = 80;

/// A per-test directory. Dropping it unmounts and deletes everything below it.
struct Folder(PathBuf);

const FOLDER: &str = "mesh-dataplane-test-";

impl Folder {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        if number == 0 {
            // The tests' servers never stop, so their sockets add up when one process runs all tests.
            mesh_tests::raise_descriptor_limit().unwrap();
            remove_leftovers();
        }
        let path = PathBuf::from(format!("/run/{FOLDER}{}-{number}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    /// Returns the mount points below this directory, starting with the most recently mounted.
    fn mounts(&self) -> Vec<PathBuf> {
        let table = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let points = table
            .lines()
            .filter_map(|line| line.split(' ').nth(1))
            .map(PathBuf::from);
        let mut below: Vec<PathBuf> = points.filter(|point| point.starts_with(&self.0)).collect();
        below.reverse();
        below
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        for point in self.mounts() {
            let _ = umount2(&point, MntFlags::MNT_DETACH);
        }
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Removes the directories left by test processes that were killed.
fn remove_leftovers() {
    for entry in std::fs::read_dir("/run").unwrap().flatten() {
        let name = entry.file_name();
        let rest = name.to_str().and_then(|name| name.strip_prefix(FOLDER));
        let process = rest.and_then(|rest| rest.split('-').next());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            drop(Folder(entry.path()));
        }
    }
}

/// A simulated node.
pub struct Node {
    pub netns: Netns,
    pub address: Ipv4Addr,
    pub run_dir: PathBuf,
    netns_path: PathBuf,
    pub dataplane: Option<Dataplane>,
    pub xdp: XdpMode,
    pub traffic_metrics: bool,
}

impl Node {
    /// Opens one of the node's pinned maps.
    pub fn map(&self, name: &str) -> Map {
        let path = self.run_dir.join("bpf/maps").join(name);
        Map::from_map_data(MapData::from_pin(path).unwrap()).unwrap()
    }

    /// Makes the programs behave as on a kernel without `BPF_F_ADJ_ROOM_DECAP_L4_UDP`, such as Debian 13's.
    pub fn disable_decap_flag(&self) {
        let mut map = Array::<_, NodeConfig>::try_from(self.map("CONFIG")).unwrap();
        let config = map.get(&0, 0).unwrap();
        map.set(
            0,
            &NodeConfig {
                flags: config.flags | WITHOUT_DECAP_FLAG,
                ..config
            },
            0,
        )
        .unwrap();
    }

    pub fn dataplane(&self) -> &Dataplane {
        self.dataplane.as_ref().unwrap()
    }

    /// Opens the dataplane, as meshd does when it starts.
    pub async fn open(&mut self) {
        let config = Config {
            run_dir: self.run_dir.clone(),
            netns: Some(self.netns_path.clone()),
            // Tests use small conntrack maps, which are easy to fill up. Benchmarks use meshd's default sizes.
            flow_capacity: (env!("CARGO_CRATE_NAME") != "bench").then_some(FlowCapacity {
                established: 65_536,
                opening: 4_096,
                requests: REQUEST_CAPACITY,
            }),
            resync_every: None,
            xdp: self.xdp,
            traffic_metrics: self.traffic_metrics,
            check_paths_every: None,
        };
        self.dataplane = Some(Dataplane::open(config).await.unwrap());
    }

    /// Waits until the garbage collector has deleted at least `entries` conntrack entries.
    pub async fn wait_expired(&self, entries: u64) {
        let deadline = std::time::Instant::now() + Duration::from_secs(30);
        while self.dataplane().counters().await.unwrap().flows_expired < entries {
            assert!(std::time::Instant::now() < deadline);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns the names of the node's interfaces.
    pub async fn devices(&self) -> BTreeSet<String> {
        let links = Netlink::open(&self.netns).unwrap().links().await.unwrap();
        links.into_iter().map(|link| link.name).collect()
    }

    pub async fn drops(&self, reason: &str) -> u64 {
        self.dataplane()
            .counters()
            .await
            .unwrap()
            .drops
            .get(reason)
            .copied()
            .unwrap_or(0)
    }

    pub async fn packets(&self, path: &str) -> u64 {
        self.dataplane()
            .counters()
            .await
            .unwrap()
            .paths
            .get(path)
            .map_or(0, |traffic| traffic.packets)
    }
}

/// A task's network namespace and its attachment to one network.
pub struct Task {
    pub id: EndpointId,
    pub node: usize,
    pub vni: Vni,
    pub address: Ipv4Addr,
    pub netns: Netns,
    path: PathBuf,
    ifname: &'static str,
}

/// A simulated cluster: nodes, tasks, an external client and the desired network configuration.
pub struct World {
    /// All endpoints require encryption if this is `Selective`.
    pub encryption: Encryption,
    /// The cluster's IPv6 seed, which [`Self::enable_ipv6`] sets.
    pub ipv6: Option<[u8; 24]>,
    /// Whether the tasks receive the packets of IPv6 clients as IPv4.
    pub is_translated: bool,
    pub nodes: Vec<Node>,
    pub tasks: Vec<Task>,
    pub client: Netns,
    pub networks: BTreeMap<Vni, Network>,
    pub vips: Vec<Vip>,
    pub published: Vec<PublishedPort>,
    pub reply: IngressReply,
    /// Network policy by task. Each task belongs to its own service, `task<ID>`.
    pub policies: BTreeMap<EndpointId, Policy>,
    pub switch: Netns,
    folder: Folder,
}

impl World {
    /// Creates `nodes` nodes and the external client, without any tasks.
    pub async fn new(nodes: u8) -> Self {
        let folder = Folder::new();
        let switch = Netns::anonymous().unwrap();
        let fabric = Netlink::open(&switch).unwrap();
        fabric.add_bridge("br0").await.unwrap();
        fabric.set_up("br0", true).await.unwrap();
        let client = Netns::anonymous().unwrap();
        plug(&fabric, &client, "client", CLIENT).await;
        let mut world = Self {
            encryption: Encryption::Unused,
            ipv6: None,
            is_translated: false,
            nodes: Vec::new(),
            tasks: Vec::new(),
            client,
            networks: BTreeMap::from([(VNI, network("10.0.1.0/24", "10.0.1.1"))]),
            vips: Vec::new(),
            published: Vec::new(),
            reply: IngressReply::Through,
            policies: BTreeMap::new(),
            switch,
            folder,
        };
        for index in 0..nodes {
            let run_dir = world.folder.0.join(format!("n{index}"));
            let netns_path = world.folder.0.join(format!("n{index}.netns"));
            let netns = Netns::create(&netns_path).unwrap();
            let address = Ipv4Addr::new(192, 0, 2, 11 + index);
            plug(&fabric, &netns, &format!("n{index}"), address).await;
            let mut node = Node {
                netns,
                address,
                run_dir,
                netns_path,
                dataplane: None,
                xdp: XdpMode::Off,
                traffic_metrics: true,
            };
            node.open().await;
            world.nodes.push(node);
        }
        world
    }

    /// Creates a cluster with one task per node. Tasks 1 to `backends` serve a VIP and a published TCP and UDP port.
    pub async fn with_service(nodes: u8, backends: u8) -> Self {
        let mut world = Self::new(nodes).await;
        world.add_service(backends).await;
        world
    }

    /// Adds one task per node to a cluster that has no tasks yet. Tasks 1 to `backends` serve a VIP and a published TCP
    /// and UDP port.
    pub async fn add_service(&mut self, backends: u8) {
        for index in 0..u8::try_from(self.nodes.len()).unwrap() {
            self.add_task(
                u32::from(index) + 1,
                index.into(),
                VNI,
                Ipv4Addr::new(10, 0, 1, 3 + index),
            );
        }
        let backends: BTreeSet<EndpointId> = (1..=u32::from(backends)).collect();
        self.vips.push(Vip {
            vni: VNI,
            address: VIP.into(),
            service: "web".to_owned(),
            backends: backends.clone(),
            balancing: Balancing::default(),
            proxied: None,
            hold: None,
        });
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            self.published.push(PublishedPort {
                published: NonZeroU16::new(PUBLISHED).unwrap(),
                target: NonZeroU16::new(TARGET).unwrap(),
                protocol,
                service: "web".to_owned(),
                backends: backends.clone(),
                balancing: Balancing::default(),
                inactive: BTreeSet::new(),
                loopback_only: false,
                hold_until: None,
                policy: None,
            });
        }
        self.apply().await;
    }

    pub fn add_task(&mut self, id: EndpointId, node: usize, vni: Vni, address: Ipv4Addr) {
        let path = self.folder.0.join(format!("task-{id}"));
        let netns = Netns::create(&path).unwrap();
        self.tasks.push(Task {
            id,
            node,
            vni,
            address,
            netns,
            path,
            ifname: "eth0",
        });
    }

    /// Adds a second interface, `eth1`, to an existing task. `id` is the new interface's endpoint ID. The parameter
    /// `of` is the endpoint ID of the task's first interface.
    pub fn add_interface(&mut self, id: EndpointId, of: EndpointId, vni: Vni, address: Ipv4Addr) {
        let Task {
            node, netns, path, ..
        } = self.task(of);
        let task = Task {
            id,
            node: *node,
            vni,
            address,
            netns: netns.clone(),
            path: path.clone(),
            ifname: "eth1",
        };
        self.tasks.push(task);
    }

    pub fn task(&self, id: EndpointId) -> &Task {
        self.tasks.iter().find(|task| task.id == id).unwrap()
    }

    /// Returns the desired state for the node with this index.
    pub fn state(&self, node: usize) -> DesiredState {
        let here = self.nodes[node].address;
        let others = self.nodes.iter().map(|node| IpAddr::V4(node.address));
        DesiredState {
            node: LocalNode {
                assigned_number: None,
                encryption: self.encryption,
                data_path_addr: here.into(),
                data_path_port: 4789,
                uplinks: vec!["eth0".to_owned()],
                ingress_reply: self.reply,
                block_metadata: false,
                ipv6: self.ipv6,
            },
            peers: others.filter(|address| *address != here).collect(),
            unproven_peers: BTreeSet::new(),
            peer_addresses: BTreeSet::new(),
            guarded: Vec::new(),
            request_proxy: self.vips.iter().any(|vip| vip.proxied.is_some()),
            probed: BTreeSet::new(),
            networks: self.networks.clone(),
            endpoints: self
                .tasks
                .iter()
                .map(|task| (task.id, self.endpoint(task, node)))
                .collect(),
            kept_addresses: Vec::new(),
            vips: self.vips.clone(),
            published: self.published.clone(),
        }
    }

    /// Returns the first node's desired state with `services` additional services, each with ten remote backends.
    pub fn crowded_state(&self, services: u32) -> DesiredState {
        let peer: IpAddr = Ipv4Addr::new(192, 0, 2, 12).into();
        let mut state = self.state(0);
        state.peers.insert(peer);
        state.networks.insert(5000, network("10.64.0.0/10", "10.64.0.1"));
        let address = |number: u32| IpAddr::from(Ipv4Addr::from_bits(0x0a40_0010 + number));
        let backends = services * 10;
        for id in 100..100 + backends {
            let location = Location::Remote(peer);
            let endpoint = Endpoint {
                vni: 5000,
                address: address(id),
                location,
                weight: 1,
                service: None,
                version: 1,
                task: String::new(),
                encrypted: false,
            };
            state.endpoints.insert(id, endpoint);
        }
        for number in 0..services {
            state.vips.push(Vip {
                vni: 5000,
                address: address(1_000_000 + number),
                service: format!("service-{number}"),
                backends: (100 + number * 10..110 + number * 10).collect(),
                proxied: None,
                hold: None,
                ..state.vips[0]
            });
        }
        state
    }

    fn endpoint(&self, task: &Task, node: usize) -> Endpoint {
        let location = if task.node == node {
            Location::Local(LocalEndpoint {
                netns: task.path.clone(),
                ifname: task.ifname.to_owned(),
                default_route: task.ifname == "eth0",
                replies: None,
                may_use_metadata: false,
                dns_client: (task.ifname == "eth0").then(|| dns_client(task.id)),
                policy: self.policies.get(&task.id).cloned(),
                accepts_ipv6: true,
                is_translated: self.is_translated,
            })
        } else {
            Location::Remote(self.nodes[task.node].address.into())
        };
        Endpoint {
            encrypted: self.encryption == Encryption::Selective,
            vni: task.vni,
            address: task.address.into(),
            location,
            weight: 1,
            service: Some(format!("task{}", task.id)),
            version: 1,
            task: format!("task{}.1", task.id),
        }
    }

    /// Sets the network policy of task `id`, as if its service had the label `label` with the value `rules`.
    pub fn set_policy(&mut self, id: EndpointId, label: Label, rules: &str) {
        let list = RuleList {
            label,
            rules: mesh_policy::parse(label, rules, "").unwrap().into(),
            audit: false,
        };
        self.policies.insert(
            id,
            Policy {
                id: id.into(),
                service: format!("task{id}"),
                lists: vec![list],
            },
        );
    }

    /// Sets the network policy of task `id` with [`Self::set_policy`], and applies the new state on every node.
    pub async fn guard(&mut self, id: EndpointId, label: Label, rules: &str) {
        self.set_policy(id, label, rules);
        self.apply().await;
    }

    /// Applies the desired state on every node.
    pub async fn apply(&self) {
        for (index, node) in self.nodes.iter().enumerate() {
            node.dataplane().apply(self.state(index)).await.unwrap();
        }
    }

    /// Turns IPv6 on, and gives the client and the first `nodes` nodes their [`ipv6`] addresses.
    pub async fn enable_ipv6(&mut self, nodes: usize) {
        let machines = self.nodes[..nodes].iter().map(|node| (&node.netns, node.address));
        for (netns, address) in machines.chain([(&self.client, CLIENT)]) {
            let address = IpNet::new_assert(ipv6(address).into(), 64);
            Netlink::open(netns)
                .unwrap()
                .add_address("eth0", address)
                .await
                .unwrap();
        }
        self.ipv6 = Some(*b"the seed of the test run");
        self.apply().await;
    }

    /// Enables encryption on the default network. For each node, starts a thread that forwards frames through the
    /// node's encrypted tunnels. The tunnels have no keys yet.
    pub async fn encrypt(&mut self) -> Vec<Arc<Tunnels>> {
        self.networks.get_mut(&VNI).unwrap().mtu = 1500 - mesh_encryption::OVERHEAD;
        self.encryption = self.encryption.max(Encryption::Selective);
        self.apply().await;
        let mut all = Vec::new();
        for node in &self.nodes {
            let device = node
                .netns
                .run(mesh_dataplane::open_encryption_device)
                .unwrap()
                .unwrap();
            let tunnels = Arc::new(node.netns.run(|| Tunnels::open(device)).unwrap().unwrap());
            all.push(Arc::clone(&tunnels));
            std::thread::spawn(move || tunnels.run());
        }
        all
    }

    /// Returns the tunnel encryption settings for `node` in a two-node cluster. Each key is derived from a one-byte
    /// seed. `own` holds the seeds for the keys of `node`, and `others` holds the seeds for the keys of the other node.
    pub fn keys(&self, node: usize, own: &[u8], others: &[u8]) -> Settings {
        let key = |number: &u8| PrivateKey::new([*number; 32]);
        let peer = PeerSettings {
            keys: others.iter().map(|number| key(number).public()).collect(),
            mtu: 1500,
            candidates: vec![self.nodes[1 - node].address.into()],
        };
        Settings {
            keys: own.iter().map(key).collect(),
            peers: [(self.nodes[1 - node].address, peer)].into(),
            ..Settings::default()
        }
    }

    /// Returns the number of mount points under `below`.
    pub fn mounts(&self, below: &Path) -> usize {
        self.folder
            .mounts()
            .iter()
            .filter(|point| point.starts_with(below))
            .count()
    }
}

/// Returns the IPv6 address of the machine with this IPv4 address.
pub fn ipv6(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, address.octets()[3].into())
}

/// Returns the source address of a task's DNS queries.
pub fn dns_client(id: EndpointId) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, 0, u8::try_from(id).unwrap())
}

pub fn network(subnet: &str, gateway: &str) -> Network {
    let (subnet, gateway) = (subnet.parse().unwrap(), gateway.parse().unwrap());
    Network {
        name: String::new(),
        subnet,
        gateway,
        mtu: 1450,
        internal: false,
        ingress: false,
    }
}

/// Connects `netns` to the test cluster's bridge with a veth pair. The end on the bridge is named `port`, and the end
/// in `netns` is `eth0` with `address`.
pub async fn plug(switch: &Netlink, netns: &Netns, port: &str, address: Ipv4Addr) {
    let here = VethEnd {
        name: port,
        mac: None,
        netns: None,
    };
    let there = VethEnd {
        name: "eth0",
        mac: None,
        netns: Some(netns),
    };
    switch
        .add_veth(&Veth {
            here,
            there,
            mtu: 1500,
        })
        .await
        .unwrap();
    switch.set_controller(port, Some("br0")).await.unwrap();
    switch.set_up(port, true).await.unwrap();
    let inside = Netlink::open(netns).unwrap();
    inside
        .add_address("eth0", IpNet::new(address.into(), 24).unwrap())
        .await
        .unwrap();
    inside.set_up("lo", true).await.unwrap();
    inside.set_up("eth0", true).await.unwrap();
}

/// Runs a shell script in the network namespace `netns`. If the script fails, the error contains the script's standard
/// error output.
pub fn shell(netns: &Netns, script: &str) -> Result<(), String> {
    let done = netns
        .run(|| Command::new("sh").args(["-ec", script]).output())
        .unwrap()
        .unwrap();
    if done.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&done.stderr).trim().to_owned())
    }
}

/// Waits until the host has been up for `minimum` nanoseconds. Returns the uptime (`CLOCK_MONOTONIC`) in nanoseconds.
///
/// Conntrack timestamps count from boot, so a test cannot create an entry that is older than the host's uptime.
pub async fn wait_for_uptime(minimum: u64) -> u64 {
    tokio::time::sleep(Duration::from_nanos(minimum.saturating_sub(monotonic_now()))).await;
    monotonic_now()
}

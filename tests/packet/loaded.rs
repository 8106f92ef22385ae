//! Loads the eBPF object and creates the simulated node's interfaces, once for all packet tests.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{LazyLock, Mutex};

use aya::maps::Array;
use aya::programs::{Program, SchedClassifier};
use aya::{Ebpf, EbpfLoader};
use mesh_abi::allowance::Share;
use mesh_abi::{allowance, map, program};
use mesh_dataplane::netns::Netns;

use crate::clock::Clock;
use crate::run::Tunnel;
use crate::world::{
    FLOWS_CAPACITY, HOST_IF, NEIGHBOUR, NODE, OPENING_CAPACITY, PEER, REQUESTS_CAPACITY, UPLINK,
};

/// The eBPF object, loaded once and used by one test at a time.
pub struct Loaded {
    pub ebpf: Ebpf,
    pub netns: Netns,
    pub tunnel: Tunnel,
    pub clock: Clock,
    programs: HashMap<&'static str, OwnedFd>,
}

impl Loaded {
    pub fn program(&self, name: &str) -> BorrowedFd<'_> {
        self.programs[name].as_fd()
    }
}

pub static LOADED: LazyLock<Mutex<Loaded>> = LazyLock::new(|| Mutex::new(load()));

/// Returns the eBPF object under test: the file named by `$MESH_EBPF_OBJECT`, or else the one embedded in meshd.
pub fn object() -> Vec<u8> {
    match std::env::var_os("MESH_EBPF_OBJECT") {
        Some(path) => std::fs::read(path).unwrap(),
        None => mesh_dataplane::bpf::object::OBJECT.to_vec(),
    }
}

fn load() -> Loaded {
    let netns = Netns::anonymous().unwrap();
    netns.run(make_interfaces).unwrap();
    let mut loader = EbpfLoader::new();
    loader
        .map_max_entries(map::FLOWS, FLOWS_CAPACITY)
        .map_max_entries(map::REQUEST_FLOWS, REQUESTS_CAPACITY);
    let (shares, slots) = allowance::shares(OPENING_CAPACITY, REQUESTS_CAPACITY);
    loader
        .map_max_entries(map::FLOWS_OPENING, OPENING_CAPACITY)
        .map_max_entries(map::EXCESS_ENTRIES, slots);
    let (object, clock) = (object(), Clock::new());
    let mut ebpf = loader.load(&object).unwrap();
    let mut array: Array<_, Share> = Array::try_from(ebpf.map_mut(map::SHARES).unwrap()).unwrap();
    (0..)
        .zip(shares)
        .for_each(|(index, share)| array.set(index, &share, 0).unwrap());
    let mut programs = HashMap::new();
    for name in program::ALL.into_iter().chain([program::UPLINK_XDP]) {
        let program = if crate::SIMULATE_CLOCK {
            clock.load_program(&object, name, |map| ebpf.map(map).unwrap())
        } else {
            load_unmodified(&mut ebpf, name)
        };
        programs.insert(name, program);
    }
    let tunnel = Tunnel::before(programs[program::OVERLAY_INGRESS].as_fd()).unwrap();
    Loaded {
        ebpf,
        netns,
        tunnel,
        clock,
        programs,
    }
}

/// Loads the tc or XDP program `name` as meshd does, so that the program reads the kernel's clock.
pub fn load_unmodified(ebpf: &mut Ebpf, name: &str) -> OwnedFd {
    let program = ebpf.program_mut(name).unwrap();
    match &mut *program {
        Program::Xdp(xdp) => xdp.load().unwrap(),
        other => <&mut SchedClassifier>::try_from(other).unwrap().load().unwrap(),
    }
    program.fd().unwrap().as_fd().try_clone_to_owned().unwrap()
}

fn make_interfaces() {
    let ip = |arguments: &str| {
        let status = std::process::Command::new("ip")
            .args(arguments.split(' '))
            .status()
            .unwrap();
        assert!(status.success(), "ip {arguments}");
    };
    for index in [2, 4, 6] {
        let (one, other) = (index, index + 1);
        ip(&format!(
            "link add if{one} index {one} type veth peer name if{other} index {other}"
        ));
    }
    // Enable GRO so that the veth registers a receive queue, which an XDP test run needs.
    assert!(
        std::process::Command::new("ethtool")
            .args(["-K", "if6", "gro", "on"])
            .status()
            .unwrap()
            .success()
    );
    // Set up the interfaces and routes. The default route uses the uplink. 198.51.100.0/24 is unreachable, and
    // 203.0.113.0/24 is routed through an interface that is not an uplink.
    for interface in ["lo", "if4", "if5", "if6", "if7"] {
        ip(&format!("link set {interface} up"));
    }
    std::fs::write("/proc/sys/net/ipv4/conf/lo/forwarding", "1").unwrap();
    ip(&format!("address add {NODE}/24 dev if{UPLINK}"));
    ip(&format!("route add default via 192.0.2.1 dev if{UPLINK}"));
    // Deliberately add no neighbour entry for the node `PEER2`. Packets for that node are then encapsulated by the
    // kernel's VXLAN device instead of by the eBPF programs.
    ip(&format!(
        "neighbour add {PEER} lladdr 02:00:00:00:00:12 dev if{UPLINK} nud permanent"
    ));
    ip(&format!(
        "neighbour add {NEIGHBOUR} lladdr 02:00:00:00:00:99 dev if{UPLINK} nud permanent"
    ));
    ip("route add unreachable 198.51.100.0/24");
    ip("route add 203.0.113.0/24 dev if4");
    // The same for the IPv6 addresses of `family.rs`.
    std::fs::write(format!("/proc/sys/net/ipv6/conf/if{HOST_IF}/forwarding"), "1").unwrap();
    ip(&format!(
        "address add 2001:db8:c000:20b::1/56 dev if{UPLINK} nodad"
    ));
    ip(&format!("route add default via fe80::1 dev if{UPLINK}"));
    ip("route add unreachable 2001:db8:c633:6400::/56");
    ip("route add 2001:db8:cb00:7100::/56 dev if4");
}

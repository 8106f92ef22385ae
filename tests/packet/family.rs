//! Runs a test that is written with IPv4 addresses a second time, with the corresponding IPv6 addresses.
//!
//! In that run, IPv6 is on. All packets are IPv6 except those within the tasks' network, and the expected packets and the
//! subnets of policy rules are converted in the same way. Node numbers and tunnels stay IPv4.

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use mesh_abi::Be32;
use mesh_abi::addressing::TASK_CLIENT;
use mesh_abi::budget::Owner;
use mesh_abi::ipv6::Settings;

thread_local!(static IS_IPV6: Cell<bool> = const { Cell::new(false) });

/// Declares the module `ipv6`, which repeats the listed tests of the current module.
macro_rules! also_over_ipv6 {
    ($($test:ident),* $(,)?) => {
        mod ipv6 {$(
            #[test]
            fn $test() {
                $crate::family::select_ipv6(true);
                super::$test();
            }
        )*}
    };
}
pub(crate) use also_over_ipv6;

/// Selects the IP version for the rest of the calling thread.
pub fn select_ipv6(is_ipv6: bool) {
    IS_IPV6.set(is_ipv6);
}

pub fn is_ipv6() -> bool {
    IS_IPV6.get()
}

/// Returns the test node's IPv6 settings.
pub fn settings() -> Settings {
    if is_ipv6() {
        Settings::new(*b"the seed of the test run")
    } else {
        Settings::default()
    }
}

pub fn is_task(address: Ipv4Addr) -> bool {
    matches!(address.octets(), [10, 0, 1, _])
}

/// Returns the IPv6 address that corresponds to `address`. Each outside address gets its own /64.
pub fn to_ipv6(address: Ipv4Addr) -> Ipv6Addr {
    match address.octets() {
        _ if is_task(address) || address == Ipv4Addr::from(TASK_CLIENT) => {
            settings().task_address(address.into()).into()
        }
        [0, ..] => Ipv6Addr::UNSPECIFIED,
        [127, ..] => Ipv6Addr::LOCALHOST,
        [169, 254, 169, 254] => "fd00:ec2::254".parse().unwrap(),
        [169, 254, 53, _] => "fe80::1".parse().unwrap(),
        [224..=255, ..] => "ff02::1".parse().unwrap(),
        _ => Ipv6Addr::from_bits(0x2001_0db8 << 96 | u128::from(address.to_bits()) << 64 | 1),
    }
}

/// Returns the address `text` in the IP version of this run.
pub fn address(text: &str) -> IpAddr {
    let address = text.parse().unwrap();
    if is_ipv6() {
        to_ipv6(address).into()
    } else {
        address.into()
    }
}

/// Returns the subnet in the IP version of this run.
pub fn subnet(subnet: Ipv4Net) -> IpNet {
    if is_ipv6() {
        IpNet::new_assert(to_ipv6(subnet.addr()).into(), 32 + subnet.prefix_len()).trunc()
    } else {
        subnet.into()
    }
}

/// Returns the form in which the maps hold the [`address`] `text`.
pub fn short(text: &str) -> Be32 {
    settings().short_form(address(text)).into()
}

/// Returns the owner that pays for the flows from the [`address`] `text`.
pub fn client(text: &str) -> Owner {
    match address(text) {
        IpAddr::V4(address) => Owner::client(address.into()),
        IpAddr::V6(address) => Owner::ipv6_client(&address.into()),
    }
}

/// Returns the offset of the transport header in a frame from or to an outside address.
pub fn transport_offset() -> usize {
    if is_ipv6() { 54 } else { 34 }
}

//! The addresses that the egress rule `internet` allows, and those of private clients.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The ranges that are not globally reachable (RFC 6890), multicast, and Azure's platform address 168.63.129.16. The
/// metadata services of the other clouds are in 169.254.0.0/16, 100.64.0.0/10 and 192.0.0.0/24.
const EXCLUDED: [Ipv4Net; 14] = [
    Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8),
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
    Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(168, 63, 129, 16), 32),
    Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 0, 0), 24),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 2, 0), 24),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15),
    Ipv4Net::new_assert(Ipv4Addr::new(198, 51, 100, 0), 24),
    Ipv4Net::new_assert(Ipv4Addr::new(203, 0, 113, 0), 24),
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3),
];

/// The global unicast addresses of IPv6 (RFC 4291 section 2.4).
const GLOBAL: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0), 3);

const DOCUMENTATION: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0), 32);

/// The parts of [`GLOBAL`] for documentation, and those that can tunnel to a private IPv4 address (Teredo and 6to4).
const EXCLUDED_IPV6: [Ipv6Net; 3] = [
    Ipv6Net::new_assert(Ipv6Addr::new(0x2001, 0, 0, 0, 0, 0, 0, 0), 32),
    DOCUMENTATION,
    Ipv6Net::new_assert(Ipv6Addr::new(0x2002, 0, 0, 0, 0, 0, 0, 0), 16),
];

/// The well-known prefix of NAT64 (RFC 6052).
const NAT64: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0);

/// Returns the smallest set of subnets that covers exactly the public addresses. These include the NAT64 forms of the
/// public IPv4 addresses.
pub fn public_subnets() -> Vec<IpNet> {
    let ipv4 = without(Ipv4Net::default().into(), &EXCLUDED.map(IpNet::V4));
    let translated = ipv4.iter().filter_map(|subnet| match subnet {
        IpNet::V4(subnet) => {
            let address = Ipv6Addr::from_bits(NAT64.to_bits() | u128::from(subnet.addr().to_bits()));
            IpNet::new(address.into(), 96 + subnet.prefix_len()).ok()
        }
        IpNet::V6(_) => None,
    });
    ipv4.iter()
        .copied()
        .chain(translated)
        .chain(without(GLOBAL.into(), &EXCLUDED_IPV6.map(IpNet::V6)))
        .collect()
}

/// Returns the subnets of private and loopback clients: those that no router on the internet forwards.
pub fn private_subnets() -> impl Iterator<Item = IpNet> {
    let ipv6 = [
        (Ipv6Addr::LOCALHOST, 128),
        (first_segment(0xfc00), 7),
        (first_segment(0xfe80), 10),
    ];
    let ipv6 = ipv6
        .map(|(address, bits)| Ipv6Net::new_assert(address, bits))
        .into_iter()
        .chain([DOCUMENTATION]);
    EXCLUDED.into_iter().map(IpNet::V4).chain(ipv6.map(IpNet::V6))
}

const fn first_segment(segment: u16) -> Ipv6Addr {
    Ipv6Addr::new(segment, 0, 0, 0, 0, 0, 0, 0)
}

fn without(whole: IpNet, excluded: &[IpNet]) -> Vec<IpNet> {
    let (mut rest, mut pending) = (Vec::new(), vec![whole]);
    while let Some(subnet) = pending.pop() {
        if excluded.iter().all(|excluded| !subnet.contains(excluded)) {
            rest.push(subnet);
        } else if !excluded.contains(&subnet) {
            pending.extend(subnet.subnets(subnet.prefix_len() + 1).into_iter().flatten());
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_is_either_public_or_excluded() {
        let ipv4 = |subnet| {
            if let IpNet::V4(subnet) = subnet {
                Some(subnet)
            } else {
                None
            }
        };
        let mut all: Vec<_> = public_subnets().into_iter().filter_map(ipv4).collect();
        all.extend(EXCLUDED);
        all.sort_unstable();
        let mut next = 0_u64;
        for subnet in all {
            assert_eq!(u64::from(subnet.network().to_bits()), next, "{subnet}");
            next = u64::from(subnet.broadcast().to_bits()) + 1;
        }
        assert_eq!(next, 1 << 32);
    }

    #[test]
    fn private_ipv4_address_is_not_public_in_any_ipv6_form() {
        let is_public = |text: &str| {
            public_subnets()
                .iter()
                .any(|it| it.contains(&text.parse::<std::net::IpAddr>().unwrap()))
        };
        assert!(
            ["2606:4700::1111", "2001:4860::8888", "64:ff9b::1.1.1.1"]
                .into_iter()
                .all(is_public)
        );
        let private = [
            "64:ff9b::10.0.0.1",
            "::ffff:1.1.1.1",
            "2002:a00:1::",
            "fd00:ec2::254",
            "fe80::1",
            "2001:db8::1",
        ];
        assert!(!private.into_iter().any(is_public));
    }
}

//! The addresses that the egress rule `internet` allows.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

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

/// Returns the smallest set of subnets that covers exactly the public IPv4 addresses.
pub fn public_subnets() -> Vec<Ipv4Net> {
    let (mut public, mut pending) = (Vec::new(), vec![Ipv4Net::default()]);
    while let Some(subnet) = pending.pop() {
        if EXCLUDED.iter().all(|excluded| !subnet.contains(excluded)) {
            public.push(subnet);
        } else if !EXCLUDED.contains(&subnet) {
            pending.extend(subnet.subnets(subnet.prefix_len() + 1).into_iter().flatten());
        }
    }
    public
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_is_either_public_or_excluded() {
        let mut all = public_subnets();
        all.extend(EXCLUDED);
        all.sort_unstable();
        let mut next = 0_u64;
        for subnet in all {
            assert_eq!(u64::from(subnet.network().to_bits()), next, "{subnet}");
            next = u64::from(subnet.broadcast().to_bits()) + 1;
        }
        assert_eq!(next, 1 << 32);
    }
}

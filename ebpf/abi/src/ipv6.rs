//! IPv6 for published ports and egress. The maps and the conntrack keys hold a 32-bit *short form* of each address.
//!
//! | Address | Short form |
//! |---|---|
//! | A task, or [`TASK_CLIENT`](crate::addressing::TASK_CLIENT) | Its IPv4 address, which follows [`Settings::prefix`] |
//! | A node or an outside party | A *handle*: a keyed hash in 252.0.0.0/6 |
//! | Multicast | 224.0.0.1 |
//! | Unspecified, loopback, IPv4-mapped or link-local | 0.0.0.0 |
//!
//! Conntrack, balancing and policy therefore have one implementation, and there is no table of handles that a flood could
//! fill. Two addresses can have the same handle, so a flow also stores its full addresses ([`Ends`]). Policy and budgets
//! use the full address. An IPv4 packet with a handle as its source or destination is never forwarded.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::byte_order::Be32;

/// The smallest MTU of an IPv6 link, in bytes (RFC 8200 section 5).
pub const MTU_MIN: u16 = 1280;

/// The lowest handle.
pub const FIRST_HANDLE: Be32 = Be32::new(0xfc00_0000);

shared! {
    /// An IPv6 address.
    pub struct Address: 16 {
        pub words: [Be32; 4],
    }

    /// The full addresses of an IPv6 flow. Both are zero in an IPv4 flow.
    pub struct Ends: 32 {
        /// The client of a published port, or the destination of egress traffic.
        pub outside: Address,
        /// The address that the client has connected to, or the source address of egress traffic after NAT.
        pub node: Address,
    }

    /// The cluster's IPv6 parameters, which never change. All fields are zero while IPv6 is off.
    pub struct Settings: 28 {
        /// The first 96 bits of the tasks' addresses, which are unique local addresses (RFC 4193).
        pub prefix: [Be32; 3],
        /// The secret key of the handles. All nodes have the same key, so that they hash a flow to the same backend.
        pub key: [u32; 4],
    }
}

/// Returns whether `address` is a handle. The broadcast address is not.
#[inline(always)]
pub const fn is_handle(address: Be32) -> bool {
    address.get().wrapping_add(1) > FIRST_HANDLE.get()
}

impl Address {
    /// Returns the IPv4-mapped form of `address` (RFC 4291 section 2.5.5.2).
    #[inline(always)]
    pub const fn mapped(address: Be32) -> Self {
        Self {
            words: [Be32::ZERO, Be32::ZERO, Be32::new(0xffff), address],
        }
    }

    /// Compares two addresses. Unlike `==`, this does not call `memcmp`.
    #[inline(always)]
    pub const fn equals(&self, other: &Self) -> bool {
        self.has_prefix([other.words[0], other.words[1], other.words[2]])
            && self.words[3].raw() == other.words[3].raw()
    }

    #[inline(always)]
    const fn has_prefix(&self, [a, b, c]: [Be32; 3]) -> bool {
        (self.words[0].raw() ^ a.raw()) | (self.words[1].raw() ^ b.raw()) | (self.words[2].raw() ^ c.raw())
            == 0
    }

    /// Returns the IPv4 address that this address stands for in a NAT64 prefix of 96 bits: `64:ff9b::/96` (RFC 6052), or
    /// one in `64:ff9b:1::/48` (RFC 8215).
    #[inline(always)]
    pub const fn embedded(&self) -> Option<Be32> {
        if self.words[0].get() == 0x0064_ff9b {
            Some(self.words[3])
        } else {
            None
        }
    }

    /// Returns the IPv4 address whose restrictions also apply to this destination: the embedded address, or
    /// 169.254.169.254 for the metadata services of AWS (with EKS), Google, Linode, Oracle and Scaleway.
    #[inline(always)]
    pub const fn restricted_as(&self) -> Option<Be32> {
        match [
            self.words[0].get(),
            self.words[1].get(),
            self.words[2].get(),
            self.words[3].get(),
        ] {
            [0xfd00_0ec2, 0, 0, 0x254 | 0x23]
            | [0xfd20_00ce, 0, 0, 0x254]
            | [0xfd00_a9fe, 0xa9fe_0000, 0, 1]
            | [0xfd00_00c1, 0, 0, 0xa9fe_a9fe]
            | [0xfd00_0042, 0, 0, 0x42] => Some(Be32::new(0xa9fe_a9fe)),
            _ => self.embedded(),
        }
    }
}

impl Ends {
    /// Returns whether these are the addresses of an IPv6 flow or packet.
    #[inline(always)]
    pub const fn is_set(&self) -> bool {
        self.outside.words[0].raw() | self.node.words[0].raw() != 0
    }
}

impl Settings {
    /// Derives the settings from the cluster's random `seed`.
    pub fn new(seed: [u8; 24]) -> Self {
        let word = |index: usize| u32::from_be_bytes(seed.as_chunks().0[index]);
        let prefix = [0xfd00_0000 | word(0) >> 8, word(1) << 16, 0].map(Be32::new);
        Self {
            prefix,
            key: [2, 3, 4, 5].map(word),
        }
    }

    #[inline(always)]
    pub const fn is_enabled(&self) -> bool {
        self.prefix[0].raw() != 0
    }

    /// Returns the IPv6 address of the task with the IPv4 address `address`.
    #[inline(always)]
    pub const fn task_address(&self, address: Be32) -> Address {
        Address {
            words: [self.prefix[0], self.prefix[1], self.prefix[2], address],
        }
    }

    /// Returns whether `address` has the prefix of the tasks.
    #[inline(always)]
    pub const fn is_inside(&self, address: &Address) -> bool {
        self.is_enabled() && address.has_prefix(self.prefix)
    }

    /// Returns the short form of `address`.
    #[inline(always)]
    pub const fn shorten(&self, address: &Address) -> Be32 {
        match address.words[0].get() {
            _ if self.is_inside(address) => address.words[3],
            0 | 1 | 0xfe80_0000..=0xfebf_ffff => Be32::ZERO,
            0xff00_0000.. => Be32::new(0xe000_0001),
            _ => self.handle(address),
        }
    }

    /// Hashes `address` with NH (RFC 4418 section 5.2.2), and reduces the result to a handle.
    #[inline(always)]
    const fn handle(&self, address: &Address) -> Be32 {
        let sum = self.product(address, 0).wrapping_add(self.product(address, 2));
        let hash = ((sum ^ sum >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32;
        Be32::new(FIRST_HANDLE.get() + hash % !FIRST_HANDLE.get())
    }

    #[inline(always)]
    const fn product(&self, address: &Address, at: usize) -> u64 {
        address.words[at].get().wrapping_add(self.key[at]) as u64
            * address.words[at + 1].get().wrapping_add(self.key[at + 1]) as u64
    }

    /// Returns the form in which the maps hold an address of either family.
    pub fn short_form(&self, address: IpAddr) -> Ipv4Addr {
        match address {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) => self.shorten(&address.into()).into(),
        }
    }

    /// Returns the real address behind `short`, in a flow or packet with these `ends`.
    pub fn widen(&self, short: Be32, ends: &Ends) -> IpAddr {
        if !ends.is_set() {
            return Ipv4Addr::from(short).into();
        }
        let known = [ends.outside, ends.node]
            .into_iter()
            .find(|end| self.shorten(end) == short);
        Ipv6Addr::from(known.unwrap_or(self.task_address(short))).into()
    }
}

impl From<Ipv6Addr> for Address {
    fn from(address: Ipv6Addr) -> Self {
        let word = |index: usize| Be32::from_raw(u32::from_ne_bytes(address.octets().as_chunks().0[index]));
        Self {
            words: core::array::from_fn(word),
        }
    }
}

impl From<Address> for Ipv6Addr {
    fn from(address: Address) -> Self {
        Self::from(core::array::from_fn::<u8, 16, _>(|at| {
            address.words[at / 4].bytes()[at % 4]
        }))
    }
}

impl From<IpAddr> for Address {
    /// Converts an IPv4 address to its [mapped](Self::mapped) form.
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::mapped(address.into()),
            IpAddr::V6(address) => address.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn settings(seed: u8) -> Settings {
        Settings::new(core::array::from_fn(|at| {
            u8::try_from(at).unwrap().wrapping_mul(157) ^ seed
        }))
    }

    #[test]
    fn only_addresses_of_other_machines_have_handles() {
        let short = |text: &str| settings(1).short_form(text.parse().unwrap());
        for text in ["::", "::1", "::ffff:10.0.0.1", "fe80::1"] {
            assert_eq!(short(text), Ipv4Addr::UNSPECIFIED, "{text}");
        }
        assert!(short("ff02::1").is_multicast() && is_handle(short("2001:db8::1").into()));
        let task = Be32::new(0x0a00_0102);
        assert_eq!(settings(1).shorten(&settings(1).task_address(task)), task);
        assert_eq!(
            [0xfbff_ffff, 0xfc00_0000, u32::MAX].map(Be32::new).map(is_handle),
            [false, true, false]
        );
    }

    #[test]
    fn handles_of_neighbouring_addresses_rarely_collide_and_depend_on_the_key() {
        for shift in [0, 32, 64] {
            let address =
                |number: u128| IpAddr::from(Ipv6Addr::from_bits(0x2001_0db8 << 96 | number << shift));
            let handles = |seed| {
                (0..10_000)
                    .map(|it| settings(seed).short_form(address(it)))
                    .collect::<BTreeSet<_>>()
            };
            assert!(handles(1).len() > 9_990 && handles(1).intersection(&handles(2)).count() < 10);
        }
    }
}

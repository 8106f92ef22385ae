//! Map types for the DNS names that the eBPF programs resolve in the kernel, and constants shared with the userspace
//! DNS server.

use crate::byte_order::Be32;
use crate::conntrack::SECOND;

/// TTL in seconds of DNS records for cluster names.
///
/// Swarm uses 600, but a caching client would then keep using the address of a task that is gone. A short TTL costs
/// little, because the client's own node answers each query within microseconds.
pub const TTL: u32 = 1;
/// EDNS UDP payload size that responses advertise, in bytes. This size avoids fragmentation on almost all paths (DNS
/// flag day 2020).
pub const UDP_MAX: u16 = 1232;

/// Maximum length in bytes of a wire-format name in [`DnsName`]. Queries for longer names are left to the userspace DNS
/// server.
pub const NAME_MAX: usize = 88;
/// Maximum number of addresses in a DNS response from the eBPF programs. With the longest name and an OPT record, the
/// response still fits into 512 bytes (RFC 1035 section 2.3.4).
pub const ADDRESSES_MAX: usize = 24;
/// Maximum number of networks that the eBPF programs search when they resolve a name for a client.
pub const NETWORKS_MAX: usize = 7;

/// Number of queries per second that one task can send to the DNS server. Queries answered in eBPF do not count.
pub const QUERY_RATE: u64 = 2_000;
/// Number of queries that an idle task can send to the DNS server at once.
pub const QUERY_BURST: u64 = 1024;
/// Time in which a task's [`DnsBudget`] regains one query, in nanoseconds.
pub const QUERY_INTERVAL: u64 = SECOND / QUERY_RATE;

const _: () = assert!(
    12 + NAME_MAX + 5 + 16 * ADDRESSES_MAX + 11 <= 512,
    "the largest DNS response must fit into 512 bytes"
);

shared! {
    /// Key of [`crate::map::DNS_NAMES`]: a DNS name within one network.
    pub struct DnsName: 96 {
        /// Name in DNS wire format (RFC 1035 section 3.1), in lower case, without the root label, padded with zeros.
        pub name: [u64; 11],
        /// Length of `name` in bytes, without the padding.
        pub length: u32,
        /// VNI of the network in which the name is defined.
        pub vni: u32,
    }

    /// Value of [`crate::map::DNS_NAMES`]: the IPv4 addresses to which a name resolves.
    pub struct DnsAddresses: 108 {
        /// Number of valid entries in `addresses`.
        pub count: u32,
        /// Priority of these addresses if the same name exists in several of a client's networks. The lowest rank wins.
        /// If ranks are equal, the network that comes first in the client's search order wins.
        pub rank: u16,
        /// Bit flags: [`SERVER_ONLY`] and [`CONTESTED`].
        pub flags: u16,
        pub addresses: [Be32; 24],
        /// The [tag](DnsNetworks::stack) of the stack to which all the addresses belong, or 0. A client of another
        /// stack adds [`FOREIGN_RANK`] to `rank`.
        pub stack: u32,
    }

    /// Value of [`crate::map::DNS_NETWORKS`]: the networks whose names a client can resolve.
    pub struct DnsNetworks: 36 {
        /// Number of valid entries in `vnis`.
        pub count: u32,
        /// VNIs of the client's networks, in the order in which they are searched for a name.
        pub vnis: [u32; 7],
        /// A hash of the name of the client's stack, with the highest bit set. It is 0 for a client outside a stack.
        pub stack: u32,
    }

    /// Value of [`crate::map::DNS_BUDGETS`]: a token bucket for the packets that one task sends to the DNS server.
    /// Both times are `CLOCK_MONOTONIC` nanoseconds.
    pub struct DnsBudget: 16 {
        /// Time at which the bucket is full again. Each query adds [`QUERY_INTERVAL`].
        pub full_at: u64,
        /// Time of the latest packet that was dropped because the bucket was empty, or 0 if there was none.
        pub limited_at: u64,
    }
}

/// Bit of [`DnsAddresses::flags`]: the name exists, but the map cannot hold all its addresses, so the DNS server must
/// answer.
pub const SERVER_ONLY: u16 = 1;

/// Bit of [`DnsAddresses::flags`]: the name means something else to the stacks that own it. Their addresses are under the
/// key whose `vni` is the exclusive or of the VNI and the stack's tag.
pub const CONTESTED: u16 = 2;

/// The penalty that makes any name of the client's own stack outrank all other names.
pub const FOREIGN_RANK: u16 = 256;

impl DnsName {
    /// Creates a key from a lower-case name in wire format. Returns `None` if the name is empty or longer than
    /// [`NAME_MAX`].
    pub fn new(vni: u32, bytes: &[u8]) -> Option<Self> {
        let length = u32::try_from(bytes.len()).ok().filter(|length| *length > 0)?;
        let mut padded = [0; NAME_MAX];
        padded.get_mut(..bytes.len())?.copy_from_slice(bytes);
        let mut name = [0; NAME_MAX / 8];
        for (word, bytes) in name.iter_mut().zip(padded.as_chunks().0) {
            *word = u64::from_ne_bytes(*bytes);
        }
        Some(Self { name, length, vni })
    }
}

impl DnsAddresses {
    /// Creates a map value from `addresses`. Returns `None` if there are more than [`ADDRESSES_MAX`].
    pub fn new(addresses: impl IntoIterator<Item = Be32>) -> Option<Self> {
        let mut value = Self::default();
        for address in addresses {
            *value.addresses.get_mut(value.count as usize)? = address;
            value.count += 1;
        }
        Some(value)
    }
}

/// Returns the number of queries that a frame of `length` bytes takes from a [`DnsBudget`].
///
/// A UDP frame pays for its memory in the server's receive queue. TCP bytes cost more, because one segment can hold
/// many queries. If `gso_size` is not 0, the kernel later splits the frame into packets with that many payload bytes,
/// and each packet counts.
#[inline(always)]
pub fn query_cost(length: u32, gso_size: u32, is_tcp: bool) -> u64 {
    let for_bytes = if is_tcp { length / 64 } else { length / 512 };
    1 + u64::from(for_bytes) + u64::from(length.checked_div(gso_size).unwrap_or(0))
}

/// Converts the ASCII letters in `word` to lower case. `word` holds eight bytes of a DNS name in wire format. The
/// length byte before each label is unaffected, because its value is below the ASCII code of `A`.
#[inline(always)]
#[must_use]
pub const fn lower_case(word: u64) -> u64 {
    const EACH: u64 = 0x0101_0101_0101_0101;
    let seven_bits = word & (0x7f * EACH);
    // Find the uppercase letters among eight characters at once. Each byte of `from_a` has its top bit set if its
    // character is at least `A`. Each byte of `beyond_z` has its top bit set if its character is greater than `Z`.
    let from_a = seven_bits + (0x80 - b'A' as u64) * EACH;
    let beyond_z = seven_bits + (0x7f - b'Z' as u64) * EACH;
    let upper = (from_a ^ beyond_z) & !word & (0x80 * EACH);
    word | upper >> 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowercase_conversion_affects_only_ascii_letters() {
        for byte in 0..=u8::MAX {
            for place in 0..8 {
                let mut bytes = *b"Zz@[\x3f\xc1A\xff";
                bytes[place] = byte;
                let expected = bytes.to_ascii_lowercase();
                assert_eq!(
                    lower_case(u64::from_ne_bytes(bytes)).to_ne_bytes()[..],
                    expected[..]
                );
            }
        }
    }

    #[test]
    fn dns_name_is_stored_in_wire_format() {
        let name = DnsName::new(7, b"\x05tasks\x03web").unwrap();
        let bytes: Vec<u8> = name.name.iter().flat_map(|word| word.to_ne_bytes()).collect();
        assert_eq!((&bytes[..11], name.length), (&b"\x05tasks\x03web\0"[..], 10));
        assert!(DnsName::new(7, &[1; NAME_MAX]).is_some());
        assert_eq!(
            (DnsName::new(7, &[1; NAME_MAX + 1]), DnsName::new(7, b"")),
            (None, None)
        );
    }

    #[test]
    fn query_cost_grows_with_bytes_and_segments() {
        assert_eq!([query_cost(80, 0, false), query_cost(1_400, 0, false)], [1, 3]);
        assert_eq!(query_cost(1_400, 0, true), 22);
        assert!(
            query_cost(42 + 128, 1, false) >= 128,
            "UDP_SEGMENT turns this frame into 128 datagrams"
        );
    }

    #[test]
    fn address_list_holds_at_most_24_entries() {
        let all = |count: u32| DnsAddresses::new((0..count).map(Be32::new));
        assert_eq!(all(2).unwrap().count, 2);
        assert_eq!(all(24).unwrap().addresses[23], Be32::new(23));
        assert_eq!(all(25), None);
    }
}

//! Answers DNS queries for cluster names in eBPF, even while the DNS server is down.
//!
//! The responses are byte for byte those of the DNS server, except for the order of the addresses. Only simple queries
//! are handled: one unfragmented datagram with one A or AAAA question and at most an OPT record without options. All
//! other queries, and those for names that are not in the map, go to the server unchanged. The server decides whether
//! to forward them or to report that the name does not exist.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::conntrack::UDP;
use mesh_abi::counter::Path;
use mesh_abi::dns::{
    self, ADDRESSES_MAX, CONTESTED, DnsAddresses, DnsName, FOREIGN_RANK, NETWORKS_MAX, SERVER_ONLY,
    lower_case,
};
use mesh_abi::drop::DropReason;
use mesh_abi::{Be32, checksum};

use crate::maps::{DNS_NAMES, DNS_NETWORKS, QUERY_NAME};
use crate::packet::skb::{Cover, Skb, random};
use crate::packet::verdict::count;
use crate::packet::{ETH_LEN, IP_LEN, Packet, PacketKind};
use crate::shared::Lookup;

/// Byte offset of the queried name in the frame. The name follows the Ethernet (14 bytes), IP (20), UDP (8) and DNS
/// (12) headers. See RFC 1035 section 4.1.1.
const HEADERS: usize = 54;
/// Byte offset of the IP header in the Ethernet frame.
const IP_AT: usize = 14;
/// Byte offset of the UDP header in the Ethernet frame.
const UDP_AT: usize = 34;
/// Byte offset of the DNS header in the Ethernet frame.
const MESSAGE_AT: usize = 42;

/// Number of bytes that follow the name's last label in a DNS question: the terminating zero byte, the type and the
/// class.
const AFTER_NAME: u32 = 5;
/// Length in bytes of an OPT record without options (RFC 6891 section 6.1.2).
const OPT_LEN: u32 = 11;
/// Length in bytes of an A record whose name is a compression pointer to the question.
const RECORD_LEN: u32 = 16;

/// DNS record type for IPv4 addresses.
const A: u8 = 1;
/// DNS record type for IPv6 addresses.
const AAAA: u8 = 28;
/// DNS record type of the EDNS pseudo-record.
const OPT: u8 = 41;

/// The value that [`answer_own_name`] returns after it has rewritten the DNS query into a response.
const ANSWERED: i32 = 1;
/// The value that [`answer_own_name`] returns if it has not answered a DNS query. The packet is unchanged and must go
/// to the DNS server.
const NOT_HANDLED: i32 = 0;
/// The value that [`answer_own_name`] returns if it could not write the DNS response into the packet.
const FAILED: i32 = -1;

/// The parts of a DNS query that determine its response.
struct Question {
    /// Requested record type: A or AAAA.
    kind: u8,
    /// DO (DNSSEC OK) bit of the query's OPT record.
    dnssec: u8,
    /// Value to add to the UDP checksum to cancel out the bytes of the query's OPT record. It is 0 if the query has no
    /// OPT record.
    opt: u32,
    /// Packet offset of the first byte after the question section.
    end: u32,
}

/// Tries to turn a DNS query into its response in place. Returns `false` if the query is unchanged and must go to the
/// DNS server. Fails if the response cannot be written.
#[inline(always)]
pub fn answer(packet: &Packet, client: Be32) -> Result<bool, DropReason> {
    if packet.protocol != UDP || packet.kind != PacketKind::Transport || packet.is_fragment() {
        return Ok(false);
    }
    match answer_own_name(packet.skb.0, client.raw(), packet.total.into()) {
        ANSWERED => Ok(true),
        NOT_HANDLED => Ok(false),
        _ => Err(DropReason::Helper),
    }
}

/// Rewrites a DNS query for a cluster name into its response. Returns `ANSWERED` on success, `NOT_HANDLED` if eBPF
/// cannot answer the query, or `FAILED` if the response cannot be written. The packet must be unfragmented UDP without
/// IP options.
///
/// [`answer`] calls this BPF global function, which the verifier checks only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn answer_own_name(skb: *mut __sk_buff, client: u32, total: u32) -> i32 {
    let skb = Skb(skb);
    let mut question = Question {
        kind: 0,
        dnssec: 0,
        opt: 0,
        end: 0,
    };
    let Some(name) = parse(skb, total, &mut question) else {
        return NOT_HANDLED;
    };
    let Some(found) = look_up(name, Be32::from_raw(client)) else {
        return NOT_HANDLED;
    };
    count(skb, Path::DnsOwnName);
    if write(skb, &question, found).is_ok() {
        ANSWERED
    } else {
        FAILED
    }
}

/// Parses the DNS query in the packet into `question`, and returns the queried name. `total` is the length of the IP
/// packet in bytes. Returns `None` if the userspace DNS server must answer the query.
#[inline(never)]
fn parse(skb: Skb, total: u32, question: &mut Question) -> Option<&'static mut DnsName> {
    let head: [u8; HEADERS - UDP_AT] = skb.load(UDP_AT as u32)?;
    let [
        _,
        _,
        _,
        _,
        high,
        low,
        sum_high,
        sum_low,
        _,
        _,
        flags,
        _,
        counts @ ..,
    ] = head;
    // Pass the query on to the userspace DNS server in any of these cases:
    //
    // - The UDP length does not match the IP length.
    // - The query has no UDP checksum. The response's checksum is derived from the query's checksum.
    // - The message is not a standard query: its QR bit or its opcode is nonzero.
    let is_whole = u32::from(u16::from_be_bytes([high, low])) + IP_LEN == total;
    if !is_whole || sum_high | sum_low == 0 || flags & 0xf8 != 0 {
        return None;
    }
    let with_opt = match u64::from_be_bytes(counts) {
        0x0001_0000_0000_0000 => false,
        0x0001_0000_0000_0001 => true,
        _ => return None,
    };
    let around = HEADERS as u32 + AFTER_NAME + if with_opt { OPT_LEN } else { 0 };
    let length = (ETH_LEN + total).wrapping_sub(around);
    // SAFETY: only this function borrows the per-CPU buffer, once for each packet, and tc programs run with softirqs
    // disabled, so this is the only reference.
    let name = unsafe { &mut *QUERY_NAME.get_ptr_mut(0)? };
    *name = DnsName {
        name: [0; 11],
        length,
        vni: 0,
    };
    if !skb.load_variable_len(HEADERS as u32, length, &mut name.name) {
        return None;
    }
    let at = HEADERS as u32 + length;
    let [root, type_high, kind, class_high, class]: [u8; 5] = skb.load(at)?;
    if root | type_high | class_high != 0 || class != 1 || !matches!(kind, A | AAAA) {
        return None;
    }
    (question.kind, question.end) = (kind, at + AFTER_NAME);
    if with_opt {
        let [
            root,
            type_high,
            kind,
            s0,
            s1,
            code,
            version,
            f0,
            f1,
            options_high,
            options,
        ]: [u8; 11] = skb.load(question.end)?;
        if root | type_high | code | version | options_high | options != 0 || kind != OPT {
            return None;
        }
        question.dnssec = f0 & 0x80;
        let removed = [255, 255, !OPT, !s0, !s1, 255, 255, !f0, !f1, 255, 255, 255];
        question.opt = checksum::add(0, &removed);
    }
    for word in &mut name.name {
        *word = lower_case(*word);
    }
    Some(name)
}

/// Looks up `name` in each network of the querying task. `client` is the source address of that task's DNS queries.
///
/// If the name exists in several networks, prefers the client's stack, and then the lowest `rank`. Returns `None` if the
/// userspace DNS server must answer: either the name was not found, or it is flagged `SERVER_ONLY`.
///
/// A call from [`parse`] would add this function's stack frames to its large one.
#[inline(never)]
fn look_up(name: &mut DnsName, client: Be32) -> Option<&'static DnsAddresses> {
    let networks = DNS_NETWORKS.lookup(client)?;
    let mut best = u64::MAX;
    for slot in 0..NETWORKS_MAX {
        if slot as u32 >= networks.count {
            break;
        }
        name.vni = networks.vnis[slot];
        best = better_name(name, networks.stack, best);
    }
    if best == u64::MAX {
        return None;
    }
    name.vni = best as u32;
    DNS_NAMES
        .lookup(&*name)
        .filter(|found| found.flags & SERVER_ONLY == 0)
}

/// Returns the entry that `name` has for a client of `stack` if it outranks `best`, and otherwise `best`. An entry is its
/// rank followed by the `vni` of its key. This is a BPF global function, so that its branches are verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn better_name(name: *mut DnsName, stack: u32, best: u64) -> u64 {
    // SAFETY: the only caller, `look_up`, passes a reference.
    let Some(name) = (unsafe { name.as_mut() }) else {
        return best;
    };
    let Some(mut found) = DNS_NAMES.lookup(&*name) else {
        return best;
    };
    if found.flags & CONTESTED != 0 {
        name.vni ^= stack;
        match DNS_NAMES.lookup(&*name) {
            Some(own) => found = own,
            None => name.vni ^= stack,
        }
    }
    let penalty = if found.stack == stack && stack != 0 {
        0
    } else {
        FOREIGN_RANK
    };
    let rank = u64::from(found.rank) + u64::from(penalty);
    if rank < best >> 32 {
        rank << 32 | u64::from(name.vni)
    } else {
        best
    }
}

/// Rewrites the query into a response. An A query gets the addresses in `found`, and an AAAA query gets an empty
/// answer.
#[inline(never)]
fn write(skb: Skb, question: &Question, found: &DnsAddresses) -> Result<(), DropReason> {
    let records = if question.kind == A {
        found.count.min(ADDRESSES_MAX as u32)
    } else {
        0
    };
    let grown = records * RECORD_LEN;
    let mut sum = 0;
    if records != 0 {
        skb.resize(question.end + grown + if question.opt != 0 { OPT_LEN } else { 0 })?;
        sum = put_records(skb, question.end, found, records)?;
    }
    if question.opt != 0 {
        let [size_high, size_low] = dns::UDP_MAX.to_be_bytes();
        // Copy the DO (DNSSEC OK) bit from the query into the response's OPT record (RFC 3225 section 3).
        let opt = [0, 0, OPT, size_high, size_low, 0, 0, question.dnssec, 0, 0, 0];
        skb.store(question.end + grown, &opt)?;
        sum = checksum::add(sum + question.opt, &opt);
    }
    let mut change = !checksum::finish(sum);
    // The UDP checksum is a sum of 16-bit words. If the added DNS records start at an odd offset, each of their bytes
    // falls into the other half of a word. Swap the two bytes of the records' sum to account for that.
    if question.end & 1 == 1 {
        change = change.swap_bytes();
    }
    let mut head = [0; HEADERS];
    if !skb.load_into(0, &mut head) {
        return Err(DropReason::Helper);
    }
    let (change, longer) = make_response_headers(&mut head, u32::from(change), records);
    skb.store(0, &head)?;
    let check = UDP_AT as u32 + 6;
    if longer != 0 {
        skb.fix_checksum(check, longer, Cover::Pseudo, true)?;
    }
    skb.fix_checksum(check, change, Cover::Body, true)
}

/// Writes A records for the first `records` addresses in `found` into the packet, at byte offset `at`. The order of the
/// addresses is rotated by a random amount. Returns the contribution of the written bytes to the UDP checksum.
#[inline(always)]
fn put_records(skb: Skb, at: u32, found: &DnsAddresses, records: u32) -> Result<u32, DropReason> {
    let [t0, t1, t2, t3] = dns::TTL.to_be_bytes();
    let first = random() % records;
    let mut sum = 0;
    for index in 0..ADDRESSES_MAX as u32 {
        if index >= records {
            break;
        }
        let slot = first + index;
        let slot = if slot < records { slot } else { slot - records };
        let Some(address) = found.addresses.get(slot as usize) else {
            break;
        };
        let [a, b, c, d] = address.bytes();
        // Build an A record of class IN. Its name is a compression pointer to the question at offset 12 (RFC 1035
        // section 4.1.4).
        let record = [0xc0, 12, 0, A, 0, 1, t0, t1, t2, t3, 0, 4, a, b, c, d];
        skb.store(at + index * RECORD_LEN, &record)?;
        sum = checksum::add(sum, &record);
    }
    Ok(sum)
}

/// Rewrites the headers of a DNS query into those of the response. Does not update the UDP checksum.
///
/// `change` is the checksum difference that earlier edits to the payload caused. The caller must apply both returned
/// values to the UDP checksum:
///
/// 1. The checksum difference for all changes to the datagram.
/// 2. The checksum difference for the length field of the pseudo header.
#[inline(always)]
fn make_response_headers(head: &mut [u8; HEADERS], change: u32, records: u32) -> (u32, u32) {
    // Swap the source and destination of the MAC addresses, IP addresses and UDP ports. Swapping does not change any
    // checksum.
    exchange::<6>(head, 0, 6);
    exchange::<4>(head, IP_AT + 12, IP_AT + 16);
    exchange::<2>(head, UDP_AT, UDP_AT + 2);
    let query_flags = [head[MESSAGE_AT + 2], head[MESSAGE_AT + 3]];
    // Set the DNS header flags QR (response), AA (authoritative answer) and RA (recursion available). Copy RD
    // (recursion desired) and CD (checking disabled) from the query.
    let flags = [0x84 | query_flags[0] & 1, 0x80 | query_flags[1] & 0x10];
    [head[MESSAGE_AT + 2], head[MESSAGE_AT + 3]] = flags;
    head[MESSAGE_AT + 7] = records as u8;
    let change = checksum::add(
        change,
        &[
            flags[0],
            flags[1],
            !query_flags[0],
            !query_flags[1],
            0,
            records as u8,
        ],
    );
    if records == 0 {
        return (change, 0);
    }
    let grown = (records * RECORD_LEN) as u16;
    let longer = increase_length_field(head, IP_AT + 2, grown);
    increase_length_field(head, UDP_AT + 4, grown);
    let check = u16::from_ne_bytes([head[IP_AT + 10], head[IP_AT + 11]]);
    [head[IP_AT + 10], head[IP_AT + 11]] = checksum::finish(u32::from(!check) + longer).to_ne_bytes();
    (change + longer, longer)
}

#[inline(always)]
fn exchange<const N: usize>(head: &mut [u8; HEADERS], one: usize, other: usize) {
    for at in 0..N {
        head.swap(one + at, other + at);
    }
}

/// Increases the 16-bit length field at offset `at` of `head` by `grown` bytes. Returns the value that must be added to
/// a checksum that covers the field.
#[inline(always)]
fn increase_length_field(head: &mut [u8; HEADERS], at: usize, grown: u16) -> u32 {
    let from = [head[at], head[at + 1]];
    let to = (u16::from_be_bytes(from) + grown).to_be_bytes();
    [head[at], head[at + 1]] = to;
    u32::from(!u16::from_ne_bytes(from)) + u32::from(u16::from_ne_bytes(to))
}

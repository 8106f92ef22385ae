//! Tests for DNS queries that are answered in eBPF.
//!
//! Each response must equal the DNS server's response to the same query and table, except for the order of the
//! addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use mesh_abi::counter::Path;
use mesh_abi::net::NodeConfig;
use mesh_abi::{map, program};
use mesh_dns::kernel_names::KernelNames;
use mesh_dns::server::{Action, Resolver, Transport};
use mesh_dns::table::{Client, NameKind, NameTarget, Table, Zone};

use crate::packet::{Packet, syn, udp};
use crate::world::{ANN_IF, BLUE, CID_IF, DNS_IF, NODE, RECEIVER, RED, VXLAN, World, ip, with_task_mac};

const SERVER: &str = "169.254.53.53:53";
/// A task that sends DNS queries. The elements are the task's interface index, the source address of its queries, and
/// that source address after NAT, as the DNS server sees it.
type DnsTask = (u32, &'static str, &'static str);
const ANN: DnsTask = (ANN_IF, "10.0.1.10:40000", "198.18.0.1:40000");
const CID: DnsTask = (CID_IF, "10.0.1.11:40000", "198.18.0.2:40000");

const A: u16 = 1;
const AAAA: u16 = 28;

fn zone(network: &str, names: &[(&str, NameKind, &[&str])]) -> Zone {
    let target =
        |kind, list: &[&str]| NameTarget::new(kind, list.iter().map(|text| text.parse().unwrap()).collect());
    let names = names
        .iter()
        .map(|(name, kind, list)| ((*name).to_owned(), target(*kind, list)));
    Zone {
        network: network.to_owned(),
        names: names.collect(),
        ..Zone::default()
    }
}

/// Returns the DNS records of two test networks, `Blue` and `red`. The task `ANN` is attached to both networks, and the
/// task `CID` only to `red`. Some DNS names exist in both networks, and some end with a network's name.
fn table() -> Table {
    use NameKind::{Alias, Hostname, Service, Task};
    let blue = [
        ("web", Service, &["10.0.1.100"][..]),
        ("tasks.web", Service, &["10.0.1.10", "10.0.1.11", "10.0.1.20"]),
        ("web.1.abcdefghijklmnopqrstuvwxy", Task, &["10.0.1.10"]),
        ("db", Hostname, &["10.0.1.66"]),
        ("db.red", Alias, &["10.0.1.67"]),
        ("api.red", Alias, &["10.0.1.68"]),
        ("login.example.com", Alias, &["10.0.1.69"]),
        ("idle", Service, &[]),
        ("six", Service, &["fd00::1", "10.0.1.9"]),
    ];
    let red = [
        ("web", Service, &["10.0.1.7"][..]),
        ("db", Service, &["10.0.1.8"]),
        ("api", Task, &["10.0.1.9"]),
    ];
    let mut zones = BTreeMap::from([(BLUE, zone("Blue", &blue)), (RED, zone("red", &red))]);
    let many = |count| (0..count).map(|last| IpAddr::from([10, 0, 2, last])).collect();
    for (name, count) in [("most", 24), ("more", 25)] {
        let target = NameTarget::new(Service, many(count));
        zones
            .get_mut(&BLUE)
            .unwrap()
            .names
            .insert(name.to_owned(), target);
    }
    let longest = NameTarget::new(Service, many(24));
    zones
        .get_mut(&RED)
        .unwrap()
        .names
        .insert(format!("{}.{}", "a".repeat(63), "b".repeat(23)), longest);
    let client = |zones: &[u32]| Client {
        zones: zones.to_vec(),
        internal: true,
        ..Client::default()
    };
    Table {
        version: 1,
        clients: BTreeMap::from([
            (Ipv4Addr::new(198, 18, 0, 1), client(&[BLUE, RED])),
            (Ipv4Addr::new(198, 18, 0, 2), client(&[RED])),
        ]),
        zones,
        ..Table::default()
    }
}

impl World {
    /// Writes the names of `table` to the BPF maps, as the daemon does.
    fn names(&mut self, table: &Table) {
        let KernelNames { networks, names, .. } = KernelNames::new(table, None);
        for (client, seen) in networks {
            self.put(map::DNS_NETWORKS, client, seen);
        }
        for (name, found) in names {
            self.put(map::DNS_NAMES, name, found.unwrap());
        }
    }
}

/// The two components that answer DNS queries: the eBPF programs and the DNS server's resolver. Both are loaded with
/// the same DNS table.
struct Both {
    world: World,
    server: Resolver,
}

impl Both {
    fn new() -> Self {
        Self::with(&table())
    }

    fn with(table: &Table) -> Self {
        let mut world = World::new();
        let server = Resolver::default();
        world.names(table);
        assert_eq!(server.publish(table), []);
        Self { world, server }
    }

    fn server_answer(&self, dns_task: DnsTask, message: &[u8]) -> Option<Vec<u8>> {
        let source = dns_task.2.split(':').next().unwrap().parse().unwrap();
        match self.server.answer(source, Transport::Udp, message) {
            Action::Reply(response) => Some(response),
            Action::Drop | Action::Forward(_) => None,
        }
    }

    /// Sends the DNS query `message` from `dns_task`, and returns whether the eBPF program answered it. If the program
    /// answered, asserts that the userspace DNS server would give the same response. Otherwise, asserts that the
    /// program forwarded the query to that server.
    fn ask(&mut self, dns_task: DnsTask, message: &[u8]) -> bool {
        // Refill the task's DNS budget.
        self.world.age(1);
        let (interface, task, client) = dns_task;
        let outcome = self.world.task(interface, &udp(task, SERVER).payload(message));
        if outcome.output.cb[1] == DNS_IF {
            outcome.reaches_task(DNS_IF, udp(client, SERVER).payload(message));
            return false;
        }
        let answered = outcome.bytes_to(interface);
        let expected = self.server_answer(dns_task, message).unwrap_or_default();
        // Build the expected packet from the userspace DNS server's response. The eBPF program may order the records
        // differently, so `in_order` sorts them before the comparison. The UDP checksums still match, because
        // reordering records of even length does not change the checksum.
        let expected = with_task_mac(interface, udp(SERVER, task).payload(&expected).bytes(), RECEIVER);
        assert_eq!(
            in_order(answered, message),
            in_order(expected, message),
            "{message:02x?}"
        );
        true
    }
}

/// Returns the Ethernet frame of a DNS response with its address records sorted, so that two responses can be compared.
fn in_order(mut frame: Vec<u8>, question: &[u8]) -> Vec<u8> {
    let Some(count) = frame.get(49).copied() else {
        return frame;
    };
    let end = 42 + 12 + question[12..].iter().position(|byte| *byte == 0).unwrap_or(0) + 5;
    let Some(records) = frame.get_mut(end..end + usize::from(count) * 16) else {
        return frame;
    };
    let mut sorted: Vec<_> = records.chunks(16).map(<[u8]>::to_vec).collect();
    sorted.sort();
    records.copy_from_slice(&sorted.concat());
    frame
}

/// A DNS query whose fields the tests can vary.
#[derive(Clone)]
struct Question {
    flags: [u8; 2],
    name: String,
    kind: u16,
    class: u16,
    counts: [u8; 4],
    rest: Vec<u8>,
}

impl Question {
    fn new(name: &str, kind: u16) -> Self {
        Self {
            flags: [1, 0],
            name: name.to_owned(),
            kind,
            class: 1,
            counts: [1, 0, 0, 0],
            rest: Vec::new(),
        }
    }

    fn opt(self, size: u16, flags: u8) -> Self {
        let [high, low] = size.to_be_bytes();
        let rest = vec![0, 0, 41, high, low, 0, 0, flags, 0, 0, 0];
        Self {
            counts: [1, 0, 0, 1],
            rest,
            ..self
        }
    }

    fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0xbe, 0xef, self.flags[0], self.flags[1]];
        bytes.extend(self.counts.iter().flat_map(|count| [0, *count]));
        for label in self.name.split('.') {
            bytes.push(u8::try_from(label.len()).unwrap());
            bytes.extend(label.bytes());
        }
        bytes.push(0);
        bytes.extend([self.kind.to_be_bytes(), self.class.to_be_bytes()].concat());
        bytes.extend(&self.rest);
        bytes
    }
}

/// Returns `name` with every second character in upper case.
fn mixed_case(name: &str) -> String {
    let each = name.char_indices();
    each.map(|(at, letter)| {
        if at % 2 == 0 {
            letter.to_ascii_uppercase()
        } else {
            letter
        }
    })
    .collect()
}

#[test]
fn name_means_the_own_stack_first() {
    let alias = |lasts: &[u8]| {
        NameTarget::new(
            NameKind::Alias,
            lasts.iter().map(|last| IpAddr::from([10, 0, 1, *last])).collect(),
        )
    };
    let owned = |owners: &[(&str, u8)]| NameTarget {
        stacks: owners
            .iter()
            .map(|(stack, last)| ((*stack).to_owned(), alias(&[*last])))
            .collect(),
        ..alias(&owners.iter().map(|(_, last)| *last).collect::<Vec<_>>())
    };
    let mut table = table();
    for (zone, name, owners) in [
        (BLUE, "redis", &[("blog", 1), ("shop", 2)][..]),
        (BLUE, "mail", &[("blog", 3)]),
        (RED, "mail", &[("shop", 4)]),
        (RED, "web", &[("shop", 5)]),
    ] {
        table
            .zones
            .get_mut(&zone)
            .unwrap()
            .names
            .insert(name.to_owned(), owned(owners));
    }
    for (stack, expected) in [
        ("shop", [&[2][..], &[4], &[5]]),
        ("blog", [&[1], &[3], &[100]]),
        ("wiki", [&[1, 2], &[3], &[100]]),
        ("", [&[1, 2], &[3], &[100]]),
    ] {
        table
            .clients
            .values_mut()
            .for_each(|client| stack.clone_into(&mut client.stack));
        let mut both = Both::with(&table);
        for (name, expected) in ["redis", "mail", "web"].into_iter().zip(expected) {
            let question = Question::new(name, A).bytes();
            assert!(both.ask(ANN, &question), "{name} in {stack}");
            let answer = both.server_answer(ANN, &question).unwrap();
            let mut lasts: Vec<_> = answer[question.len()..]
                .chunks(16)
                .map(|record| record[15])
                .collect();
            lasts.sort_unstable();
            assert_eq!(lasts, expected, "{name} in {stack}");
        }
    }
}

#[test]
fn ebpf_and_dns_server_give_identical_responses() {
    let mut both = Both::new();
    let longest = format!("{}.{}", "a".repeat(63), "b".repeat(23));
    let too_long = format!("{longest}.red");
    let rows = [
        (ANN, "web", true),
        (ANN, "web.blue", true),
        (ANN, "web.red", true),
        (CID, "web", true),
        (CID, "web.red", true),
        (CID, "web.blue", false),
        (ANN, "tasks.web", true),
        (ANN, "tasks.web.blue", true),
        (ANN, "web.1.abcdefghijklmnopqrstuvwxy", true),
        (ANN, "web.1.abcdefghijklmnopqrstuvwxy.blue", true),
        // These names have different meanings in two of the task's networks. `db` is both a service name and a
        // hostname, and the service takes precedence. `api.red` is both an alias and a task name, and the alias takes
        // precedence.
        (ANN, "db", true),
        (ANN, "db.red", true),
        (ANN, "api.red", true),
        (ANN, "login.example.com", true),
        (ANN, "idle", true),
        (ANN, "most", true),
        (CID, longest.as_str(), true),
        // The eBPF program forwards queries for these names to the DNS server, because their records do not fit into
        // the BPF map. `more` has too many addresses, `six` has an IPv6 address, and the last name is too long.
        (ANN, "more", false),
        (ANN, "six", false),
        (CID, too_long.as_str(), false),
        // These names do not exist in the networks of the task that sends the query. The eBPF program forwards such
        // queries to the DNS server.
        (ANN, "nosuch", false),
        (ANN, "example.com", false),
        (CID, "tasks.web", false),
        (CID, "idle", false),
    ];
    for (dns_task, name, in_ebpf) in rows {
        for name in [name.to_owned(), mixed_case(name)] {
            for question in [Question::new(&name, A), Question::new(&name, AAAA)] {
                assert_eq!(both.ask(dns_task, &question.bytes()), in_ebpf, "{name}");
                let with_opt = question.opt(1232, 0);
                assert_eq!(both.ask(dns_task, &with_opt.bytes()), in_ebpf, "{name} with EDNS");
            }
        }
    }
}

#[test]
fn dns_query_is_answered_in_ebpf_only_if_its_format_is_supported() {
    let mut both = Both::new();
    let plain = Question::new("web", A);
    let opt = plain.clone().opt(1232, 0);
    let with = |change: &dyn Fn(&mut Question)| {
        let mut question = opt.clone();
        change(&mut question);
        question
    };
    let flags = |high, low| Question {
        flags: [high, low],
        ..plain.clone()
    };
    let rows = [
        (plain.clone(), true),
        // The eBPF program still answers a query if the RD flag is clear or if the AD or CD flag is set. It also
        // ignores header bits that have no meaning in a query.
        (flags(0, 0), true),
        (flags(1, 0x20), true),
        (flags(1, 0x10), true),
        (flags(7, 0x4f), true),
        // The eBPF program does not answer a message that has the response (QR) bit set or an opcode other than QUERY.
        // Such a message is forwarded to the DNS server.
        (flags(0x81, 0), false),
        (flags(0x11, 0), false),
        (flags(0x29, 0), false),
        // The eBPF program answers a query regardless of its EDNS payload size and EDNS flags, such as DO (DNSSEC OK).
        (plain.clone().opt(0, 0), true),
        (plain.clone().opt(65_535, 0x80), true),
        (plain.clone().opt(512, 0x40), true),
        // eBPF forwards a query to the DNS server if the query has two OPT records or an unusual one. An OPT record is
        // unusual if it has an extended RCODE, a non-zero version, options, a non-root name or the wrong type.
        (with(&|question| question.rest[5] = 1), false),
        (with(&|question| question.rest[6] = 1), false),
        (
            with(&|question| question.rest = [&question.rest[..9], &[0, 4, 0, 3, 0, 0]].concat()),
            false,
        ),
        (
            with(&|question| question.rest = [&[1, b'x'], &question.rest[..]].concat()),
            false,
        ),
        (with(&|question| question.rest[2] = 250), false),
        (
            with(&|question| (question.counts, question.rest) = ([1, 0, 0, 2], question.rest.repeat(2))),
            false,
        ),
        // The eBPF program forwards a query to the DNS server if the query has answer records, authority records or
        // trailing bytes. The same applies if the number of questions is not 1.
        (with(&|question| question.counts = [1, 1, 0, 0]), false),
        (with(&|question| question.counts = [1, 0, 1, 0]), false),
        (with(&|question| question.counts = [0, 0, 0, 1]), false),
        (with(&|question| question.counts = [2, 0, 0, 1]), false),
        (with(&|question| question.counts = [1, 0, 0, 0]), false),
        (with(&|question| question.rest.push(0)), false),
        // The eBPF program answers only A and AAAA queries of class IN. It forwards all other queries to the DNS
        // server.
        (Question::new("web", 255), false),
        (Question::new("web", 16), false),
        (Question::new("web", 257), false),
        (
            Question {
                class: 3,
                ..plain.clone()
            },
            false,
        ),
        (
            Question {
                class: 0x8001,
                ..plain.clone()
            },
            false,
        ),
    ];
    for (question, in_ebpf) in rows {
        let bytes = question.bytes();
        assert_eq!(both.ask(ANN, &bytes), in_ebpf, "{bytes:02x?}");
    }
    // The eBPF program must not answer a query whose name is compressed, padded with zeros or empty. It must not answer
    // a truncated query either.
    let pointer = [&plain.bytes()[..16], &[0xc0, 12, 0, 1, 0, 1]].concat();
    let zeroes = [&plain.bytes()[..16], &[0, 0, 0, 1, 0, 1]].concat();
    let none = [&plain.bytes()[..12], &[0, 0, 1, 0, 1]].concat();
    for bytes in [
        pointer,
        zeroes,
        none,
        plain.bytes()[..12].to_vec(),
        vec![],
        vec![0; 11],
    ] {
        assert!(!both.ask(ANN, &bytes), "{bytes:02x?}");
    }
}

/// A xorshift64 generator, so that every run uses the same queries.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 >> 33).unwrap() % limit
    }
}

#[test]
fn ebpf_answers_to_fuzzed_queries_are_identical_to_those_of_dns_server() {
    let mut both = Both::new();
    let mut random = Random(0x5eed);
    let names = [
        "web",
        "WEB.blue",
        "tasks.web",
        "db",
        "api.red",
        "most",
        "idle",
        "nosuch",
    ];
    let mut answered = 0;
    for round in 0..3_000 {
        let question = Question::new(names[random.below(names.len())], [A, AAAA][round % 2]);
        let question = if random.below(2) == 0 {
            question
        } else {
            question.opt(1232, 0)
        };
        let mut bytes = question.bytes();
        for _ in 0..random.below(3) {
            let at = random.below(bytes.len());
            match random.below(4) {
                0 => bytes[at] = u8::try_from(random.below(256)).unwrap(),
                1 => bytes[at] ^= 1 << random.below(8),
                2 => drop(bytes.remove(at)),
                _ => bytes.insert(at, 0),
            }
        }
        answered += u32::from(both.ask(if random.below(4) == 0 { CID } else { ANN }, &bytes));
    }
    assert!(answered > 800, "{answered} answered without the server");
    both.world.counted(Path::DnsOwnName, answered.into());
    both.world.counted(Path::DnsQuestion, u64::from(3_000 - answered));
}

#[test]
fn dns_responses_rotate_address_order() {
    let mut both = Both::new();
    let query = udp(ANN.1, SERVER).payload(&Question::new("tasks.web", A).bytes());
    let mut first = BTreeMap::new();
    for _ in 0..300 {
        let answer = both.world.task(ANN_IF, &query).bytes_to(ANN_IF);
        *first.entry(answer[42 + 27 + 12..][..4].to_vec()).or_insert(0) += 1;
    }
    assert_eq!(first.len(), 3, "{first:?}");
    assert!(first.values().all(|count| *count > 50), "{first:?}");
}

#[test]
fn ebpf_resolves_service_names_without_dns_server() {
    let mut both = Both::new();
    let config = NodeConfig {
        data_path_addr: ip(NODE),
        vxlan_ifindex: VXLAN,
        ..NodeConfig::default()
    };
    both.world.set_config(config);
    assert!(both.ask(ANN, &Question::new("web", A).bytes()));
}

#[test]
fn query_is_passed_to_dns_server_if_tcp_or_fragmented_or_without_checksum() {
    let mut both = Both::new();
    let question = Question::new("web", A).bytes();
    let (_, task, client) = ANN;
    let to_server = |packet: fn(&str, &str) -> Packet| (packet(task, SERVER), packet(client, SERVER));
    let (query, passed) = to_server(syn);
    both.world.task(ANN_IF, &query).reaches_task(DNS_IF, passed);
    let (query, passed) = to_server(udp);
    let (query, passed) = (query.payload(&question), passed.payload(&question));
    both.world
        .task(ANN_IF, &query.clone().no_checksum())
        .reaches_task(DNS_IF, passed.clone().no_checksum());
    for (fragment, passed) in query.fragments(16).iter().zip(&passed.fragments(16)) {
        both.world
            .frame(program::TASK_EGRESS, ANN_IF, fragment)
            .reaches_task(DNS_IF, &passed[..]);
    }
}

#[test]
fn skb_checksum_is_still_valid_after_ebpf_replies_to_dns_query() {
    let mut both = Both::new();
    let question = Question::new("web", AAAA).opt(4096, 0x80).bytes();
    let query = udp(ANN.1, SERVER).payload(&question);
    let expected = udp(SERVER, ANN.1).payload(&both.server_answer(ANN, &question).unwrap());
    both.world.summed = true;
    both.world.task(ANN_IF, &query).reaches_task(ANN_IF, expected);
}

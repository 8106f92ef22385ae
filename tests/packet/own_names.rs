//! Questions that are answered without the name server: each answer is, byte for byte, the one that the server gives to
//! the same packet with the same table, but for the order of addresses.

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
/// A task's interface, its socket, and its socket as the server sees it.
type Asker = (u32, &'static str, &'static str);
const ANN: Asker = (ANN_IF, "10.0.1.10:40000", "198.18.0.1:40000");
const CID: Asker = (CID_IF, "10.0.1.11:40000", "198.18.0.2:40000");

const A: u16 = 1;
const AAAA: u16 = 28;

fn zone(network: &str, names: &[(&str, NameKind, &[&str])]) -> Zone {
    let target = |kind, list: &[&str]| NameTarget {
        kind,
        addresses: list.iter().map(|text| text.parse().unwrap()).collect(),
    };
    let names = names.iter().map(|(name, kind, list)| ((*name).to_owned(), target(*kind, list)));
    Zone { network: network.to_owned(), names: names.collect(), ..Zone::default() }
}

/// ANN sees both networks, CID one. Some names are in both, some end as a network does.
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
    let red =
        [("web", Service, &["10.0.1.7"][..]), ("db", Service, &["10.0.1.8"]), ("api", Task, &["10.0.1.9"])];
    let mut zones = BTreeMap::from([(BLUE, zone("Blue", &blue)), (RED, zone("red", &red))]);
    let many = |count| (0..count).map(|last| IpAddr::from([10, 0, 2, last])).collect();
    for (name, count) in [("most", 24), ("more", 25)] {
        let target = NameTarget { kind: Service, addresses: many(count) };
        zones.get_mut(&BLUE).unwrap().names.insert(name.to_owned(), target);
    }
    let longest = NameTarget { kind: Service, addresses: many(24) };
    zones.get_mut(&RED).unwrap().names.insert(format!("{}.{}", "a".repeat(63), "b".repeat(23)), longest);
    let client = |zones: &[u32]| Client { zones: zones.to_vec(), internal: true, ..Client::default() };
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
    /// Tells the programs the names of a table, as the daemon does.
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

/// The programs and the server, told the same.
struct Both {
    world: World,
    server: Resolver,
}

impl Both {
    fn new() -> Self {
        let mut world = World::new();
        let (table, server) = (table(), Resolver::default());
        world.names(&table);
        assert_eq!(server.publish(&table), []);
        Self { world, server }
    }

    fn server_answer(&self, asker: Asker, message: &[u8]) -> Option<Vec<u8>> {
        let source = asker.2.split(':').next().unwrap().parse().unwrap();
        match self.server.answer(source, Transport::Udp, message) {
            Action::Reply(response) => Some(response),
            Action::Drop | Action::Forward(_) => None,
        }
    }

    /// Asks; gives whether the programs answered. They answer as the server does, or leave the question to it as it is.
    fn ask(&mut self, asker: Asker, message: &[u8]) -> bool {
        let (interface, task, client) = asker;
        let outcome = self.world.task(interface, &udp(task, SERVER).payload(message));
        if outcome.output.cb[1] == DNS_IF {
            outcome.reaches_task(DNS_IF, udp(client, SERVER).payload(message));
            return false;
        }
        let answered = outcome.bytes_to(interface);
        let expected = self.server_answer(asker, message).unwrap_or_default();
        // The sum is the same for every order: the records are as long as an even number of its words.
        let expected = with_task_mac(interface, udp(SERVER, task).payload(&expected).bytes(), RECEIVER);
        assert_eq!(in_order(answered, message), in_order(expected, message), "{message:02x?}");
        true
    }
}

/// The frame with its address records sorted.
fn in_order(mut frame: Vec<u8>, question: &[u8]) -> Vec<u8> {
    let Some(count) = frame.get(49).copied() else { return frame };
    let end = 42 + 12 + question[12..].iter().position(|byte| *byte == 0).unwrap_or(0) + 5;
    let Some(records) = frame.get_mut(end..end + usize::from(count) * 16) else { return frame };
    let mut sorted: Vec<_> = records.chunks(16).map(<[u8]>::to_vec).collect();
    sorted.sort();
    records.copy_from_slice(&sorted.concat());
    frame
}

/// What is varied of a question.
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
        Self { flags: [1, 0], name: name.to_owned(), kind, class: 1, counts: [1, 0, 0, 0], rest: Vec::new() }
    }

    fn opt(self, size: u16, flags: u8) -> Self {
        let [high, low] = size.to_be_bytes();
        let rest = vec![0, 0, 41, high, low, 0, 0, flags, 0, 0, 0];
        Self { counts: [1, 0, 0, 1], rest, ..self }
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

/// Every other letter is a capital.
fn mixed_case(name: &str) -> String {
    let each = name.char_indices();
    each.map(|(at, letter)| if at % 2 == 0 { letter.to_ascii_uppercase() } else { letter }).collect()
}

#[test]
fn own_names_are_answered_as_the_server_does() {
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
        // A service comes before a host name, an alias before a task, in whatever network they are.
        (ANN, "db", true),
        (ANN, "db.red", true),
        (ANN, "api.red", true),
        (ANN, "login.example.com", true),
        (ANN, "idle", true),
        (ANN, "most", true),
        (CID, longest.as_str(), true),
        // The server alone knows all of them.
        (ANN, "more", false),
        (ANN, "six", false),
        (CID, too_long.as_str(), false),
        // What does not exist is the server's to say.
        (ANN, "nosuch", false),
        (ANN, "example.com", false),
        (CID, "tasks.web", false),
        (CID, "idle", false),
    ];
    for (asker, name, here) in rows {
        for name in [name.to_owned(), mixed_case(name)] {
            for question in [Question::new(&name, A), Question::new(&name, AAAA)] {
                assert_eq!(both.ask(asker, &question.bytes()), here, "{name}");
                let with_opt = question.opt(1232, 0);
                assert_eq!(both.ask(asker, &with_opt.bytes()), here, "{name} with EDNS");
            }
        }
    }
}

#[test]
fn only_plain_questions_are_answered() {
    let mut both = Both::new();
    let plain = Question::new("web", A);
    let opt = plain.clone().opt(1232, 0);
    let with = |change: &dyn Fn(&mut Question)| {
        let mut question = opt.clone();
        change(&mut question);
        question
    };
    let flags = |high, low| Question { flags: [high, low], ..plain.clone() };
    let rows = [
        (plain.clone(), true),
        // Recursion not desired; data checked, and checking disabled; bits that mean nothing in a question.
        (flags(0, 0), true),
        (flags(1, 0x20), true),
        (flags(1, 0x10), true),
        (flags(7, 0x4f), true),
        // An answer; other operations.
        (flags(0x81, 0), false),
        (flags(0x11, 0), false),
        (flags(0x29, 0), false),
        // Sizes that clients say, and the DO bit.
        (plain.clone().opt(0, 0), true),
        (plain.clone().opt(65_535, 0x80), true),
        (plain.clone().opt(512, 0x40), true),
        // A code, a version, options, a name in front of it, another type, more than one.
        (with(&|question| question.rest[5] = 1), false),
        (with(&|question| question.rest[6] = 1), false),
        (with(&|question| question.rest = [&question.rest[..9], &[0, 4, 0, 3, 0, 0]].concat()), false),
        (with(&|question| question.rest = [&[1, b'x'], &question.rest[..]].concat()), false),
        (with(&|question| question.rest[2] = 250), false),
        (with(&|question| (question.counts, question.rest) = ([1, 0, 0, 2], question.rest.repeat(2))), false),
        // Records elsewhere, another number of questions, something behind the message.
        (with(&|question| question.counts = [1, 1, 0, 0]), false),
        (with(&|question| question.counts = [1, 0, 1, 0]), false),
        (with(&|question| question.counts = [0, 0, 0, 1]), false),
        (with(&|question| question.counts = [2, 0, 0, 1]), false),
        (with(&|question| question.counts = [1, 0, 0, 0]), false),
        (with(&|question| question.rest.push(0)), false),
        // Other types and classes.
        (Question::new("web", 255), false),
        (Question::new("web", 16), false),
        (Question::new("web", 257), false),
        (Question { class: 3, ..plain.clone() }, false),
        (Question { class: 0x8001, ..plain.clone() }, false),
    ];
    for (question, here) in rows {
        let bytes = question.bytes();
        assert_eq!(both.ask(ANN, &bytes), here, "{bytes:02x?}");
    }
    // A name that goes on elsewhere, and one that is followed by zeroes.
    let pointer = [&plain.bytes()[..16], &[0xc0, 12, 0, 1, 0, 1]].concat();
    let zeroes = [&plain.bytes()[..16], &[0, 0, 0, 1, 0, 1]].concat();
    let none = [&plain.bytes()[..12], &[0, 0, 1, 0, 1]].concat();
    for bytes in [pointer, zeroes, none, plain.bytes()[..12].to_vec(), vec![], vec![0; 11]] {
        assert!(!both.ask(ANN, &bytes), "{bytes:02x?}");
    }
}

/// xorshift64: the same questions in every run.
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
fn damaged_questions_are_answered_as_the_server_does_or_left_to_it() {
    let mut both = Both::new();
    let mut random = Random(0x5eed);
    let names = ["web", "WEB.blue", "tasks.web", "db", "api.red", "most", "idle", "nosuch"];
    let mut answered = 0;
    for round in 0..3_000 {
        let question = Question::new(names[random.below(names.len())], [A, AAAA][round % 2]);
        let question = if random.below(2) == 0 { question } else { question.opt(1232, 0) };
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
fn every_address_comes_first_at_times() {
    let mut both = Both::new();
    let asked = udp(ANN.1, SERVER).payload(&Question::new("tasks.web", A).bytes());
    let mut first = BTreeMap::new();
    for _ in 0..300 {
        let answer = both.world.task(ANN_IF, &asked).bytes_to(ANN_IF);
        *first.entry(answer[42 + 27 + 12..][..4].to_vec()).or_insert(0) += 1;
    }
    assert_eq!(first.len(), 3, "{first:?}");
    assert!(first.values().all(|count| *count > 50), "{first:?}");
}

#[test]
fn own_names_live_on_without_the_server() {
    let mut both = Both::new();
    let config = NodeConfig { data_path_addr: ip(NODE), vxlan_ifindex: VXLAN, ..NodeConfig::default() };
    both.world.set_config(config);
    assert!(both.ask(ANN, &Question::new("web", A).bytes()));
}

#[test]
fn what_is_no_whole_datagram_goes_to_the_server() {
    let mut both = Both::new();
    let question = Question::new("web", A).bytes();
    let (_, task, client) = ANN;
    let to_server = |packet: fn(&str, &str) -> Packet| (packet(task, SERVER), packet(client, SERVER));
    let (asked, passed) = to_server(syn);
    both.world.task(ANN_IF, &asked).reaches_task(DNS_IF, passed);
    let (asked, passed) = to_server(udp);
    let (asked, passed) = (asked.payload(&question), passed.payload(&question));
    both.world.task(ANN_IF, &asked.clone().no_checksum()).reaches_task(DNS_IF, passed.clone().no_checksum());
    for (fragment, passed) in asked.fragments(16).iter().zip(&passed.fragments(16)) {
        both.world.frame(program::TASK_EGRESS, ANN_IF, fragment).reaches_task(DNS_IF, &passed[..]);
    }
}

#[test]
fn a_devices_sum_stays_right() {
    let mut both = Both::new();
    let question = Question::new("web", AAAA).opt(4096, 0x80).bytes();
    let asked = udp(ANN.1, SERVER).payload(&question);
    let expected = udp(SERVER, ANN.1).payload(&both.server_answer(ANN, &question).unwrap());
    both.world.summed = true;
    both.world.task(ANN_IF, &asked).reaches_task(ANN_IF, expected);
}

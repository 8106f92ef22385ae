//! Floods the server with random and corrupted queries.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;

use crate::support::*;

/// Number of fuzzed datagrams in one round of the test. If the environment variable `MESH_LONG` is set, the test
/// repeats the round for two minutes and sends millions of datagrams.
const DATAGRAMS: u32 = 50_000;
/// Number of datagrams to send before waiting for the server. One batch fits into the server's receive buffer.
const BATCH: u32 = 500;
/// Maximum growth of the server's resident memory, in KiB, after the baseline has been measured.
const GROWTH: u64 = 4 << 10;
/// Number of rounds in which the server's caches fill. Each of them measures a new baseline halfway through.
const WARM_UP_ROUNDS: u64 = 3;
/// Size of the upstream answers that one service can have cached, in KiB: a quarter of one 8 MiB cache, and all of the
/// other. It limits the growth across all rounds.
const CACHE_SIZE: u64 = 10 << 10;

/// A deterministic pseudorandom number generator (`SplitMix64`).
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.next() % u64::try_from(end.max(1)).unwrap()).unwrap()
    }
}

/// Returns the seed packets for fuzzing. Some are valid queries that cover different code paths. The others contain
/// compression pointer loops or false record counts.
fn questions() -> Vec<Vec<u8>> {
    let long = vec!["x".repeat(60); 4].join(".");
    let ask = |name: &str, kind| question(name, kind).to_vec().unwrap();
    let header = |rest: &[u8]| [&[0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], rest].concat();
    vec![
        ask("web.", RecordType::A),
        ask("tasks.web.front.", RecordType::AAAA),
        ask("3.1.0.10.in-addr.arpa.", RecordType::PTR),
        ask("_80._tcp.web.", RecordType::SRV),
        ask(&long, RecordType::ANY),
        with_edns(question("other.example.", RecordType::A), 1232)
            .to_vec()
            .unwrap(),
        header(b"\xc0\x0c\0\x01\0\x01"),
        header(b"\x03abc\xc0\x10\xc0\x0c\0\x01\0\x01"),
        [&[0, 1, 1, 0], &[0xff; 8][..], &[0; 400]].concat(),
    ]
}

fn mutate(rng: &mut SplitMix64, questions: &[Vec<u8>], packet: &mut Vec<u8>) {
    packet.clear();
    if rng.below(4) == 0 {
        let length = rng.below(300);
        packet.extend((0..length).map(|_| rng.next().to_le_bytes()[0]));
        return;
    }
    packet.extend(&questions[rng.below(questions.len())]);
    for _ in 0..rng.below(6) {
        let at = rng.below(packet.len());
        packet[at] = rng.next().to_le_bytes()[0];
    }
    if rng.below(5) == 0 {
        packet.truncate(rng.below(packet.len()));
    }
}

/// Returns the resident memory of a process, in KiB.
fn memory(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

/// Sends one round of `DATAGRAMS` fuzzed packets. Returns the server's resident memory halfway through the round and at
/// its end, in KiB.
fn send_all(server: SocketAddr, pid: u32, seed: u64) -> (u64, u64) {
    let [noise, good] = [0; 2].map(|_| {
        let socket = UdpSocket::bind((CLIENT, 0)).unwrap();
        socket.connect(server).unwrap();
        socket
    });
    good.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let (mut rng, questions, mut packet) = (SplitMix64(seed), questions(), Vec::new());
    let (plain, mut first) = (questions[0].clone(), 0);
    for number in 1..=DATAGRAMS {
        mutate(&mut rng, &questions, &mut packet);
        noise.send(&packet).unwrap();
        if number % BATCH == 0 {
            // Send a valid query and wait for its response, which shows that the server has read the preceding batch of
            // fuzzed packets.
            good.send(&plain).unwrap();
            let mut answer = [0; 512];
            let length = good.recv(&mut answer).unwrap();
            assert_eq!(
                (&answer[..2], answer[3] & 0x0f, answer[7], length),
                (&plain[..2], 0, 1, 37)
            );
        }
        if number == DATAGRAMS / 2 {
            first = memory(pid);
        }
    }
    (first, memory(pid))
}

#[tokio::test]
async fn server_survives_malformed_query_flood_with_bounded_memory() {
    let fixture = Fixture::new();
    let control = fixture.serving(&table(1, 3, &[])).await;
    let (server, pid) = (fixture.launch.location.listen, control.helper.pid());
    let until = Instant::now()
        + Duration::from_mins(if std::env::var_os("MESH_LONG").is_some() {
            2
        } else {
            0
        });
    let (mut initial, mut first) = (None, 0);
    for round in (1..).take_while(|round| *round == 1 || Instant::now() < until) {
        let (early, last) = tokio::task::spawn_blocking(move || send_all(server, pid, round))
            .await
            .unwrap();
        if round <= WARM_UP_ROUNDS {
            first = early;
        }
        println!("round {round}: {first} KiB, then {last}");
        assert!(last < first + GROWTH);
        assert!(last < *initial.get_or_insert(early) + CACHE_SIZE);
        let stats = control.stats().await.unwrap();
        assert_eq!(
            stats.queries,
            round * u64::from(DATAGRAMS + DATAGRAMS / BATCH),
            "the server counted every datagram"
        );
    }
}

//! Measures the run time of the eBPF programs per packet of an established flow, one program at a time.
//!
//! To compare two builds, alternate between runs with and without `MESH_EBPF_OBJECT`, which selects another object
//! file.

use aya::programs::SchedClassifier;
use mesh_abi::addressing::{INGRESS_VNI, reply_mac};
use mesh_abi::balancing::HASH;
use mesh_abi::net::Frontend;
use mesh_abi::program::{self, UPLINK_XDP};

use super::BenchError;
use super::loaded::object;
use super::packet::{ACK, Packet, SYN, syn, tcp};
use super::run::Context;
use super::table::{Row, Target, median_f64};
use super::world::{ANN_IF, At, BLUE, BOB, BOB_IF, NEIGHBOUR, NODE, PEER, RIA, World, ip};

/// Target for the fast path: nanoseconds per packet in addition to the run time of an empty program.
const FAST_PATH_TARGET: Target = Target::AtMost(230.0);

/// Number of measurement rounds. Each round times every test packet, so that changes in the machine's speed affect all
/// results equally.
const ROUNDS: usize = 41;

/// A packet to time, with the eBPF program that processes it and its label in the results table.
struct Trial {
    what: String,
    program: &'static str,
    context: Context,
    frame: Vec<u8>,
    target: Target,
}

struct Bench {
    world: World,
    trials: Vec<Trial>,
}

impl Bench {
    fn send(&mut self, at: At, packet: &Packet) {
        match at {
            At::Task(interface) => self.world.task(interface, packet).redirected(),
            At::Uplink => self.world.uplink(packet).redirected(),
            At::Tunnel(vni) => self.world.tunnel(vni, PEER, packet).redirected(),
        };
    }

    /// Establishes a TCP connection, and adds one packet in each direction to the list of packets to time. The client
    /// at address `from` connects to `to`. `backend` is the source address of the server's replies.
    fn connection(
        &mut self,
        what: &str,
        [client_side, server_side]: [At; 2],
        [from, to, backend]: [&str; 3],
    ) {
        let mark = |packet: Packet| match server_side {
            At::Tunnel(INGRESS_VNI) => packet.dmac(reply_mac(ip(NODE))),
            _ => packet,
        };
        self.send(client_side, &syn(from, to));
        self.send(server_side, &mark(tcp(backend, from, SYN | ACK)));
        for _ in 0..2 {
            self.send(client_side, &tcp(from, to, ACK).seq(1001, 1001));
            self.send(server_side, &mark(tcp(backend, from, ACK).seq(1001, 1001)));
        }
        self.time(what, client_side, &tcp(from, to, ACK).seq(1001, 1001));
        self.time(
            &format!("{what}: reply"),
            server_side,
            &mark(tcp(backend, from, ACK).seq(1001, 1001)),
        );
    }

    fn time(&mut self, what: &str, at: At, packet: &Packet) {
        let (program, ifindex, frame) = at.frame(packet);
        let context = Context {
            ifindex,
            ..Context::default()
        };
        self.trials.push(Trial {
            what: what.to_owned(),
            program,
            context,
            frame,
            target: FAST_PATH_TARGET,
        });
    }

    fn time_xdp(&mut self, what: &str, at: At, packet: &Packet, target: f64) {
        let (_, ifindex, frame) = at.frame(packet);
        let (context, target) = (
            Context {
                ifindex,
                xdp: true,
                ..Context::default()
            },
            Target::AtMost(target),
        );
        self.trials.push(Trial {
            what: what.to_owned(),
            program: UPLINK_XDP,
            context,
            frame,
            target,
        });
    }

    fn rows(self) -> Vec<Row> {
        let Self { mut world, trials } = self;
        let mut round = || {
            trials
                .iter()
                .map(|trial| world.time(trial.program, trial.context, &trial.frame))
                .collect()
        };
        let rounds: Vec<Vec<u32>> = (0..ROUNDS).map(|_| round()).collect();
        let row = |(index, trial): (usize, &Trial)| {
            Row::new(
                &trial.what,
                "",
                median_f64(rounds.iter().map(|round| round[index].into())),
                "ns",
                trial.target,
            )
        };
        trials.iter().enumerate().map(row).collect()
    }
}

/// Times the fast path for task-to-task, VIP, published-port and non-mesh packets.
#[expect(
    clippy::unnecessary_wraps,
    reason = "all benchmark parts have the same signature"
)]
pub fn fast_path(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let mut bench = Bench {
        world: World::new(),
        trials: Vec::new(),
    };
    let (ann, vip, client) = ("10.0.1.10:40000", "10.0.1.100:80", &*format!("{NEIGHBOUR}:40000"));
    let (bob, ria) = ("10.0.1.11:80", "10.0.1.20:80");
    let task = At::Task(ANN_IF);
    bench.world.vip(&[BOB]);
    bench.connection("VIP, local backend", [task, At::Task(BOB_IF)], [ann, vip, bob]);
    bench.world.vip(&[RIA]);
    let again = "10.0.1.10:40001";
    bench.connection("VIP, remote backend", [task, At::Tunnel(BLUE)], [again, vip, ria]);
    let [here, there] = ["10.0.1.11:81", "10.0.1.20:81"];
    bench.connection("task to local task", [task, At::Task(BOB_IF)], [ann, here, here]);
    bench.connection(
        "task to remote task",
        [task, At::Tunnel(BLUE)],
        [ann, there, there],
    );
    let published = "192.0.2.11:8080";
    bench.world.publish(8080, 80, 6, &[BOB]);
    bench.connection(
        "published port, local backend",
        [At::Uplink, At::Task(BOB_IF)],
        [client, published, bob],
    );
    let published = "192.0.2.11:8081";
    bench.world.publish(8081, 80, 6, &[RIA]);
    let paths = [At::Uplink, At::Tunnel(INGRESS_VNI)];
    bench.connection(
        "published port, remote backend",
        paths,
        [client, published, published],
    );
    bench.time(
        "non-mesh packet on the uplink",
        At::Uplink,
        &tcp(client, "192.0.2.11:22", ACK),
    );
    let reply = tcp(published, client, ACK)
        .seq(1001, 1001)
        .dmac(reply_mac(ip(NODE)));
    bench.time_xdp(
        "XDP: published port, remote backend",
        At::Uplink,
        &tcp(client, published, ACK).seq(1001, 1001),
        80.0,
    );
    bench.time_xdp(
        "XDP: published port, remote backend: reply",
        At::Tunnel(INGRESS_VNI),
        &reply,
        80.0,
    );
    bench.time_xdp(
        "XDP: non-mesh packet",
        At::Uplink,
        &tcp(client, "192.0.2.11:22", ACK),
        10.0,
    );
    rows.extend(bench.rows());
    Ok(())
}

/// Loads each tc program and counts the instructions that the kernel's eBPF verifier processes for it. Reports the
/// highest count.
pub fn verifier(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let (mut object, mut largest) = (aya::Ebpf::load(&object())?, 0);
    for name in program::ALL {
        let program: &mut SchedClassifier = object.program_mut(name).ok_or(name)?.try_into()?;
        program.load()?;
        largest = largest.max(program.info()?.verified_instruction_count().unwrap_or(0));
    }
    rows.push(Row::new(
        "most complex program",
        "",
        largest.into(),
        "instructions",
        Target::AtMost(30_000.0),
    ));
    Ok(())
}

/// Measures the processing time of packets that are forwarded to a backend on another node. The node under test has
/// 10,000 published ports, which use Maglev hashing.
///
/// The time includes the XDP program. If XDP passes a packet on, the time also includes the tc program.
#[expect(
    clippy::unnecessary_wraps,
    reason = "all benchmark parts have the same signature"
)]
pub fn xdp_with_many_ports(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let mut world = World::new();
    (30_000..40_000).for_each(|port| world.publish(port, 80, 6, &[RIA]));
    world.change_ports(|port| Frontend { flags: HASH, ..port });
    let ends = |flow: u16| {
        (
            format!("{NEIGHBOUR}:{}", 20_000 + flow),
            format!("{NODE}:{}", 30_000 + flow % 10_000),
        )
    };
    let flows: Vec<_> = (0..20_000).map(ends).collect();
    let frame = |at: At, packet: Packet| at.frame(&packet).2;
    let answer = |(from, to): &(String, String)| tcp(to, from, SYN | ACK).dmac(reply_mac(ip(NODE)));
    let segment = |(from, to): &(String, String)| frame(At::Uplink, tcp(from, to, ACK).seq(1001, 1001));
    let handshake = |flow: &(String, String)| {
        [
            frame(At::Uplink, syn(&flow.0, &flow.1)),
            frame(At::Tunnel(INGRESS_VNI), answer(flow)),
            segment(flow),
        ]
    };
    let mut row = |what, times: &mut dyn Iterator<Item = f64>, target| {
        rows.push(Row::new(
            what,
            "",
            median_f64(times),
            "ns",
            Target::AtMost(target),
        ));
    };
    let opened = world.time_uplink(&flows.iter().flat_map(handshake).collect::<Vec<_>>());
    // Report the processing time of the SYN packets. Each flow has three packets and starts with a SYN. Skip the first
    // 10,000 SYNs, because each is the first SYN to its port. The tc hook handles such a SYN, and XDP does not.
    row(
        "first packet of a flow",
        &mut opened.into_iter().step_by(3).skip(10_000),
        120.0,
    );
    for (what, count, target) in [
        ("1 established flow", 1, 80.0),
        ("1,000 established flows", 1_000, 120.0),
        ("20,000 established flows", 20_000, 120.0),
    ] {
        let frames: Vec<_> = flows[..count].iter().cycle().take(60_000).map(segment).collect();
        row(what, &mut world.time_uplink(&frames).into_iter(), target);
    }
    Ok(())
}

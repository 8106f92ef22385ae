//! What the eBPF programs take for a packet of a known flow, run one at a time. `MESH_EBPF_OBJECT` names another object:
//! run both in turns to compare them.

use aya::programs::SchedClassifier;
use mesh_abi::addressing::{INGRESS_VNI, reply_mac};
use mesh_abi::balancing::HASH;
use mesh_abi::net::Frontend;
use mesh_abi::program::{self, UPLINK_XDP};

use super::Failed;
use super::packet::{ACK, Packet, SYN, syn, tcp};
use super::run::Context;
use super::table::{Row, Target, middle};
use super::world::{ANN_IF, At, BLUE, BOB, BOB_IF, NEIGHBOUR, NODE, PEER, RIA, World, ip, object};

/// What a known flow may take above an empty program.
const KNOWN: Target = Target::AtMost(230.0);

/// How often each way is timed, in turns: the machine is slower at some times than at others.
const ROUNDS: usize = 41;

/// A packet that is timed.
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
            At::Task(interface) => self.world.task(interface, packet).way(),
            At::Uplink => self.world.uplink(packet).way(),
            At::Tunnel(vni) => self.world.tunnel(vni, PEER, packet).way(),
        };
    }

    /// Opens a connection from `from` to `to`, which `backend` answers, and times a segment each way.
    fn connection(&mut self, what: &str, [opens, answers]: [At; 2], [from, to, backend]: [&str; 3]) {
        let mark = |packet: Packet| match answers {
            At::Tunnel(INGRESS_VNI) => packet.dmac(reply_mac(ip(NODE))),
            _ => packet,
        };
        self.send(opens, &syn(from, to));
        self.send(answers, &mark(tcp(backend, from, SYN | ACK)));
        for _ in 0..2 {
            self.send(opens, &tcp(from, to, ACK).seq(1001, 1001));
            self.send(answers, &mark(tcp(backend, from, ACK).seq(1001, 1001)));
        }
        self.time(what, opens, &tcp(from, to, ACK).seq(1001, 1001));
        self.time(&format!("{what}: answer"), answers, &mark(tcp(backend, from, ACK).seq(1001, 1001)));
    }

    fn time(&mut self, what: &str, at: At, packet: &Packet) {
        let (program, ifindex, frame) = at.frame(packet);
        let context = Context { ifindex, ..Context::default() };
        self.trials.push(Trial { what: what.to_owned(), program, context, frame, target: KNOWN });
    }

    fn time_xdp(&mut self, what: &str, at: At, packet: &Packet, target: f64) {
        let (_, ifindex, frame) = at.frame(packet);
        let (context, target) =
            (Context { ifindex, xdp: true, ..Context::default() }, Target::AtMost(target));
        self.trials.push(Trial { what: what.to_owned(), program: UPLINK_XDP, context, frame, target });
    }

    fn rows(self) -> Vec<Row> {
        let Self { mut world, trials } = self;
        let mut round =
            || trials.iter().map(|trial| world.time(trial.program, trial.context, &trial.frame)).collect();
        let rounds: Vec<Vec<u32>> = (0..ROUNDS).map(|_| round()).collect();
        let row = |(place, trial): (usize, &Trial)| {
            Row::new(
                &trial.what,
                "",
                middle(rounds.iter().map(|round| round[place].into())),
                "ns",
                trial.target,
            )
        };
        trials.iter().enumerate().map(row).collect()
    }
}

/// Times every way of a packet.
#[expect(clippy::unnecessary_wraps, reason = "as every part")]
pub fn known_flows(rows: &mut Vec<Row>) -> Result<(), Failed> {
    let mut bench = Bench { world: World::new(), trials: Vec::new() };
    let (ann, vip, client) = ("10.0.1.10:40000", "10.0.1.100:80", &*format!("{NEIGHBOUR}:40000"));
    let (bob, ria) = ("10.0.1.11:80", "10.0.1.20:80");
    let task = At::Task(ANN_IF);
    bench.world.vip(&[BOB]);
    bench.connection("to a virtual address, backend here", [task, At::Task(BOB_IF)], [ann, vip, bob]);
    bench.world.vip(&[RIA]);
    let again = "10.0.1.10:40001";
    bench.connection("to a virtual address, backend elsewhere", [task, At::Tunnel(BLUE)], [again, vip, ria]);
    let [here, there] = ["10.0.1.11:81", "10.0.1.20:81"];
    bench.connection("task to task here", [task, At::Task(BOB_IF)], [ann, here, here]);
    bench.connection("task to task elsewhere", [task, At::Tunnel(BLUE)], [ann, there, there]);
    let published = "192.0.2.11:8080";
    bench.world.publish(8080, 80, 6, &[BOB]);
    bench.connection(
        "published port, backend here",
        [At::Uplink, At::Task(BOB_IF)],
        [client, published, bob],
    );
    let published = "192.0.2.11:8081";
    bench.world.publish(8081, 80, 6, &[RIA]);
    let ways = [At::Uplink, At::Tunnel(INGRESS_VNI)];
    bench.connection("published port, backend elsewhere", ways, [client, published, published]);
    bench.time("on an uplink, not of the mesh", At::Uplink, &tcp(client, "192.0.2.11:22", ACK));
    let reply = tcp(published, client, ACK).seq(1001, 1001).dmac(reply_mac(ip(NODE)));
    bench.time_xdp("XDP: into the tunnel", At::Uplink, &tcp(client, published, ACK).seq(1001, 1001), 80.0);
    bench.time_xdp("XDP: its answer", At::Tunnel(INGRESS_VNI), &reply, 80.0);
    bench.time_xdp("XDP: not of the mesh", At::Uplink, &tcp(client, "192.0.2.11:22", ACK), 10.0);
    rows.extend(bench.rows());
    Ok(())
}

/// What the verifier of this kernel goes through.
pub fn verifier(rows: &mut Vec<Row>) -> Result<(), Failed> {
    let (mut object, mut largest) = (aya::Ebpf::load(&object())?, 0);
    for name in program::ALL {
        let program: &mut SchedClassifier = object.program_mut(name).ok_or(name)?.try_into()?;
        program.load()?;
        largest = largest.max(program.info()?.verified_instruction_count().unwrap_or(0));
    }
    rows.push(Row::new("the largest program", "", largest.into(), "instructions", Target::AtMost(30_000.0)));
    Ok(())
}

/// Requests for a backend elsewhere, on a node with many ports that go by Maglev: what XDP takes, and tc for what that leaves to it.
#[expect(clippy::unnecessary_wraps, reason = "as every part")]
pub fn xdp_in_a_crowd(rows: &mut Vec<Row>) -> Result<(), Failed> {
    let mut world = World::new();
    (30_000..40_000).for_each(|port| world.publish(port, 80, 6, &[RIA]));
    world.change_ports(|port| Frontend { flags: HASH, ..port });
    let ends =
        |flow: u16| (format!("{NEIGHBOUR}:{}", 20_000 + flow), format!("{NODE}:{}", 30_000 + flow % 10_000));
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
        rows.push(Row::new(what, "", middle(times), "ns", Target::AtMost(target)));
    };
    let opened = world.time_uplink(&flows.iter().flat_map(handshake).collect::<Vec<_>>());
    // The first packet to each port is tc's.
    row("a new flow", &mut opened.into_iter().step_by(3).skip(10_000), 120.0);
    for (what, count, target) in
        [("1 flow", 1, 80.0), ("1,000 flows in turn", 1_000, 120.0), ("20,000 flows in turn", 20_000, 120.0)]
    {
        let frames: Vec<_> = flows[..count].iter().cycle().take(60_000).map(segment).collect();
        row(what, &mut world.time_uplink(&frames).into_iter(), target);
    }
    Ok(())
}

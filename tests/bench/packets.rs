//! What the eBPF programs take for a packet of a known flow, run one at a time. `MESH_EBPF_OBJECT` names another object:
//! run both in turns to compare them.

use mesh_abi::addressing::{INGRESS_VNI, reply_mac};
use mesh_abi::program::UPLINK_XDP;

use super::Failed;
use super::packet::{ACK, Packet, SYN, syn, tcp};
use super::run::Context;
use super::table::{Row, Target};
use super::world::{ANN_IF, At, BLUE, BOB, BOB_IF, NEIGHBOUR, NODE, PEER, RIA, World, ip};

/// What a known flow may take above an empty program.
const KNOWN: Target = Target::AtMost(230.0);

struct Bench<'a> {
    world: World,
    rows: &'a mut Vec<Row>,
}

impl Bench<'_> {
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
        let taken = self.world.time(program, Context { ifindex, ..Context::default() }, &frame);
        self.rows.push(Row::new(what, "", f64::from(taken), "ns", KNOWN));
    }

    fn time_xdp(&mut self, what: &str, at: At, packet: &Packet, target: f64) {
        let (_, ifindex, frame) = at.frame(packet);
        let taken = self.world.time(UPLINK_XDP, Context { ifindex, xdp: true, ..Context::default() }, &frame);
        self.rows.push(Row::new(what, "", f64::from(taken), "ns", Target::AtMost(target)));
    }
}

/// Times every way of a packet.
#[expect(clippy::unnecessary_wraps, reason = "as every part")]
pub fn known_flows(rows: &mut Vec<Row>) -> Result<(), Failed> {
    let mut bench = Bench { world: World::new(), rows };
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
    Ok(())
}

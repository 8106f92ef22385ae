//! Tests that a task which exhausts all of its DNS limits does not affect the example stack.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::Duration;

use mesh_lab::layout::Machine;

use crate::dns_client::{SERVER, encode, query};
use crate::failover::StopOnDrop;
use crate::harness::{Lab, node_name};
use crate::policy::inside;
use crate::resolvers::parse_question;
use crate::stack::{RECIPES, Shop};
use crate::traffic::paced;

const A: u16 = 1;
const NXDOMAIN: u8 = 3;

/// Gives `node` an upstream resolver that ignores the names of the flood, and answers NXDOMAIN for all others.
fn start_upstream(lab: &Lab, node: u8) {
    let socket =
        lab.inside(Machine::Node(node_name(node)), || UdpSocket::bind((Ipv4Addr::LOCALHOST, 53)).unwrap());
    thread::spawn(move || {
        let mut packet = [0; 1500];
        while let Ok((_, from)) = socket.recv_from(&mut packet) {
            let (name, end) = parse_question(&packet);
            if !name.starts_with("flood") {
                let flags = [0x81, 0x80 | NXDOMAIN, 0, 1, 0, 0, 0, 0, 0, 0];
                socket.send_to(&[&packet[..2], &flags, &packet[12..end]].concat(), from).unwrap();
            }
        }
    });
    std::fs::write(lab.disk(node).join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
}

/// Takes all TCP connections of the task. Then sends bursts of unanswered queries and large datagrams until `stop` is
/// set. Each burst has 3 MB, but needs little CPU time.
fn flood(stop: &AtomicBool) {
    let _held: Vec<_> = (0..40).map(|_| TcpStream::connect(SERVER)).collect();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    paced(4, stop, |turn| {
        for number in 0..100 {
            socket.send_to(&encode(&format!("flood{turn}-{number}.example.com"), A), SERVER).unwrap();
        }
        for _ in 0..2_500 {
            socket.send_to(&[0; 1_200], SERVER).unwrap();
        }
        Ok(Duration::ZERO)
    });
}

/// Asserts that one query over UDP and one over TCP get the upstream resolver's answer, without a retry.
fn assert_answered(name: &str) {
    assert_eq!(query(name, A).0, NXDOMAIN, "{name} over UDP");
    let question = encode(name, A);
    let mut stream = TcpStream::connect(SERVER).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    stream.write_all(&u16::try_from(question.len()).unwrap().to_be_bytes()).unwrap();
    stream.write_all(&question).unwrap();
    let mut head = [0_u8; 6];
    stream.read_exact(&mut head).unwrap();
    assert_eq!(head[5] & 0x0f, NXDOMAIN, "{name} over TCP");
}

#[test]
#[ignore = "deploys the example stack; run `make test-traffic`"]
fn example_stack_loses_no_dns_answer_during_flood() {
    let shop = Shop::deployed(Lab::up("dnsflood", 3), RECIPES);
    let lab = &shop.lab;
    let neighbour = lab.running("shop_app").remove(0);
    start_upstream(lab, neighbour.node);
    let node = node_name(neighbour.node);
    lab.must(&format!("service create --name noisy --constraint node.hostname=={node} mesh/whoami:1"));
    let noisy = lab.running("noisy").remove(0);
    let wait_for_answer = |task: &str| {
        lab.wait("an answer from the upstream resolver", || {
            (lab.inside_task(neighbour.node, task, || query("www.example.com", A)).0 == NXDOMAIN)
                .then_some(())
        });
    };
    wait_for_answer(&neighbour.id);

    let ended = AtomicBool::new(false);
    let loads = shop.under_load(|| {
        thread::scope(|scope| {
            let _stop_guard = StopOnDrop(&ended);
            scope.spawn(|| inside(lab, &noisy, || flood(&ended)));
            for number in 0..500 {
                inside(lab, &neighbour, || assert_answered(&format!("n{number}.example.com")));
                thread::sleep(Duration::from_millis(20));
            }
        });
    });
    shop.assert_stored(&loads);

    let findings = lab.ctl(&["doctor"]).stderr;
    assert!(findings.contains(&format!("task {} of service noisy exceeded its DNS", noisy.id)), "{findings}");
    assert_eq!(findings.matches("exceeded its DNS").count(), 1, "{findings}");
    wait_for_answer(&noisy.id);
}

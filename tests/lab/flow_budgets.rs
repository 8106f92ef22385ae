//! Tests that a task which exhausts its budget in the connection table does not disturb the example shop.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::Duration;

use crate::dns_client::addresses;
use crate::harness::{Lab, RunningTask};
use crate::policy::inside;
use crate::stack::Shop;

/// Number of flows that fit into a lab node's table.
const CAPACITY: usize = 131_072;
/// Number of sockets on each side of the flood. Each pair of sockets makes one flow.
const SOCKETS: u16 = 370;

fn sockets(lab: &Lab, task: &RunningTask) -> Vec<UdpSocket> {
    let bind = |index: u16| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 20_000 + index)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        socket
    };
    inside(lab, task, || (0..SOCKETS).map(bind).collect())
}

/// Establishes a UDP flow to `server`, which is reachable at `address`.
fn exchange(client: &UdpSocket, server: &UdpSocket, address: Ipv4Addr) -> io::Result<()> {
    let to = (address, server.local_addr()?.port());
    client.send_to(b"1", to)?;
    server.send_to(b"2", server.recv_from(&mut [0])?.1)?;
    client.recv(&mut [0])?;
    client.send_to(b"3", to)?;
    server.recv(&mut [0]).map(drop)
}

/// Opens at most 3,700 flows per second until a flow fails. Returns the number of opened flows.
fn fill(clients: &[UdpSocket], servers: &[UdpSocket], address: Ipv4Addr) -> usize {
    let pairs = clients.iter().flat_map(|client| {
        thread::sleep(Duration::from_millis(100));
        servers.iter().map(move |server| (client, server))
    });
    pairs.take_while(|(client, server)| exchange(client, server, address).is_ok()).count()
}

#[test]
#[ignore = "takes two minutes; run `make test-traffic`"]
fn task_at_flow_budget_does_not_disturb_shop() {
    let shop = Shop::deployed(Lab::up("budgets", 3), "");
    let lab = &shop.lab;
    lab.must("network create -d overlay flood");
    let [greedy, sink] = ["greedy", "sink"].map(|name| {
        let options = "--network flood --constraint node.hostname==n1";
        lab.must(&format!("service create -q --name {name} {options} mesh/whoami:1"));
        lab.running(name).remove(0)
    });
    let address = lab.wait("the sink's address", || inside(lab, &greedy, || addresses("tasks.sink").pop()));
    let findings = || lab.ctl(&["doctor"]).stderr;
    let loads = shop.under_load(|| {
        let (clients, servers) = (sockets(lab, &greedy), sockets(lab, &sink));
        let opened = fill(&clients, &servers, address);
        assert!((CAPACITY / 2..CAPACITY).contains(&opened), "{opened} flows");
        lab.wait("doctor to name the task", || findings().contains("task greedy").then_some(()));
        exchange(&clients[0], &servers[0], address).expect("the oldest flow should survive");
        assert_eq!(inside(lab, &sink, || addresses("tasks.sink")), [address]);
        drop((clients, servers));
        lab.must("service rm greedy");
        lab.wait_up_to(Duration::from_mins(1), "the removed task's flows to be deleted", || {
            (!findings().contains("connection table")).then_some(())
        });
    });
    shop.assert_stored(&loads);
}

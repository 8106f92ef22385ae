//! Questions of a task about own names, which the programs at its interface answer, beside the same asked of the server.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mesh_dataplane::desired::DNS_SERVER;
use mesh_dns::client::DnsControl;
use mesh_dns::kernel_names::KernelNames;
use mesh_dns::table::{Client, NameKind, NameTarget, Table, Zone};
use tokio::runtime::Runtime;

use crate::Failed;
use crate::lab::{binary, wait};
use crate::network_tests::world::{VNI, World, dns_client};
use crate::table::Row;
use crate::table::Target::AtMost;

/// Names in a usual table, and in a very large one.
pub const NAMES_FEW: u32 = 1_000;
const NAMES_MANY: u32 = 100_000;
/// Questions of one measurement.
const QUESTIONS: u32 = 20_000;
/// Longest that any answer may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// Endpoint of the task that asks.
const TASK: u32 = 1;
/// Type of the records that are asked for (RFC 1035 section 3.2.2).
const A: u8 = 1;
const TXT: u8 = 16;

/// The name with this number, in the network `bench`.
pub fn name(number: u32) -> String {
    format!("service-{number}.bench")
}

/// Its address.
pub fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(0x0a00_0100 + number)
}

/// So many names, which one client may ask for.
pub fn table(client: Ipv4Addr, names: u32) -> Table {
    let target = |number| NameTarget { kind: NameKind::Service, addresses: vec![address(number).into()] };
    let names = (0..names).map(|number| (format!("service-{number}"), target(number))).collect();
    let zone = Zone { network: "bench".to_owned(), names, ..Zone::default() };
    let seen = Client { zones: vec![VNI], internal: true, ..Client::default() };
    Table {
        version: 1,
        clients: BTreeMap::from([(client, seen)]),
        zones: BTreeMap::from([(VNI, zone)]),
        ..Table::default()
    }
}

/// A question for a name's address.
pub fn question(name: &str) -> Vec<u8> {
    question_for(name, A)
}

fn question_for(name: &str, kind: u8) -> Vec<u8> {
    let mut message = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0".to_vec();
    for label in name.split('.') {
        message.extend(u8::try_from(label.len()));
        message.extend(label.bytes());
    }
    message.extend([0, 0, kind, 0, 1]);
    message
}

/// Publishes the few names to a DNS server of ours, as the daemon does.
pub fn tell_server(control: &Path, client: Ipv4Addr) -> Result<(), Failed> {
    wait("control socket", || Ok(control.exists().then_some(())))?;
    let publish = async { DnsControl::connect(control).await?.publish(&table(client, NAMES_FEW)).await };
    Runtime::new()?.block_on(publish)?;
    Ok(())
}

/// One node with one task.
struct Node {
    world: World,
    runtime: Runtime,
}

impl Node {
    fn new() -> Result<Self, Failed> {
        let runtime = Runtime::new()?;
        let world = runtime.block_on(async {
            let mut world = World::new(1).await;
            world.add_task(TASK, 0, VNI, Ipv4Addr::new(10, 0, 1, 3));
            world.apply().await;
            world
        });
        Ok(Self { world, runtime })
    }

    /// Tells the programs so many names; how long that took, and then one more.
    fn tell(&self, names: u32) -> Result<[Duration; 2], Failed> {
        let [first, second] = [names, names + 1].map(|names| table(dns_client(TASK), names));
        Ok([self.change(&first, None)?, self.change(&second, Some(&first))?])
    }

    fn change(&self, table: &Table, before: Option<&Table>) -> Result<Duration, Failed> {
        let begun = Instant::now();
        let KernelNames { networks, names, all } = KernelNames::new(table, before);
        self.runtime.block_on(self.world.nodes[0].dataplane().change_names(networks, names, all))?;
        Ok(begun.elapsed())
    }

    /// Starts the DNS server, with the same names.
    fn server(&self) -> Result<Server, Failed> {
        let node = &self.world.nodes[0];
        let control = node.run_dir.join("dns.sock");
        let mut command = Command::new(binary("meshd")?);
        command.arg("dns-server").arg("--netns").arg(node.dataplane().dns_netns());
        command.arg("--control").arg(&control).arg("--state").arg(node.run_dir.join("dns.table"));
        let server = Server(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        tell_server(&control, dns_client(TASK))?;
        Ok(server)
    }

    /// The middle and the slowest hundredth of the times that answers take, one question after the other.
    fn times(&self, names: u32, kind: u8) -> Result<[f64; 2], Failed> {
        // In no order, so that a large table is met cold.
        let asked =
            (0..QUESTIONS).map(|number| question_for(&name(number.wrapping_mul(7_919) % names), kind));
        let asked: Vec<_> = asked.collect();
        self.world.task(TASK).netns.run(|| -> Result<[f64; 2], Failed> {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.connect((DNS_SERVER, 53))?;
            socket.set_read_timeout(Some(PATIENCE))?;
            let (mut times, mut answer) = (Vec::with_capacity(asked.len()), [0; 512]);
            for question in &asked {
                let begun = Instant::now();
                socket.send(question)?;
                let length = socket.recv(&mut answer)?;
                times.push(begun.elapsed());
                if answer[3] & 15 != 0 || (kind == A) != (length > question.len()) {
                    return Err("the answer is no good one".into());
                }
            }
            times.sort_unstable();
            let at = |percent: usize| times[times.len() * percent / 100].as_secs_f64() * 1e6;
            Ok([at(50), at(99)])
        })?
    }
}

/// Killed when dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// How long a task waits for an own name's address.
pub fn from_a_task(rows: &mut Vec<Row>) -> Result<(), Failed> {
    let node = Node::new()?;
    let [told, changed] = node.tell(NAMES_FEW)?;
    let server = node.server()?;
    let [asked_server, _] = node.times(NAMES_FEW, TXT)?;
    let [few, few_p99] = node.times(NAMES_FEW, A)?;
    drop(server);
    let [killed, killed_p99] = node.times(NAMES_FEW, A)?;
    let [told_many, changed_many] = node.tell(NAMES_MANY)?;
    let [many, many_p99] = node.times(NAMES_MANY, A)?;
    let (server, few_names) = (format!("{asked_server:.1}"), format!("{few:.1}"));
    for (what, reference, p50, p99) in [
        ("own name, p50", server.as_str(), few, few_p99),
        ("own name, p50, DNS server killed", "", killed, killed_p99),
        ("own name, p50, 100,000 names", &few_names, many, many_p99),
    ] {
        rows.push(Row::new(what, reference, p50, "µs", AtMost(10.0)).with(&format!("p99 {p99:.1}")));
    }
    let millis = |duration: Duration| duration.as_secs_f64() * 1e3;
    rows.push(Row::figure("names told to the kernel, 1,000", "", millis(told), "ms"));
    rows.push(Row::figure("one more", "", millis(changed), "ms"));
    rows.push(Row::figure("names told to the kernel, 100,000", "", millis(told_many), "ms"));
    rows.push(Row::figure("one more", "", millis(changed_many), "ms"));
    Ok(())
}

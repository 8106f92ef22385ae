//! Test helpers: a fixture for the server process, DNS clients and fake upstream resolvers.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use imbl::OrdMap;
use mesh_dns::client::{DnsControl, Launch};
use mesh_dns::server::Args;
use mesh_dns::table::{Client, NameKind, NameTarget, Table, Zone};
use mesh_helper::client::{Connection, Origin};
use mesh_helper::{Location, log_file};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Address of the default test client, which is allowed to resolve the names that [`table`] defines.
pub const CLIENT: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// Address of a client that is attached only to internal networks.
pub const INTERNAL: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// An address that the DNS table does not list as a client.
pub const UNKNOWN_CLIENT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
/// Timeout for every wait in these tests. It is generous, to allow for a busy machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The temporary directory and server settings of one test. Dropping it kills its servers and removes the directory.
pub struct Fixture {
    pub directory: PathBuf,
    pub launch: Launch,
}

impl Fixture {
    pub fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let directory = std::env::temp_dir().join(format!("mesh-dns-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let launch = Launch {
            executable: env!("CARGO_BIN_EXE_mesh-dns-test-server").into(),
            location: Location {
                control: directory.join("dns.sock"),
                listen: free_address(),
                second_port: None,
                netns: None,
            },
            args: Args {
                node: None,
                state: directory.join("dns.state"),
                hold: None,
                maps: None,
            },
        };
        Self { directory, launch }
    }

    pub async fn server(&self) -> (DnsControl, Origin) {
        match Connection::adopt_or_spawn(&self.launch).await {
            Ok((helper, origin)) => (DnsControl { helper }, origin),
            Err(error) => panic!("{error}\n{}", self.log()),
        }
    }

    /// Starts a DNS server, or connects to the one that is already running, and sends it `table`.
    pub async fn serving(&self, table: &Table) -> DnsControl {
        let (control, _) = self.server().await;
        control.publish(table).await.unwrap();
        control
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(log_file(&self.launch.location.control)).unwrap_or_default()
    }

    pub fn dns_client(&self, from: Ipv4Addr) -> TestClient {
        TestClient {
            server: self.launch.location.listen,
            from,
        }
    }

    /// Returns the IDs of the running server processes that use this fixture's control socket.
    pub fn processes(&self) -> Vec<u32> {
        let socket = self.launch.location.control.as_os_str().as_encoded_bytes();
        let runs_here = |pid: &u32| {
            let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            arguments
                .split(|byte| *byte == 0)
                .any(|argument| argument == socket)
        };
        self.log()
            .lines()
            .filter_map(|line| line.strip_prefix("pid ")?.parse().ok())
            .filter(runs_here)
            .collect()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for pid in self.processes() {
            kill(pid_of(pid), Signal::SIGKILL).ok();
        }
        drop(std::fs::remove_dir_all(&self.directory));
    }
}

pub fn pid_of(pid: u32) -> Pid {
    Pid::from_raw(pid.try_into().unwrap())
}

/// Returns an unused socket address. The IP is a loopback address derived from the process ID. The port comes from a
/// counter that starts below the ephemeral range.
///
/// This function does not check that the address is free. Such a check would have to bind a socket, which a child
/// process of another test could inherit. The address would then stay in use.
fn free_address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    // Put the process ID into the low bits of a loopback address, so that each test process has its own address. A
    // process ID has at most 22 bits, so the address stays within 127.0.0.0/8.
    let ip = Ipv4Addr::from(0x7f80_0000 | std::process::id());
    SocketAddr::from((ip, NEXT.fetch_add(1, Ordering::Relaxed)))
}

/// Returns a DNS table with one network, `front`, and one service, `web`, which has a VIP. `tasks` is the number of
/// tasks in that service.
pub fn table(version: u64, tasks: u8, upstreams: &[SocketAddr]) -> Table {
    let address = |last: u8| IpAddr::from([10, 0, 1, last]);
    let target = |addresses| NameTarget::new(NameKind::Service, addresses);
    let zone = Zone {
        network: "front".to_owned(),
        exclusive: true,
        names: OrdMap::from(vec![
            ("web".to_owned(), target(vec![address(2)])),
            (
                "tasks.web".to_owned(),
                target((0..tasks).map(|task| address(3 + task)).collect()),
            ),
        ]),
        pointers: OrdMap::from(vec![(address(3), "web.1.abc".to_owned())]),
        ports: OrdMap::new(),
    };
    Table {
        version,
        clients: BTreeMap::from([
            (
                CLIENT,
                Client {
                    task: "ann".to_owned(),
                    zones: vec![1],
                    ..Client::default()
                },
            ),
            (
                INTERNAL,
                Client {
                    zones: vec![1],
                    internal: true,
                    ..Client::default()
                },
            ),
        ]),
        zones: BTreeMap::from([(1, zone)]),
        subnets: ["10.0.1.0/24".parse().unwrap()].into(),
        services: vec![mesh_dns::table::service_digest("web")].into(),
        upstreams: upstreams.to_vec(),
        search: Vec::new(),
    }
}

pub fn question(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

pub fn with_edns(mut message: Message, payload: u16) -> Message {
    let mut edns = Edns::new();
    edns.set_max_payload(payload);
    message.set_edns(edns);
    message
}

/// A DNS client that sends queries from a fixed source address.
#[derive(Clone, Copy)]
pub struct TestClient {
    server: SocketAddr,
    from: Ipv4Addr,
}

impl TestClient {
    /// Sends a raw packet over UDP and returns the raw response.
    pub async fn packet(self, packet: &[u8]) -> Vec<u8> {
        let socket = tokio::net::UdpSocket::bind((self.from, 0)).await.unwrap();
        socket.send_to(packet, self.server).await.unwrap();
        let mut buffer = [0; 4096];
        let (length, from) = timeout(TEST_TIMEOUT, socket.recv_from(&mut buffer))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(from, self.server);
        buffer[..length].to_vec()
    }

    pub async fn udp(self, question: &Message) -> Message {
        let answer = Message::from_vec(&self.packet(&question.to_vec().unwrap()).await).unwrap();
        assert_eq!(
            (answer.metadata.id, &answer.queries),
            (question.metadata.id, &question.queries)
        );
        answer
    }

    pub async fn connect(self) -> TcpStream {
        self.try_connect().await.unwrap()
    }

    pub async fn try_connect(self) -> std::io::Result<TcpStream> {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind((self.from, 0).into())?;
        socket.connect(self.server).await
    }

    pub async fn tcp(self, question: &Message) -> Message {
        let mut stream = self.connect().await;
        query_over_tcp(&mut stream, question).await
    }

    /// Sends an A query over UDP and returns the response code and addresses.
    pub async fn addresses(self, name: &str) -> (ResponseCode, Vec<IpAddr>) {
        addresses(&self.udp(&question(name, RecordType::A)).await)
    }
}

pub async fn query_over_tcp(stream: &mut TcpStream, question: &Message) -> Message {
    let packet = question.to_vec().unwrap();
    stream.write_u16(packet.len().try_into().unwrap()).await.unwrap();
    stream.write_all(&packet).await.unwrap();
    let length = timeout(TEST_TIMEOUT, stream.read_u16()).await.unwrap().unwrap();
    let mut answer = vec![0; length.into()];
    stream.read_exact(&mut answer).await.unwrap();
    Message::from_vec(&answer).unwrap()
}

pub fn addresses(message: &Message) -> (ResponseCode, Vec<IpAddr>) {
    let found = message
        .answers
        .iter()
        .filter_map(|record| record.data.ip_addr())
        .collect();
    (message.metadata.response_code, found)
}

/// The function with which a fake upstream resolver responds to a query. The `bool` argument is `true` for TCP queries.
/// Returning `None` sends no response.
pub type Behaviour = fn(&Message, bool) -> Option<Message>;

/// A fake upstream resolver that counts the queries it receives.
pub struct Upstream {
    pub address: SocketAddr,
    udp: Arc<AtomicUsize>,
    tcp: Arc<AtomicUsize>,
}

impl Upstream {
    pub async fn start(behaviour: Behaviour) -> Self {
        let address = free_address();
        let socket = tokio::net::UdpSocket::bind(address).await.unwrap();
        let listener = tokio::net::TcpListener::bind(address).await.unwrap();
        let upstream = Self {
            address,
            udp: Arc::default(),
            tcp: Arc::default(),
        };
        tokio::spawn(Self::answer_udp(socket, behaviour, Arc::clone(&upstream.udp)));
        tokio::spawn(Self::answer_tcp(listener, behaviour, Arc::clone(&upstream.tcp)));
        upstream
    }

    async fn answer_udp(socket: tokio::net::UdpSocket, behaviour: Behaviour, count: Arc<AtomicUsize>) {
        let (mut buffer, mut seen, mut has_been_late) = ([0; 4096], HashSet::new(), false);
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let question = Message::from_vec(&buffer[..length]).unwrap();
            let is_probe = question.queries.first().is_some_and(|query| query.name.is_root());
            if !seen.insert(buffer[..length].to_vec()) {
                has_been_late = true;
            } else if !(is_probe && has_been_late) {
                count.fetch_add(1, Ordering::SeqCst);
            }
            if let Some(answer) = behaviour(&question, false) {
                socket.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
            }
        }
    }

    async fn answer_tcp(listener: tokio::net::TcpListener, behaviour: Behaviour, count: Arc<AtomicUsize>) {
        while let Ok((mut stream, _)) = listener.accept().await {
            count.fetch_add(1, Ordering::SeqCst);
            let mut packet = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut packet).await.unwrap();
            if let Some(answer) = behaviour(&Message::from_vec(&packet).unwrap(), true) {
                let answer = answer.to_vec().unwrap();
                stream.write_u16(answer.len().try_into().unwrap()).await.unwrap();
                stream.write_all(&answer).await.unwrap();
            }
        }
    }

    /// Returns the numbers of queries received over UDP and over TCP. Retransmissions and the probes after them do not
    /// count, because they depend on how soon the test's thread gets to respond.
    pub fn count(&self) -> (usize, usize) {
        (self.udp.load(Ordering::SeqCst), self.tcp.load(Ordering::SeqCst))
    }
}

pub fn reply(question: &Message, code: ResponseCode) -> Message {
    let mut reply = Message::response(question.metadata.id, OpCode::Query);
    reply.metadata.response_code = code;
    reply.add_queries(question.queries.clone());
    reply
}

/// Simulates an upstream resolver that resolves every name to 192.0.2.80.
pub fn found(question: &Message, _: bool) -> Option<Message> {
    let mut reply = reply(question, ResponseCode::NoError);
    let name = question.queries[0].name.clone();
    reply.add_answer(Record::from_rdata(name, 60, RData::A(A([192, 0, 2, 80].into()))));
    Some(reply)
}

/// Returns NXDOMAIN for every name, with a negative TTL of 60 seconds.
pub fn nxdomain(question: &Message, _: bool) -> Option<Message> {
    let mut reply = reply(question, ResponseCode::NXDomain);
    let name = |text| Name::from_ascii(text).unwrap();
    let soa = SOA::new(name("ns.example."), name("host.example."), 1, 2, 3, 4, 60);
    reply.add_authority(Record::from_rdata(name("example."), 60, RData::SOA(soa)));
    Some(reply)
}

//! Tests that the DNS server listens in a separate network namespace, but sends upstream queries from the node's
//! namespace.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::thread::JoinHandle;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use mesh_helper::Helper as _;
use nix::sched::{CloneFlags, unshare};

use crate::support::*;

const SERVER: Ipv4Addr = Ipv4Addr::new(169, 254, 53, 53);

type Job = Box<dyn FnOnce() + Send>;

/// A network namespace with a dedicated thread. The thread keeps the namespace alive and runs closures in the
/// namespace.
pub struct Netns {
    pub path: PathBuf,
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl Netns {
    pub fn new() -> Self {
        let (jobs, received) = mpsc::channel::<Job>();
        let (ready, is_ready) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            for arguments in ["link set lo up", &format!("address add {SERVER}/32 dev lo")] {
                assert!(
                    Command::new("ip")
                        .args(arguments.split(' '))
                        .status()
                        .unwrap()
                        .success()
                );
            }
            let thread = nix::unistd::gettid();
            ready
                .send(format!("/proc/{}/task/{thread}/ns/net", std::process::id()))
                .unwrap();
            for job in received {
                job();
            }
        });
        let path = is_ready.recv().unwrap().into();
        Self {
            path,
            jobs: Some(jobs),
            thread: Some(thread),
        }
    }

    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (done, result) = mpsc::channel();
        let job = move || done.send(job()).unwrap();
        self.jobs.as_ref().unwrap().send(Box::new(job)).unwrap();
        result.recv_timeout(TEST_TIMEOUT).unwrap()
    }

    /// Sends the DNS query `question` over UDP from inside this network namespace and returns the response.
    pub fn ask(&self, server: SocketAddr, question: &Message) -> Message {
        let packet = question.to_vec().unwrap();
        let answer = self.run(move || {
            let socket = UdpSocket::bind((CLIENT, 0)).unwrap();
            socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            socket.send_to(&packet, server).unwrap();
            let mut buffer = [0; 4096];
            let (length, from) = socket.recv_from(&mut buffer).unwrap();
            assert_eq!(from, server);
            buffer[..length].to_vec()
        });
        Message::from_vec(&answer).unwrap()
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        drop(self.jobs.take());
        drop(self.thread.take().map(JoinHandle::join));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dns_server_listens_in_own_netns_but_forwards_from_host_netns() {
    let (netns, upstream, mut fixture) = (Netns::new(), Upstream::start(found).await, Fixture::new());
    fixture.launch.location.netns = Some(netns.path.clone());
    fixture.launch.location.listen = (SERVER, 53).into();
    let control = fixture.serving(&table(1, 3, &[upstream.address])).await;
    let server = fixture.launch.location.listen;
    let own = netns.ask(server, &question("web.", RecordType::A));
    assert_eq!(
        addresses(&own),
        (ResponseCode::NoError, vec!["10.0.1.2".parse().unwrap()])
    );
    let other = netns.ask(server, &question("example.com.", RecordType::A));
    assert_eq!(
        addresses(&other),
        (ResponseCode::NoError, vec!["192.0.2.80".parse().unwrap()])
    );
    assert_eq!(
        upstream.count(),
        (1, 0),
        "the query is forwarded from the node's namespace"
    );
    assert!(netns.run(move || TcpStream::connect(server)).is_ok());

    // The running DNS server may be reused only if it listens in the requested network namespace. Request a different
    // namespace, and check that a new server replaces the old server.
    assert!(fixture.launch.matches(control.helper.identity()));
    let again = Netns::new();
    fixture.launch.location.netns = Some(again.path.clone());
    assert!(!fixture.launch.matches(control.helper.identity()));
    let (successor, _) = fixture.server().await;
    tokio::time::timeout(TEST_TIMEOUT, control.helper.gone())
        .await
        .unwrap();
    assert_ne!(successor.helper.pid(), control.helper.pid());
    let own = again.ask(server, &question("web.", RecordType::A));
    assert_eq!(addresses(&own).1.len(), 1);
}

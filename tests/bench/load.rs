//! Clients and servers whose work in a second is counted. With all of them on one processor that is all the work which their
//! packets cause, and holds still; across processors it mostly tells how long one takes to wake.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use mesh_dataplane::netns::Netns;

use super::Failed;
use super::network_tests::world::TARGET;
use super::table::middle;

/// How long each way is driven at once, and how often, in turns.
const WINDOW: Duration = Duration::from_millis(60);
const ROUNDS: usize = 21;

/// Bytes of a request, of its answer, and of a datagram.
const SMALL: usize = 64;
/// Bytes of a stream's write.
const LARGE: usize = 128 << 10;
/// Datagrams or such writes before an answer.
const BURST: u32 = 32;

/// What a client does; it says so with its first byte.
#[derive(Clone, Copy, PartialEq)]
pub enum Load {
    /// One request after the other on an open connection.
    Requests = 1,
    /// A connection for each request.
    Connections,
    /// As many bytes as there may be.
    Stream,
    /// As many datagrams.
    Datagrams,
}

impl Load {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Connections => "connections",
            Self::Stream => "stream",
            Self::Datagrams => "datagrams",
        }
    }

    /// A rate of [`rates`] in words.
    pub fn show(self, rate: f64) -> String {
        match self {
            Self::Requests | Self::Connections => format!("{rate:.0}/s"),
            Self::Datagrams => format!("{:.0}/s", rate * f64::from(BURST)),
            Self::Stream => format!("{:.1} Gbit/s", rate * f64::from(BURST) * 1_048_576e-9),
        }
    }
}

/// Who asks whom.
#[derive(Clone)]
pub struct Way {
    from: Netns,
    to: SocketAddrV4,
}

impl Way {
    pub fn new(from: &Netns, address: Ipv4Addr, port: u16) -> Self {
        Self { from: from.clone(), to: SocketAddrV4::new(address, port) }
    }

    /// Answers in a second.
    pub fn drive(&self, load: Load) -> Result<f64, Failed> {
        let (request, bulk) = ([load as u8; SMALL], vec![0; LARGE]);
        let ask = |mut stream: &TcpStream| {
            stream.write_all(&request)?;
            (0..if load == Load::Stream { BURST } else { 0 }).try_for_each(|_| stream.write_all(&bulk))?;
            stream.read_exact(&mut [0; SMALL])
        };
        let drive = || match load {
            Load::Connections => rate(|| {
                let mut stream = TcpStream::connect(self.to)?;
                ask(&stream).and_then(|()| stream.read(&mut [0]))
            }),
            Load::Datagrams => {
                let socket = UdpSocket::bind("0.0.0.0:0")?;
                socket.connect(self.to)?;
                socket.set_read_timeout(Some(Duration::from_secs(2)))?;
                rate(|| {
                    (1..=BURST)
                        .try_for_each(|sent| socket.send(&[u8::from(sent == BURST); SMALL]).map(drop))
                        .and_then(|()| socket.recv(&mut [0]))
                })
            }
            Load::Requests | Load::Stream => {
                let stream = TcpStream::connect(self.to)?;
                stream.set_nodelay(true)?;
                rate(|| ask(&stream))
            }
        };
        Ok(self.from.run(drive)??)
    }
}

fn rate<T>(mut once: impl FnMut() -> io::Result<T>) -> io::Result<f64> {
    once()?;
    let (begun, mut done) = (Instant::now(), 0_u32);
    while begun.elapsed() < WINDOW {
        once()?;
        done += 1;
    }
    Ok(f64::from(done) / begun.elapsed().as_secs_f64())
}

/// What a way has reached, in medians over the rounds.
#[derive(Clone, Copy)]
pub struct Reached {
    /// Answers in a second.
    pub rate: f64,
    /// The same beside the first way in the same round.
    pub ratio: f64,
}

/// Drives the ways in turns.
pub fn rates(ways: &[&Way], load: Load) -> Result<Vec<Reached>, Failed> {
    let round = |_| ways.iter().map(|way| way.drive(load)).collect();
    let rounds: Vec<Vec<f64>> = (0..ROUNDS).map(round).collect::<Result<_, _>>()?;
    let reached = |way: usize| Reached {
        rate: middle(rounds.iter().map(|round| round[way])),
        ratio: middle(rounds.iter().map(|round| round[way] / round[0])),
    };
    Ok((0..ways.len()).map(reached).collect())
}

/// Starts a server that answers one client at a time as it is asked.
pub fn serve(netns: &Netns) -> Result<(), Failed> {
    let listener = netns.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, TARGET)))??;
    let socket = netns.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, TARGET)))??;
    let (mut bulk, mut datagram) = (vec![0; LARGE], [0; SMALL]);
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| drop(answer(stream, &mut bulk)));
    });
    std::thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut datagram) {
            let _ = (datagram[0] == 1).then(|| socket.send_to(&datagram, client));
        }
    });
    Ok(())
}

fn answer(mut stream: TcpStream, bulk: &mut [u8]) -> io::Result<()> {
    let mut request = [0; SMALL];
    while request[0] != Load::Connections as u8 {
        stream.read_exact(&mut request)?;
        (0..if request[0] == Load::Stream as u8 { BURST } else { 0 })
            .try_for_each(|_| stream.read_exact(bulk))?;
        stream.write_all(&request)?;
    }
    Ok(())
}

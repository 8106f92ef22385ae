//! Test servers and clients that run in network namespaces and use blocking sockets.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc;
use std::time::Duration;

use mesh_dataplane::netns::Netns;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

/// Timeout for operations that are expected to succeed.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait when a test expects no reply.
pub const NO_REPLY_TIMEOUT: Duration = Duration::from_millis(300);

/// Starts a TCP echo server. On each connection, it first sends a line with `name` and the client's address.
pub fn tcp_server(netns: &Netns, port: u16, name: &str) {
    tcp_server_at(netns, Ipv4Addr::UNSPECIFIED, port, name);
}

/// Starts a [`tcp_server`] that listens on `address`.
pub fn tcp_server_at(netns: &Netns, address: impl Into<IpAddr>, port: u16, name: &str) {
    let address = address.into();
    let name = name.to_owned();
    let (ready, is_ready) = mpsc::channel();
    let serve = move || {
        let listener = TcpListener::bind((address, port)).unwrap();
        ready.send(()).unwrap();
        while let Ok((mut stream, peer)) = listener.accept() {
            let name = name.clone();
            std::thread::spawn(move || {
                let _ = stream.write_all(format!("{name} {peer}\n").as_bytes());
                let mut buffer = vec![0; 65_536];
                while let Ok(length) = stream.read(&mut buffer)
                    && length > 0
                    && stream.write_all(&buffer[..length]).is_ok()
                {}
            });
        }
    };
    drop(netns.spawn(serve).unwrap());
    is_ready.recv().unwrap();
}

/// Starts a UDP server that replies to each datagram with `name`, the client's address and the payload.
pub fn udp_server(netns: &Netns, address: impl Into<IpAddr>, port: u16, name: &str) {
    let (address, name) = (address.into(), name.to_owned());
    let (ready, is_ready) = mpsc::channel();
    let serve = move || {
        let socket = UdpSocket::bind((address, port)).unwrap();
        ready.send(()).unwrap();
        let mut buffer = vec![0; 65_536];
        while let Ok((length, peer)) = socket.recv_from(&mut buffer) {
            let answer = format!("{name} {peer} {}", String::from_utf8_lossy(&buffer[..length]));
            let _ = socket.send_to(answer.as_bytes(), peer);
        }
    };
    drop(netns.spawn(serve).unwrap());
    is_ready.recv().unwrap();
}

/// A connection to a `tcp_server`. The server's first line, with its name and the client's address, has already been
/// read.
pub struct EchoConnection {
    pub name: String,
    /// Client address as seen by the server.
    pub seen: SocketAddr,
    /// Local address of the client socket.
    pub local: SocketAddr,
    reader: BufReader<TcpStream>,
}

impl Read for EchoConnection {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.reader.read(buffer)
    }
}

impl EchoConnection {
    pub fn stream(&self) -> &TcpStream {
        self.reader.get_ref()
    }

    /// Sends `bytes` bytes of test data and returns whether the same data was echoed.
    pub fn echo(&mut self, bytes: usize) -> std::io::Result<bool> {
        let mut sent = (0..=250).collect::<Vec<u8>>().repeat(bytes.div_ceil(251));
        sent.truncate(bytes);
        let mut writer = self.reader.get_ref().try_clone()?;
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| writer.write_all(&sent));
            let mut received = vec![0; bytes];
            match (self.read_exact(&mut received), writing.join().unwrap()) {
                // A socket reports a reset only once. If the writer gets it, the reader sees the end of the stream.
                (Err(read), Err(write)) if read.kind() == ErrorKind::UnexpectedEof => Err(write),
                (read, write) => read.and(write).map(|()| received == sent),
            }
        })
    }
}

/// Connects from `netns` to a `tcp_server` and reads its greeting.
pub fn tcp(netns: &Netns, to: impl Into<SocketAddr>) -> std::io::Result<EchoConnection> {
    let to = to.into();
    tcp_bound(netns, any_like(to), to)
}

/// Returns the unspecified address in the IP version of `other`, with port 0.
fn any_like(other: SocketAddr) -> SocketAddr {
    if other.is_ipv6() {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    }
}

/// Connects from source `port` in `netns` to a `tcp_server` and reads its greeting.
pub fn tcp_from(netns: &Netns, port: u16, to: (Ipv4Addr, u16)) -> std::io::Result<EchoConnection> {
    tcp_bound(netns, SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port), to)
}

/// Connects from the address `from` in `netns` to a `tcp_server` and reads its greeting.
pub fn tcp_bound(
    netns: &Netns,
    from: impl Into<SocketAddr>,
    to: impl Into<SocketAddr>,
) -> std::io::Result<EchoConnection> {
    let (from, to) = (from.into(), to.into());
    let connect = || -> std::io::Result<EchoConnection> {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        socket.bind(&SockAddr::from(from))?;
        socket.connect_timeout(&to.into(), TIMEOUT)?;
        let stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(TIMEOUT))?;
        let local = stream.local_addr()?;
        let mut reader = BufReader::new(stream);
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let (name, seen) = line.trim().split_once(' ').ok_or(ErrorKind::UnexpectedEof)?;
        let seen = seen.parse().map_err(|_| ErrorKind::InvalidData)?;
        Ok(EchoConnection {
            name: name.to_owned(),
            seen,
            local,
            reader,
        })
    };
    netns.run(connect).unwrap()
}

/// Returns a UDP socket in `netns` that is connected to `to`.
pub fn udp(netns: &Netns, to: impl Into<SocketAddr>) -> UdpSocket {
    let to = to.into();
    netns
        .run(|| {
            let socket = UdpSocket::bind(any_like(to)).unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.connect(to).unwrap();
            socket
        })
        .unwrap()
}

/// Sends `text` to a `udp_server` and asserts that it is echoed. Returns the server's name and the client address that
/// the server saw.
pub fn udp_echo(socket: &UdpSocket, text: &str) -> std::io::Result<(String, SocketAddr)> {
    socket.send(text.as_bytes())?;
    let mut buffer = vec![0; 65_536];
    let length = socket.recv(&mut buffer)?;
    let answer = String::from_utf8_lossy(&buffer[..length]).into_owned();
    let mut words = answer.splitn(3, ' ');
    let (name, seen, echoed) = (words.next(), words.next(), words.next());
    assert_eq!(echoed, Some(text));
    let seen = seen
        .unwrap_or_default()
        .parse()
        .map_err(|_| ErrorKind::InvalidData)?;
    Ok((name.unwrap_or_default().to_owned(), seen))
}

/// Sends an IP packet with an arbitrary source address and the DF bit set.
pub fn raw(
    netns: &Netns,
    source: Ipv4Addr,
    to: Ipv4Addr,
    protocol: u8,
    payload: &[u8],
) -> std::io::Result<()> {
    netns
        .run(|| RawSocket::new()?.send(source, to, protocol, payload))
        .unwrap()
}

/// A raw socket for sending IP packets with arbitrary source addresses.
pub struct RawSocket(Socket);

impl RawSocket {
    /// Opens the socket in the calling thread's network namespace.
    pub fn new() -> std::io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255)))?;
        socket.set_header_included_v4(true)?;
        Ok(Self(socket))
    }

    pub fn send(&self, source: Ipv4Addr, to: Ipv4Addr, protocol: u8, payload: &[u8]) -> std::io::Result<()> {
        let total = u16::try_from(20 + payload.len()).unwrap().to_be_bytes();
        let mut packet = vec![0x45, 0, total[0], total[1], 0, 1, 0x40, 0, 64, protocol, 0, 0];
        packet.extend(source.octets());
        packet.extend(to.octets());
        packet.extend(payload);
        self.send_packet(to, &packet)
    }

    /// Sends a packet that already has an IP header.
    pub fn send_packet(&self, to: Ipv4Addr, packet: &[u8]) -> std::io::Result<()> {
        self.0
            .send_to(packet, &SockAddr::from(SocketAddrV4::new(to, 0)))?;
        Ok(())
    }

    /// Sends a TCP segment without payload. `numbers` holds the sequence and acknowledgement numbers.
    pub fn send_segment(
        &self,
        from: SocketAddrV4,
        to: SocketAddrV4,
        numbers: [u32; 2],
        flags: u8,
    ) -> std::io::Result<()> {
        let mut segment = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
        segment.extend(numbers.map(u32::to_be_bytes).concat());
        segment.extend([5 << 4, flags, 0x20, 0, 0, 0, 0, 0]);
        let pseudo = [&from.ip().octets()[..], &to.ip().octets(), &[0, 6, 0, 20]].concat();
        let check = checksum(&[&pseudo[..], &segment].concat()).to_be_bytes();
        segment[16..18].copy_from_slice(&check);
        self.send(*from.ip(), *to.ip(), 6, &segment)
    }
}

/// Sends a ping from `source` with `payload` bytes of data and the DF bit set. Returns whether a matching reply
/// arrived.
pub fn ping(netns: &Netns, source: Ipv4Addr, to: Ipv4Addr, payload: usize) -> bool {
    let mut message = vec![8, 0, 0, 0, 0x4d, 0x53, 0, 1];
    message.extend((0..=255_u8).cycle().take(payload));
    let check = checksum(&message).to_be_bytes();
    message[2..4].copy_from_slice(&check);
    let exchange = || -> std::io::Result<bool> {
        let mut socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        raw(netns, source, to, 1, &message)?;
        loop {
            let mut buffer = vec![0; 65_536];
            let length = socket.read(&mut buffer)?;
            let received = &buffer[..length];
            if received[12..16] == to.octets() && received.get(20) == Some(&0) {
                return Ok(received[28..] == message[8..]);
            }
        }
    };
    netns.run(exchange).unwrap().unwrap_or(false)
}

pub fn checksum(bytes: &[u8]) -> u16 {
    let mut sum: u32 = bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | pair.get(1).map_or(0, |low| u32::from(*low)))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap()
}

/// Returns a packet socket that is bound to `interface`. The socket can send frames, and captures all frames that pass
/// through the interface.
pub fn frames(netns: &Netns, interface: &str) -> Socket {
    let open = || {
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(i32::from(3_u16.to_be()).into())).unwrap();
        let mut all = nix::ifaddrs::getifaddrs()
            .unwrap()
            .filter(|it| it.interface_name == interface);
        let link = all.find_map(|it| it.address?.as_link_addr().copied()).unwrap();
        nix::sys::socket::bind(std::os::fd::AsRawFd::as_raw_fd(&socket), &link).unwrap();
        socket
    };
    netns.run(open).unwrap()
}

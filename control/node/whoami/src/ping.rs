//! The `whoami ping` client. It uses ICMP datagram sockets (icmp(7)), which do not require `CAP_NET_RAW`.

use std::io;
use std::net::{IpAddr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, connect, recv, send, socket,
};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};

use crate::options::Ping;
use crate::resolver::lookup;

const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const HEADER: usize = 8;

/// Sends echo requests sequentially and returns exit status 1 if any gets no reply. Fails if the target does not
/// resolve to an IPv4 address or the socket cannot be set up.
pub fn ping(options: &Ping) -> io::Result<ExitCode> {
    let address = match options.target.parse::<IpAddr>() {
        Ok(address) => address,
        Err(_) => lookup(&options.target)?,
    };
    let IpAddr::V4(address) = address else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "ping supports only IPv4 addresses",
        ));
    };
    let socket = socket(
        AddressFamily::Inet,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::Icmp,
    )?;
    let fragments = if options.df {
        Ipv4PathMtuDiscovery::DO
    } else {
        Ipv4PathMtuDiscovery::DONT
    };
    set_ip_mtu_discover(&socket, fragments)?;
    connect(
        socket.as_raw_fd(),
        &SockaddrIn::from(SocketAddrV4::new(address, 0)),
    )?;
    let mut received = 0;
    for sequence in 1..=options.count {
        let begun = Instant::now();
        match echo(&socket, sequence, options) {
            Ok(bytes) => {
                let time = begun.elapsed().as_secs_f64() * 1000.0;
                println!("{bytes} bytes from {address}: seq={sequence} time={time:.2}ms");
                received += 1;
            }
            Err(error) => println!("seq={sequence} failed: {error}"),
        }
    }
    println!("sent={} received={received}", options.count);
    Ok(if received == options.count {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Sends one echo request and returns the length of the reply in bytes. The kernel fills in the identifier and
/// checksum, and delivers only the replies for this socket.
fn echo(socket: &OwnedFd, sequence: u16, options: &Ping) -> io::Result<usize> {
    let mut request = vec![0x5a; HEADER + usize::from(options.size)];
    request[..HEADER].fill(0);
    request[0] = ECHO_REQUEST;
    request[6..HEADER].copy_from_slice(&sequence.to_be_bytes());
    send(socket.as_raw_fd(), &request, MsgFlags::empty())?;
    let deadline = Instant::now() + options.timeout;
    let mut buffer = vec![0; 65_536];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let wait = PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX);
        if left.is_zero()
            || poll(
                &mut [PollFd::new(std::os::fd::AsFd::as_fd(socket), PollFlags::POLLIN)],
                wait,
            )? == 0
        {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "request timed out"));
        }
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let reply = &buffer[..length];
        let ours =
            reply.first() == Some(&ECHO_REPLY) && reply.get(6..HEADER) == Some(&sequence.to_be_bytes()[..]);
        if ours && reply.get(HEADER..) == request.get(HEADER..) {
            return Ok(length);
        }
    }
}

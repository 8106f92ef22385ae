//! Tests sockmap redirect on the running kernel, using a loopback connection in a temporary network namespace.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use aya::Pod;
use aya::maps::{HashMap, MapData};
use mesh_abi::conntrack::{Flow, FlowKey, TCP, Tuple};
use mesh_abi::net::{Endpoint, EndpointKey, JOINS_SOCKETS};
use mesh_abi::sockets::UNREAD_MAX;
use mesh_abi::{Be16, map};
use socket2::{Domain, Socket, Type};

use crate::bpf::pins::Pins;
use crate::clock::monotonic_now;
use crate::desired::Vni;
use crate::interface_names::LOOPBACK;
use crate::netlink::Netlink;
use crate::netns::Netns;

/// A VNI that no real network uses.
const VNI: Vni = Vni::MAX;
const ADDRESS: Ipv4Addr = Ipv4Addr::LOCALHOST;
const PORTS: [u16; 2] = [1, 2];
const TIMEOUT: Duration = Duration::from_secs(2);

/// Tests sockmap redirect on loopback TCP connections. Returns an error that describes the first failure. Must be
/// called on a tokio blocking thread.
pub fn run(pins: &Pins) -> io::Result<()> {
    [transfer, half_close].into_iter().try_for_each(|trial| on_a_connection(pins, trial))
}

fn on_a_connection(pins: &Pins, trial: fn(TcpStream, TcpStream) -> io::Result<()>) -> io::Result<()> {
    let netns = Netns::anonymous().map_err(io::Error::other)?;
    let switch_on = async { Netlink::open(&netns)?.set_up(LOOPBACK, true).await };
    tokio::runtime::Handle::current().block_on(switch_on).map_err(io::Error::other)?;
    let (address, [sport, dport]) = (ADDRESS.into(), PORTS.map(Be16::new));
    let flow = |rewrite| {
        let flow = Flow { rewrite, partner_vni: VNI, seen: monotonic_now(), ..Flow::default() };
        Entry::new(pins, map::FLOWS_OPENING, FlowKey::new(VNI, rewrite, TCP), flow)
    };
    let tuple = Tuple { src: address, dst: address, sport, dport };
    let endpoint = Endpoint { flags: JOINS_SOCKETS, ..Endpoint::default() };
    let _entries = (
        Entry::new(pins, map::SOCKET_OWNERS, super::owner(&netns, ADDRESS)?, VNI)?,
        Entry::new(pins, map::ENDPOINTS, EndpointKey { vni: VNI, address }, endpoint)?,
        [flow(tuple)?, flow(tuple.reversed())?],
    );
    let (writer, reader) = netns.run(connect).map_err(io::Error::other)??;
    reader.set_read_timeout(Some(TIMEOUT))?;
    trial(writer, reader)
}

/// Opens a loopback TCP connection with small socket buffers. The small buffers make writes block early unless sockmap
/// redirect is active. The self-test uses this difference to detect the redirect.
fn connect() -> io::Result<(TcpStream, TcpStream)> {
    let [from, to] = PORTS.map(|port| SocketAddr::from((ADDRESS, port)));
    let (listener, socket) = (TcpListener::bind(to)?, Socket::new(Domain::IPV4, Type::STREAM, None)?);
    socket2::SockRef::from(&listener).set_recv_buffer_size(1 << 16)?;
    socket.set_send_buffer_size(1 << 16)?;
    socket.bind(&from.into())?;
    socket.connect_timeout(&to.into(), TIMEOUT)?;
    Ok((socket.into(), listener.accept()?.0))
}

/// Writes to `writer` until it would block, closes it, and checks that `reader` receives all data in order.
///
/// The check also fails if writing blocks before `UNREAD_MAX` bytes, because sockmap redirect is then not active.
/// Writing must block before twice that amount.
fn transfer(mut writer: TcpStream, mut reader: TcpStream) -> io::Result<()> {
    let bound = UNREAD_MAX as usize;
    let pattern = (0..251).collect::<Vec<u8>>().repeat(bound / 100);
    let (mut written, mut read) = (0, Vec::new());
    writer.set_nonblocking(true)?;
    while written < 2 * bound {
        match writer.write(&pattern[written..][..10_000]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            other => written += other?,
        }
    }
    drop(writer);
    reader.read_to_end(&mut read)?;
    let faults = [
        (written < bound, "writes are not redirected"),
        (written >= 2 * bound, "writes never block"),
        (read != pattern[..written], "bytes are lost or out of order"),
    ];
    faults
        .into_iter()
        .find(|(has_failed, _)| *has_failed)
        .map_or(Ok(()), |(_, fault)| Err(io::Error::other(fault)))
}

/// Checks that data delivered by sockmap redirect can still be read after both sides have shut down the connection. The
/// shutdown removes the socket from the sockmap, and that removal must not discard unread data.
fn half_close(mut writer: TcpStream, reader: TcpStream) -> io::Result<()> {
    writer.write_all(b"last words")?;
    if rustix::io::ioctl_fionread(&reader)? == 0 {
        return Err(io::Error::other("FIONREAD does not count redirected data"));
    }
    drop(writer);
    reader.shutdown(Shutdown::Write)?;
    if io::read_to_string(reader)? == "last words" {
        Ok(())
    } else {
        Err(io::Error::other("unread data is lost when the connection closes"))
    }
}

/// A BPF map entry that is deleted on drop.
struct Entry<K: Pod, V: Pod>(HashMap<MapData, K, V>, K);

impl<K: Pod, V: Pod> Entry<K, V> {
    fn new(pins: &Pins, name: &'static str, key: K, value: V) -> io::Result<Self> {
        let mut map: HashMap<_, K, V> = pins.open(name).map_err(io::Error::other)?;
        map.insert(key, value, 0).map_err(io::Error::other)?;
        Ok(Self(map, key))
    }
}

impl<K: Pod, V: Pod> Drop for Entry<K, V> {
    fn drop(&mut self) {
        // Ignore errors. A leftover map entry is cleaned up later like any other stale entry.
        let _ = self.0.remove(&self.1);
    }
}

//! Controls of devices and options of sockets.

use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::{Error, libc};

/// Opens a TAP device of the calling thread's namespace, which is made if need be and stays. Reading does not wait. Each frame
/// follows a `virtio_net_hdr`, and may be many TCP segments without their checksums (`Documentation/networking/tuntap.rst`).
pub fn open_tap(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let mut request = request(name);
    request.ifr_ifru.ifru_flags =
        (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR).try_into().map_err(io::Error::other)?;
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO_ECN);
    // SAFETY: the first takes such a request, which lives through the call; the others take numbers.
    unsafe {
        Error::result(libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request))?;
        Error::result(libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, offloads))?;
        Error::result(libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST, libc::c_ulong::from(true)))?;
    }
    Ok(file)
}

/// Has an interface of the calling thread's namespace compute checksums, or leave that to the kernel (`ethtool -K NAME tx`).
/// Gives whether it did so before.
pub fn set_checksum_offload(name: &str, on: bool) -> io::Result<bool> {
    /// `ETHTOOL_GTXCSUM`, and `ETHTOOL_STXCSUM`.
    const COMMANDS: [u32; 2] = [0x16, 0x17];
    let (socket, mut request) = (UdpSocket::bind("0.0.0.0:0")?, request(name));
    let mut values = COMMANDS.map(|command| [command, on.into()]);
    for value in &mut values {
        request.ifr_ifru.ifru_data = value.as_mut_ptr().cast();
        // SAFETY: the request points to a `struct ethtool_value`, and both live through the call.
        Error::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) })?;
    }
    Ok(values[0][1] != 0)
}

fn request(name: &str) -> libc::ifreq {
    // SAFETY: zero is a valid request.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, byte) in request.ifr_name.iter_mut().zip(name.bytes().take(libc::IFNAMSIZ - 1)) {
        *to = libc::c_char::from_ne_bytes([byte]);
    }
    request
}

/// Has a UDP socket send without checksums.
pub fn send_without_checksum(socket: &impl AsFd) -> io::Result<()> {
    let (socket, on) = (socket.as_fd().as_raw_fd(), 1_i32);
    // SAFETY: the value has four bytes, and lives through the call.
    let result =
        unsafe { libc::setsockopt(socket, libc::SOL_SOCKET, libc::SO_NO_CHECK, (&raw const on).cast(), 4) };
    Ok(Error::result(result).map(drop)?)
}

/// The number that programs know the calling thread's network namespace by.
pub fn netns_cookie() -> io::Result<u64> {
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    let (mut cookie, mut length) = (0_u64, 8);
    let value = (&raw mut cookie).cast();
    // SAFETY: the value has room for so many bytes, and both live through the call.
    Error::result(unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_NETNS_COOKIE, value, &raw mut length)
    })?;
    Ok(cookie)
}

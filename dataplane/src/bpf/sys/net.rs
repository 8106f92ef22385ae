//! Interface ioctls and socket options.

use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::{Error, libc};

const ETHTOOL_GLINK: u32 = 0x0a;
const ETHTOOL_GTXCSUM: u32 = 0x16;
const ETHTOOL_STXCSUM: u32 = 0x17;

/// Opens a TAP device in the calling thread's network namespace, creating it if necessary. A new device disappears when
/// the file is closed, unless `persist` is set. The file is non-blocking. Each frame starts with a `virtio_net_hdr` and
/// may be a TSO frame without checksums (`Documentation/networking/tuntap.rst`).
pub fn open_tap(name: &str, persist: bool) -> io::Result<File> {
    let file = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    let mut request = request(name);
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR)
        .try_into()
        .map_err(io::Error::other)?;
    let offloads =
        libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN);
    // SAFETY: `TUNSETIFF` takes a pointer to an `ifreq`, and `request` outlives the call. The other two ioctls take
    // integers.
    unsafe {
        Error::result(libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request))?;
        Error::result(libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, offloads))?;
        if persist {
            Error::result(libc::ioctl(
                file.as_raw_fd(),
                libc::TUNSETPERSIST,
                libc::c_ulong::from(true),
            ))?;
        }
    }
    // The device drops frames until the kernel has noticed its carrier. Since Linux 6.8, this query forces that.
    ethtool(name, ETHTOOL_GLINK, 0)?;
    Ok(file)
}

/// Enables or disables TX checksum offload (`ethtool -K NAME tx`) on an interface in the calling thread's network
/// namespace. Returns the previous setting.
pub fn set_checksum_offload(name: &str, on: bool) -> io::Result<bool> {
    let before = ethtool(name, ETHTOOL_GTXCSUM, 0)?;
    ethtool(name, ETHTOOL_STXCSUM, on.into()).map(|_| before != 0)
}

/// Runs an ethtool command whose argument is a `struct ethtool_value`, and returns the resulting value.
fn ethtool(name: &str, command: u32, value: u32) -> io::Result<u32> {
    let (socket, mut request, mut data) = (UdpSocket::bind("0.0.0.0:0")?, request(name), [command, value]);
    request.ifr_ifru.ifru_data = data.as_mut_ptr().cast();
    // SAFETY: `request` points to `data`, which has the layout of `struct ethtool_value`. Both outlive the call.
    Error::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) })?;
    Ok(data[1])
}

fn request(name: &str) -> libc::ifreq {
    // SAFETY: an all-zero `ifreq` is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, byte) in request
        .ifr_name
        .iter_mut()
        .zip(name.bytes().take(libc::IFNAMSIZ - 1))
    {
        *to = libc::c_char::from_ne_bytes([byte]);
    }
    request
}

/// Disables checksums on the datagrams that a UDP socket sends (`SO_NO_CHECK`).
pub fn disable_udp_checksum(socket: &impl AsFd) -> io::Result<()> {
    let (socket, on) = (socket.as_fd().as_raw_fd(), 1_i32);
    // SAFETY: `on` is four bytes long and outlives the call.
    let result = unsafe {
        libc::setsockopt(
            socket,
            libc::SOL_SOCKET,
            libc::SO_NO_CHECK,
            (&raw const on).cast(),
            4,
        )
    };
    Ok(Error::result(result).map(drop)?)
}

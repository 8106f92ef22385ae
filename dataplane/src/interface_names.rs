//! Names of the interfaces and pinned links that the dataplane owns.
//!
//! Ownership is determined by name. After a restart, the dataplane adopts an interface with one of these names if the
//! desired state needs it, and deletes it otherwise.

use crate::desired::EndpointId;

/// The VXLAN device (in collect-metadata mode) shared by all overlay networks.
pub const OVERLAY: &str = "mesh-vx";

/// Name of the TAP device that passes traffic to the encryption server.
pub const ENCRYPTION: &str = "mesh-enc";

/// Name of the host end of the veth pair that leads to the DNS server's network namespace.
pub const DNS: &str = "mesh-dns";

/// Name of the veth interface inside the DNS server's network namespace.
pub const DNS_INSIDE: &str = "eth0";

/// Name of the veth interface on which the node receives packets from its tasks. Users' firewall rules match this name.
pub const HOST: &str = "mesh-host";

/// Name of the veth peer of [`HOST`]. An eBPF program on this interface forwards the node's replies to tasks.
pub const HOST_PEER: &str = "mesh-host-peer";

pub const LOOPBACK: &str = "lo";

const ENDPOINT: &str = "mv";

/// Returns the name of the host end of an endpoint's veth pair: `mv` followed by the endpoint ID in hexadecimal. The
/// name has at most 10 characters, and `IFNAMSIZ` allows 15.
pub fn host_side(endpoint: EndpointId) -> String {
    format!("{ENDPOINT}{endpoint:x}")
}

/// Returns the endpoint ID for a name produced by [`host_side`], or `None` for any other name.
pub fn endpoint_of(interface: &str) -> Option<EndpointId> {
    let endpoint = EndpointId::from_str_radix(interface.strip_prefix(ENDPOINT)?, 16).ok()?;
    (host_side(endpoint) == interface).then_some(endpoint)
}

/// Returns the file name for the pinned link of `program` on `interface`. The BPF file system forbids dots in names, so
/// non-alphanumeric bytes of `interface` are escaped as `_` and two hexadecimal digits.
pub fn link_pin(program: &str, interface: &str) -> String {
    let written = interface.bytes().map(|byte| match byte {
        b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => char::from(byte).to_string(),
        _ => format!("_{byte:02x}"),
    });
    format!("{program}-{}", written.collect::<String>())
}

/// Parses a name produced by [`link_pin`] into the program and interface names.
pub fn read_link_pin(pin: &str) -> Option<(&str, String)> {
    let (program, rest) = pin.split_once('-')?;
    let mut interface = Vec::new();
    let mut bytes = rest.bytes();
    while let Some(byte) = bytes.next() {
        if byte == b'_' {
            let code = [bytes.next()?, bytes.next()?];
            interface.push(u8::from_str_radix(std::str::from_utf8(&code).ok()?, 16).ok()?);
        } else {
            interface.push(byte);
        }
    }
    Some((program, String::from_utf8(interface).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn veth_names_round_trip_and_fit_ifnamsiz() {
        for endpoint in [0, 1, 35, EndpointId::MAX] {
            let name = host_side(endpoint);
            assert!(name.len() <= 15, "{name}");
            assert_eq!(endpoint_of(&name), Some(endpoint));
        }
    }

    #[test]
    fn endpoint_id_is_not_parsed_from_unrelated_or_malformed_interface_names() {
        for name in [
            "mv",
            "mvx",
            "mv01",
            "mvA",
            "mv+1",
            "eth0",
            "mv100000000",
            "mesh-vx",
        ] {
            assert_eq!(endpoint_of(name), None, "{name}");
        }
    }

    #[test]
    fn bpf_link_file_names_round_trip_and_contain_no_dots() {
        for interface in ["eth0", "eth0.100", "br-1_x", "mv1f"] {
            let pin = link_pin("uplink_ingress", interface);
            assert!(!pin.contains('.'), "{pin}");
            assert_eq!(
                read_link_pin(&pin),
                Some(("uplink_ingress", interface.to_owned()))
            );
        }
        assert_eq!(read_link_pin("map"), None);
        assert_eq!(read_link_pin("p-_4"), None);
    }
}

//! How this node itself resolves names: what tasks ask for and the cluster does not know is looked for in the same way.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};

use mesh_dns::table::NODE;

/// The resolver configuration of the node.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// What systemd-resolved asks itself, where the former names only its stub.
const BEHIND_STUB: &str = "/run/systemd/resolve/resolv.conf";

/// Where name servers answer.
pub const DNS_PORT: u16 = 53;

/// Servers and search domains, in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolverConfig {
    /// The servers. The DNS server asks them from the node's own network, so they may be on loopback.
    pub servers: Vec<SocketAddr>,
    /// Domains in which short names are looked for.
    pub search: Vec<String>,
}

impl ResolverConfig {
    /// The configuration as it is now. A local stub may not answer for all that the servers behind it know (a single label,
    /// for instance), so these follow it.
    ///
    /// # Errors
    /// When a file cannot be read; resolv.conf may be missing for a moment while it is replaced.
    pub fn read() -> io::Result<Self> {
        let read = |path| fs::read(path).map(|text| Self::parse(&String::from_utf8_lossy(&text)));
        let mut config: Self = read(RESOLV_CONF)?;
        if config.servers.iter().all(|server| server.ip().is_loopback()) {
            let behind = match read(BEHIND_STUB) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                read => read?.servers,
            };
            config.servers.extend(behind.into_iter().filter(|server| !server.ip().is_loopback()));
        }
        Ok(config)
    }

    /// The `nameserver`, `search` and `domain` lines (resolv.conf(5)). Servers with a zone, such as `fe80::1%eth0`, are left
    /// out, and so is our own; of the domains the last line counts.
    fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|word| word.parse::<IpAddr>().ok());
                    let other = address.filter(|address| *address != NODE);
                    config.servers.extend(other.map(|address| SocketAddr::new(address, DNS_PORT)));
                }
                Some("search" | "domain") => {
                    let domains = words.map(|word| word.trim_end_matches('.').to_ascii_lowercase());
                    config.search = domains.filter(|domain| !domain.is_empty()).collect();
                }
                _ => {}
            }
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_and_domains_in_their_order() {
        let text = "# nameserver 192.0.2.1\nsearch lan\nnameserver 127.53.53.53\nnameserver 127.0.0.53\nnameserver\t192.0.2.2 # x\n\
                    nameserver fe80::1%eth0\nnameserver\nnameserver 2001:db8::1\noptions edns0\n\
                    search Corp.Example. .  eu.corp.example\n";
        let config = ResolverConfig::parse(text);
        let servers: Vec<String> = config.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["127.0.0.53:53", "192.0.2.2:53", "[2001:db8::1]:53"]);
        assert_eq!(config.search, ["corp.example", "eu.corp.example"]);
    }
}

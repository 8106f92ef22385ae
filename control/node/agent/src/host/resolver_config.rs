//! Reads the node's resolver configuration. The DNS server forwards queries for external names to these upstream
//! resolvers.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};

use mesh_dns::table::NODE;

/// Path of the node's resolver configuration.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Path of the file that lists the upstream resolvers of systemd-resolved. It is read if `/etc/resolv.conf` lists only
/// loopback addresses.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// The standard DNS port.
pub const DNS_PORT: u16 = 53;

/// The node's upstream resolvers and search domains, in configured order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolverConfig {
    /// Upstream resolvers. They are queried from the node's network namespace, so loopback addresses work.
    pub servers: Vec<SocketAddr>,
    /// Search domains for unqualified names.
    pub search: Vec<String>,
}

impl ResolverConfig {
    /// Reads the current configuration.
    ///
    /// If only loopback resolvers are configured, the upstream resolvers of systemd-resolved are appended. The local
    /// stub of systemd-resolved cannot resolve every name, for example single-label names.
    ///
    /// # Errors
    ///
    /// Fails if `/etc/resolv.conf` cannot be read. That file may be missing briefly while it is replaced. Also fails if
    /// the `resolv.conf` of systemd-resolved is needed and exists, but cannot be read.
    pub fn read() -> io::Result<Self> {
        let read = |path| fs::read(path).map(|text| Self::parse(&String::from_utf8_lossy(&text)));
        let mut config: Self = read(RESOLV_CONF)?;
        if config.servers.iter().all(|server| server.ip().is_loopback()) {
            let behind = match read(SYSTEMD_RESOLV_CONF) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                read => read?.servers,
            };
            config
                .servers
                .extend(behind.into_iter().filter(|server| !server.ip().is_loopback()));
        }
        Ok(config)
    }

    /// Parses the `nameserver`, `search` and `domain` lines of resolv.conf(5).
    ///
    /// The cluster's own DNS server and addresses with a zone, such as `fe80::1%eth0`, are skipped. The last `search`
    /// or `domain` line wins.
    fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|word| word.parse::<IpAddr>().ok());
                    let other = address.filter(|address| *address != NODE);
                    config
                        .servers
                        .extend(other.map(|address| SocketAddr::new(address, DNS_PORT)));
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
    fn resolv_conf_parser_keeps_order_of_nameservers_and_search_domains() {
        let text = "# nameserver 192.0.2.1\nsearch lan\nnameserver 127.53.53.53\nnameserver 127.0.0.53\nnameserver\t192.0.2.2 # x\n\
                    nameserver fe80::1%eth0\nnameserver\nnameserver 2001:db8::1\noptions edns0\n\
                    search Corp.Example. .  eu.corp.example\n";
        let config = ResolverConfig::parse(text);
        let servers: Vec<String> = config.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["127.0.0.53:53", "192.0.2.2:53", "[2001:db8::1]:53"]);
        assert_eq!(config.search, ["corp.example", "eu.corp.example"]);
    }
}

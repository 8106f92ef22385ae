//! Tests the cluster's ports between a machine and a manager, and words the firewall rules that are missing.
//!
//! Both sides run `port_test.rs` of `mesh-api-server`.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};

use mesh_api::preflight::{ManagerPorts, NodeAddresses, PortTest, PortTestResult};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::machine::Machine;
use crate::client::Client;
use crate::commands::swarm::node_flags::NodeFlags;
use crate::error::CliError;
use crate::output::Output;

/// The manager's endpoint for the test.
pub const PATH: &str = "/mesh/v1/port-test";

/// The two ends of a test.
struct Pair<'a> {
    manager: &'a ManagerPorts,
    /// The new machine's host name.
    name: &'a str,
    addresses: NodeAddresses,
    /// The addresses of the new machine's interfaces.
    local_addresses: &'a [IpAddr],
    /// Whether the new machine is to be a manager.
    is_manager: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToManager,
    FromManager,
}

/// A reason why the machine cannot work in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Obstacle {
    Blocked {
        direction: Direction,
        port: u16,
        protocol: &'static str,
        reason: String,
    },
    /// The cluster is not encrypted, and the manager sees the machine at this translated address.
    Nat(IpAddr),
}

/// Runs the test and prints the result. Fails if a port that the node needs is blocked.
pub async fn test(
    machine: &Machine,
    cluster: &Client,
    manager: &ManagerPorts,
    is_manager: bool,
    flags: &NodeFlags,
    output: &mut Output,
) -> Result<(), CliError> {
    let name = machine.session.name();
    let addresses = machine.report.addresses.ok_or_else(|| machine.refusal())?;
    let pair = Pair {
        manager,
        name,
        addresses,
        local_addresses: &machine.report.local_addresses,
        is_manager,
    };
    output.note(&format!("Testing the ports to and from {}", manager.hostname));
    let token = RandomState::new().hash_one(name);
    let outgoing = serde_json::json!(pair.instructions(token, Direction::ToManager)).to_string();
    let arguments = [vec!["port-test".to_owned(), outgoing], flags.daemon_flags()].concat();
    let mut script = machine.session.start(&machine.meshd(&arguments)).await?;
    if let Some(stdout) = &mut script.stdout {
        // If the script fails instead, `finish` reports its error.
        let mut lines = BufReader::new(stdout).lines();
        while lines
            .next_line()
            .await
            .is_ok_and(|line| line.is_some_and(|line| line != "ready"))
        {}
    }
    let at_manager = cluster
        .http()
        .post(PATH, &pair.instructions(token, Direction::FromManager))
        .await;
    let at_machine = machine.decode(&machine.session.finish("test the ports", script).await?)?;
    let at_manager = at_manager?;
    let obstacles = pair.obstacles(&at_machine, &at_manager);
    for obstacle in &obstacles {
        output.note(&Described(&pair, obstacle, pair.nat_address(&at_manager)).to_string());
    }
    if obstacles.is_empty() {
        Ok(())
    } else {
        Err(machine.refusal())
    }
}

impl Pair<'_> {
    /// Returns the instructions for the side that sends in `direction`.
    fn instructions(&self, token: u64, direction: Direction) -> PortTest {
        let NodeAddresses {
            management,
            data_path,
        } = self.receiver(direction).1;
        let mut hosts = vec![data_path];
        // The encrypted tunnel tries every address of a node, which includes a public one that NAT forwards.
        hosts.extend(Some(management.ip()).filter(|it| self.manager.is_encrypted && *it != data_path));
        // The workers of an encrypted cluster need not accept connections.
        let needs_tcp = direction == Direction::ToManager || self.is_manager || !self.manager.is_encrypted;
        PortTest {
            token,
            connect: needs_tcp.then_some(management),
            hosts,
            udp_ports: self.manager.udp_ports.clone(),
        }
    }

    /// Returns the name and the addresses of the side that receives in `direction`.
    fn receiver(&self, direction: Direction) -> (&str, NodeAddresses) {
        match direction {
            Direction::ToManager => (&self.manager.hostname, self.manager.addresses),
            Direction::FromManager => (self.name, self.addresses),
        }
    }

    /// Returns the address at which the manager has seen the machine, if NAT has translated it.
    fn nat_address(&self, at_manager: &PortTestResult) -> Option<IpAddr> {
        at_manager
            .arrivals
            .iter()
            .map(|it| it.source)
            .find(|source| !self.local_addresses.contains(source))
    }

    fn obstacles(&self, at_machine: &PortTestResult, at_manager: &PortTestResult) -> Vec<Obstacle> {
        let mut obstacles = self.blocked(Direction::ToManager, at_machine, at_manager);
        match self.nat_address(at_manager) {
            Some(address) if !self.manager.is_encrypted => return vec![Obstacle::Nat(address)],
            // A worker behind NAT opens the paths that it needs.
            Some(_) if !self.is_manager => {}
            _ => obstacles.extend(self.blocked(Direction::FromManager, at_manager, at_machine)),
        }
        obstacles
    }

    fn blocked(
        &self,
        direction: Direction,
        sender: &PortTestResult,
        receiver: &PortTestResult,
    ) -> Vec<Obstacle> {
        let blocked = |port, protocol, reason: &str| Obstacle::Blocked {
            direction,
            port,
            protocol,
            reason: reason.to_owned(),
        };
        let tcp_port = self.receiver(direction).1.management.port();
        let tcp = sender
            .connect_error
            .iter()
            .map(|error| blocked(tcp_port, "tcp", error));
        let silent = self
            .manager
            .udp_ports
            .iter()
            .filter(|port| receiver.arrivals.iter().all(|it| it.port != **port));
        tcp.chain(silent.map(|port| blocked(*port, "udp", "no packet arrived")))
            .collect()
    }
}

/// An obstacle with its remedy. The last field is the machine's address after NAT.
struct Described<'a>(&'a Pair<'a>, &'a Obstacle, Option<IpAddr>);

impl fmt::Display for Described<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(pair, obstacle, nat_address) = self;
        let (direction, port, protocol, reason) = match obstacle {
            Obstacle::Blocked {
                direction,
                port,
                protocol,
                reason,
            } => (*direction, port, *protocol, reason),
            Obstacle::Nat(address) => {
                return write!(
                    f,
                    "FAILED: {} is behind NAT (the manager sees it as {address}), which only an encrypted cluster \
                     supports\n  Fix: run `meshctl swarm update --encryption on`",
                    pair.name
                );
            }
        };
        let select = |it: NodeAddresses| {
            if protocol == "tcp" {
                it.management.ip()
            } else {
                it.data_path
            }
        };
        let (to, addresses) = pair.receiver(direction);
        let (from, source) = match direction {
            Direction::ToManager => (pair.name, nat_address.unwrap_or(select(pair.addresses))),
            Direction::FromManager => (pair.manager.hostname.as_str(), select(pair.manager.addresses)),
        };
        let destination = SocketAddr::new(select(addresses), *port);
        let (family, nft) = if source.is_ipv4() {
            ("ipv4", "ip")
        } else {
            ("ipv6", "ip6")
        };
        writeln!(
            f,
            "FAILED: {port}/{protocol} is blocked from {from} to {to} at {destination} ({reason})"
        )?;
        if direction == Direction::FromManager && nat_address.is_some() {
            writeln!(
                f,
                "  Note: {to} is behind NAT. A manager needs a forwarded port and --advertise-addr."
            )?;
        }
        write!(
            f,
            "  Fix: allow it in your provider's firewall, and on {to} with one of these commands:
    ufw allow proto {protocol} from {source} to any port {port}
    firewall-cmd --permanent --add-rich-rule='rule family={family} source address={source} port port={port} \
             protocol={protocol} accept' && firewall-cmd --reload
    nft insert rule inet filter input {nft} saddr {source} {protocol} dport {port} accept"
        )
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::preflight::Arrival;

    use super::*;

    const OWN: &str = "192.0.2.12";
    const ROUTER: &str = "203.0.113.7";

    fn addresses(ip: &str) -> NodeAddresses {
        let data_path = ip.parse().unwrap();
        NodeAddresses {
            management: SocketAddr::new(data_path, 2377),
            data_path,
        }
    }

    fn seen(source: &str, ports: &[u16], is_connected: bool) -> PortTestResult {
        PortTestResult {
            connect_error: (!is_connected).then(|| "timed out".to_owned()),
            arrivals: ports
                .iter()
                .map(|&port| Arrival {
                    port,
                    source: source.parse().unwrap(),
                })
                .collect(),
        }
    }

    /// Returns the printed obstacles.
    fn judge(
        is_encrypted: bool,
        is_manager: bool,
        at_machine: &PortTestResult,
        at_manager: &PortTestResult,
    ) -> String {
        let udp_ports = if is_encrypted {
            vec![7946]
        } else {
            vec![4789, 7946]
        };
        let manager = ManagerPorts {
            hostname: "n1".to_owned(),
            addresses: addresses("192.0.2.11"),
            udp_ports,
            is_encrypted,
        };
        let local_addresses = &[OWN.parse().unwrap()];
        let pair = Pair {
            manager: &manager,
            name: "n2",
            addresses: addresses(OWN),
            local_addresses,
            is_manager,
        };
        let obstacles = pair.obstacles(at_machine, at_manager);
        let texts = obstacles
            .iter()
            .map(|it| Described(&pair, it, pair.nat_address(at_manager)).to_string());
        texts.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn blocked_port_is_named_with_direction_and_rule() {
        let open = seen("192.0.2.11", &[4789, 7946], true);
        assert_eq!(judge(false, false, &open, &seen(OWN, &[4789, 7946], true)), "");
        let text = judge(false, false, &open, &seen(OWN, &[7946], false));
        assert_eq!(text.matches("FAILED").count(), 2, "{text}");
        for expected in [
            "4789/udp is blocked from n2 to n1 at 192.0.2.11:4789 (no packet arrived)",
            "on n1 with one of these commands:\n    ufw allow proto udp from 192.0.2.12 to any port 4789\n",
            "2377/tcp is blocked from n1 to n2 at 192.0.2.12:2377 (timed out)",
            "nft insert rule inet filter input ip saddr 192.0.2.11 tcp dport 2377 accept",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }

    #[test]
    fn only_worker_behind_nat_needs_no_incoming_direction() {
        let nothing = seen(OWN, &[], true);
        let translated = seen(ROUTER, &[7946], false);
        assert_eq!(judge(true, false, &nothing, &translated), "");
        assert!(judge(true, true, &nothing, &translated).contains("A manager needs a forwarded port"));
        assert!(
            judge(true, false, &nothing, &seen(OWN, &[7946], true)).contains("7946/udp is blocked from n1")
        );
        let unconnected = judge(true, false, &seen(OWN, &[], false), &translated);
        assert!(
            unconnected.contains("from 203.0.113.7 to any port 2377"),
            "{unconnected}"
        );
    }

    #[test]
    fn nat_requires_encryption() {
        let text = judge(
            false,
            false,
            &seen(OWN, &[], true),
            &seen(ROUTER, &[4789, 7946], false),
        );
        assert!(
            text.contains("--encryption on") && !text.contains("blocked"),
            "{text}"
        );
    }
}

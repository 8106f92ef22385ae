//! BPF maps from which the eBPF programs answer DNS queries without involving the DNS server.

use std::collections::HashMap;

use mesh_abi::dns::{DnsAddresses, DnsName, DnsNetworks};
use mesh_abi::{Be32, map};

use super::mirror::Mirror;
use super::pins::{BpfMapError, Pins};

/// The `DNS_NAMES` and `DNS_NETWORKS` maps, with their desired contents.
pub struct NameMaps {
    names: Mirror<DnsName, DnsAddresses>,
    networks: Mirror<Be32, DnsNetworks>,
    /// For each DNS client, the networks in which it can resolve names. The key is the source address of the client's
    /// queries.
    clients: HashMap<Be32, DnsNetworks>,
    /// Number of subscribers to the DNS query log (`meshctl dns watch`). While there are any, the eBPF programs pass
    /// all queries to the DNS server, which logs them.
    watchers: usize,
    /// Whether [`Self::change`] has been called. Until then, the maps keep the entries of the previous meshd process.
    is_initialized: bool,
}

impl NameMaps {
    /// Opens the pinned BPF maps `DNS_NAMES` and `DNS_NETWORKS`.
    pub fn open(pins: &Pins) -> Result<Self, BpfMapError> {
        let (names, networks) = (
            Mirror::open(pins, map::DNS_NAMES)?,
            Mirror::open(pins, map::DNS_NETWORKS)?,
        );
        Ok(Self {
            names,
            networks,
            clients: HashMap::new(),
            watchers: 0,
            is_initialized: false,
        })
    }

    /// Updates both DNS maps and returns the number of entries written or deleted.
    ///
    /// `networks` replaces the network lists of all clients. `names` lists the changed names, where `None` deletes a
    /// name. If `all` is true, every name that is not listed is deleted.
    pub fn change(
        &mut self,
        networks: HashMap<Be32, DnsNetworks>,
        names: Vec<(DnsName, Option<DnsAddresses>)>,
        all: bool,
    ) -> Result<u64, BpfMapError> {
        self.is_initialized = true;
        if all {
            self.names.forget();
        }
        self.clients = networks;
        // Write the DNS records first, and then the list of networks that each DNS client searches. In the opposite
        // order, a client could search a new network before that network's records exist. The lookup could then return
        // a record with the same name from another network.
        let written = self.names.change(names);
        let clients = self.change_clients();
        self.disable_on_error(written.and_then(|names| Ok(names + clients?)))
    }

    /// Registers a subscriber to the DNS query log if `subscribe` is true, or else unregisters one. While there are
    /// subscribers, the eBPF programs pass all queries to the DNS server.
    pub fn watch(&mut self, subscribe: bool) -> Result<(), BpfMapError> {
        self.watchers = if subscribe {
            self.watchers + 1
        } else {
            self.watchers.saturating_sub(1)
        };
        let written = self.change_clients();
        self.disable_on_error(written).map(drop)
    }

    fn change_clients(&mut self) -> Result<u64, BpfMapError> {
        let answered = if self.watchers == 0 {
            self.clients.clone()
        } else {
            HashMap::new()
        };
        self.networks.replace(answered)
    }

    /// Compares the BPF maps of DNS names and DNS clients with their desired contents, and repairs any differences.
    /// Returns the number of repaired entries.
    pub fn repair(&mut self) -> Result<u64, BpfMapError> {
        if !self.is_initialized {
            return Ok(0);
        }
        let repaired = self
            .names
            .write_all()
            .and_then(|names| Ok(names + self.networks.write_all()?));
        self.disable_on_error(repaired)
    }

    /// Stops the eBPF programs from answering DNS queries if `written` is an error. `written` is the result of a write
    /// to the DNS maps, and is returned unchanged.
    ///
    /// A failed write can leave the DNS maps incomplete. This function then deletes all client entries, so that the
    /// eBPF programs pass every query to the DNS server.
    fn disable_on_error(&mut self, written: Result<u64, BpfMapError>) -> Result<u64, BpfMapError> {
        if written.is_err() {
            self.networks.delete_all()?;
        }
        written
    }
}

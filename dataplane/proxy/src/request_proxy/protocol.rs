//! The table that meshd sends to the request proxy. [`mesh_helper::protocol`] defines the framing.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use imbl::OrdMap;
use minicbor::{Decode, Encode};

pub use crate::forward::{Backend, Canary, Method, Role, Upstream};
use crate::table::changes;

/// The configuration of a request proxy. Edit a clone of the previous table, so that [`Table::update`] skips shared
/// entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// The local endpoints, by the source address of their connections to the proxy. Removing or replacing an entry
    /// closes its connections at once.
    pub callers: OrdMap<Ipv4Addr, Endpoint>,
    /// The proxied ports, by the destination address of the connections to the proxy. The connections of a removed entry
    /// close once their requests have ended.
    pub frontends: OrdMap<Ipv4Addr, Frontend>,
}

impl Table {
    /// Returns the update that turns `previous` into this table. Without `previous`, the update replaces any table.
    pub fn update(&self, previous: Option<&Self>) -> Update {
        Update {
            is_complete: previous.is_none(),
            callers: changes(previous.map(|it| &it.callers), &self.callers),
            frontends: changes(previous.map(|it| &it.frontends), &self.frontends),
        }
    }
}

/// The changes to a [`Table`]. `None` removes an entry.
#[derive(Debug, Clone, Encode, Decode)]
pub struct Update {
    /// Whether all entries that this update does not list are removed.
    #[n(0)]
    pub is_complete: bool,
    #[n(1)]
    pub callers: BTreeMap<Ipv4Addr, Option<Endpoint>>,
    #[n(2)]
    pub frontends: BTreeMap<Ipv4Addr, Option<Frontend>>,
}

/// A local task's attachment to one network.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Endpoint {
    /// The task's name. All endpoints of a task share its limits.
    #[n(0)]
    pub task: String,
    /// `None` for a standalone container.
    #[n(1)]
    pub service: Option<String>,
    /// The task's real address, which session affinity hashes.
    #[n(2)]
    pub address: Ipv4Addr,
    /// The alias that the proxy binds in order to connect to a backend as this endpoint.
    #[n(3)]
    pub outbound: Ipv4Addr,
}

/// One port of a service's VIP in one network.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Frontend {
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub vni: u32,
    #[n(2)]
    pub port: u16,
    /// The tasks, with their real addresses in the network.
    #[n(3)]
    pub upstream: Upstream,
}

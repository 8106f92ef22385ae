//! Selects the node's listen, advertise and data path addresses from the user's input and the host's interfaces, and
//! selects them again when the input or the interfaces change.

mod host;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mesh_rpc::MANAGEMENT_PORT;
use serde::{Deserialize, Serialize};

pub use self::host::{
    Host, LocalAddress, Rank, connection_source, local_addresses, look_up, look_up_all, route_source,
};
use self::host::{candidates, is_link_local, reachable};
use crate::config::{Config, listen_addr};
use crate::error::DaemonError;

const UNSPECIFIED: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The listen address to use if the user does not specify one. It includes IPv6, as in Docker.
pub(crate) const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(UNSPECIFIED, MANAGEMENT_PORT);

/// Unparsed addresses from an init or join request, or from the daemon's flags. `None` means not specified.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestedAddresses<'a> {
    /// Listen address: `ADDR`, `ADDR:PORT` or `:PORT`.
    pub listen: Option<&'a str>,
    /// Advertise address: `ADDR[:PORT]` or an interface name.
    pub advertise: Option<&'a str>,
    /// Data path address: `ADDR` or an interface name.
    pub data_path: Option<&'a str>,
}

impl<'a> RequestedAddresses<'a> {
    /// Takes the listen, advertise and data path addresses, in that order. An empty string counts as not specified.
    pub fn new(texts: [&'a Option<String>; 3]) -> Self {
        let [listen, advertise, data_path] = texts.map(|text| text.as_deref().filter(|it| !it.is_empty()));
        Self {
            listen,
            advertise,
            data_path,
        }
    }

    /// Returns the addresses that the daemon's flags specify.
    pub fn flags(config: &'a Config) -> Self {
        Self::new([
            &config.listen_addr,
            &config.advertise_addr,
            &config.data_path_addr,
        ])
    }
}

/// The addresses that a node uses to communicate with other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// Address on which the node listens when it is a manager.
    pub listen: SocketAddr,
    /// IP address that other nodes use to reach this node.
    pub advertise: IpAddr,
    /// TCP port that other nodes use to reach this node when it is a manager.
    pub advertise_port: u16,
    /// IP address of this node's overlay tunnel endpoint.
    pub data_path: IpAddr,
    pub origins: Origins,
}

/// The record of how each of a node's addresses was selected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origins {
    listen: Origin,
    advertise: Origin,
    data_path: Origin,
}

/// The record of how one address was selected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Origin {
    /// Value that the corresponding flag, such as `--advertise-addr`, had when the daemon last started.
    flag: Option<String>,
    /// Value that the user specified last, in a request or in the flag. `None` selects the default.
    requested: Option<String>,
    /// Name of the interface that last had the address. `None` if the host has never had the address.
    interface: Option<String>,
}

impl Origin {
    /// Records the values from an API request and from the daemon's flag. Returns `true` if they replace the previous
    /// choice. An unchanged flag is ignored, so that an address set by an earlier request survives a restart.
    fn update(&mut self, request: Option<&str>, flag: Option<&str>) -> bool {
        let old_flag = std::mem::replace(&mut self.flag, flag.map(str::to_owned));
        let flag_applies = old_flag != self.flag && (flag.is_some() || old_flag == self.requested);
        let is_replaced = request.is_some() || flag_applies;
        if is_replaced {
            (self.requested, self.interface) = (request.or(flag).map(str::to_owned), None);
        }
        is_replaced
    }

    /// Selects the address again from the host's addresses in `machine`, and records the interface of the result.
    ///
    /// Returns the requested address (or `default` if none was requested) if the host has that address. Otherwise
    /// returns `current`, unless `current` has disappeared and its interface now has exactly one usable address. In
    /// that case, returns the interface's new address. Failing that, returns the host's only address in the subnet of
    /// `current`. Only addresses of the same family count. An interface commonly has several IPv6 addresses, of which
    /// the first is used.
    fn follow(&mut self, current: IpAddr, default: Option<IpAddr>, machine: &[LocalAddress]) -> IpAddr {
        let family: Vec<_> = machine
            .iter()
            .filter(|it| it.address.is_ipv4() == current.is_ipv4())
            .cloned()
            .collect();
        let parse = |text: &String| {
            parse_reachable("", text, &family)
                .ok()
                .map(|(address, _)| address)
        };
        let preferred = self.requested.as_ref().map_or(default, parse);
        let unique = |is_successor: &dyn Fn(&LocalAddress) -> bool| {
            let mut found = family
                .iter()
                .filter(|local| local.rank != Rank::Excluded && is_successor(local));
            found
                .next()
                .filter(|_| current.is_ipv6() || found.next().is_none())
        };
        let successor = self.interface.as_ref().and_then(|interface| {
            unique(&|it| it.interface == *interface).or_else(|| unique(&|it| it.subnet.contains(&current)))
        });
        let known = preferred
            .into_iter()
            .chain([current])
            .find_map(|address| assigned(address, machine));
        let Some(found) = known.or(successor) else {
            return current;
        };
        self.interface = Some(found.interface.clone());
        found.address
    }
}

impl Addresses {
    /// Calls [`Self::resolve`] for this host, whose addresses are in `machine`. `remotes` lists the managers through
    /// which the node joins, and is empty for `swarm init`.
    pub async fn select(
        config: &Config,
        request: RequestedAddresses<'_>,
        remotes: &[String],
        machine: &[LocalAddress],
    ) -> Result<Self, DaemonError> {
        let flags = RequestedAddresses::flags(config);
        let is_specified = request.advertise.or(flags.advertise).is_some();
        let route_source = if is_specified {
            None
        } else {
            route_source(remotes).await
        };
        Self::resolve(
            request,
            flags,
            Host {
                addresses: machine,
                uplinks: &config.uplinks,
                route_source,
            },
        )
    }

    /// Selects the addresses of a node that creates or joins a cluster. `request` takes precedence over `flags`.
    ///
    /// Fails if an address is invalid, or if the advertise address must be detected and there is not exactly one
    /// candidate.
    pub fn resolve(
        request: RequestedAddresses<'_>,
        flags: RequestedAddresses<'_>,
        host: Host<'_>,
    ) -> Result<Self, DaemonError> {
        let mut addresses = Self {
            listen: DEFAULT_LISTEN,
            advertise: UNSPECIFIED,
            advertise_port: MANAGEMENT_PORT,
            data_path: UNSPECIFIED,
            origins: Origins::default(),
        };
        addresses.apply(request, flags, host.addresses)?;
        if addresses.advertise.is_unspecified() {
            addresses.advertise = host.detect()?;
        }
        if addresses.data_path.is_unspecified() {
            addresses.data_path = addresses.advertise;
        }
        Ok(addresses.follow(host.addresses))
    }

    /// Returns a cluster member's addresses after applying `request` and those `flags` that have changed since the last
    /// call. Fails if a new address is invalid, or if it is a listen or data path address that the host does not have.
    pub fn change(
        self,
        request: RequestedAddresses<'_>,
        flags: RequestedAddresses<'_>,
        machine: &[LocalAddress],
    ) -> Result<Self, DaemonError> {
        let mut addresses = self.follow(machine);
        addresses.apply(request, flags, machine)?;
        Ok(addresses.follow(machine))
    }

    fn apply(
        &mut self,
        request: RequestedAddresses<'_>,
        flags: RequestedAddresses<'_>,
        machine: &[LocalAddress],
    ) -> Result<(), DaemonError> {
        let Origins {
            listen,
            advertise,
            data_path,
        } = &mut self.origins;
        if advertise.update(request.advertise, flags.advertise)
            && let Some(text) = &advertise.requested
        {
            self.advertise = parse_reachable("AdvertiseAddr", text, machine)?.0;
        }
        if listen.update(request.listen, flags.listen) {
            self.listen = listen
                .requested
                .as_ref()
                .map_or(Ok(DEFAULT_LISTEN), |it| parse_listen(it, machine))?;
            if advertise.requested.is_none() && !self.listen.ip().is_unspecified() {
                self.advertise = parse_reachable("ListenAddr", &self.listen.to_string(), machine)?.0;
            }
        }
        if data_path.update(request.data_path, flags.data_path)
            && let Some(text) = &data_path.requested
        {
            self.data_path = parse_data_path(text, machine)?;
        }
        Ok(())
    }

    /// Returns the addresses to use, given the host's current addresses in `machine`. If an address has disappeared and
    /// its interface or its subnet now has exactly one address, that address replaces it. Otherwise the old one is kept.
    #[must_use]
    pub fn follow(mut self, machine: &[LocalAddress]) -> Self {
        let Origins {
            listen,
            advertise,
            data_path,
        } = &mut self.origins;
        self.listen.set_ip(listen.follow(self.listen.ip(), None, machine));
        self.advertise = advertise.follow(self.advertise, Some(self.listen.ip()), machine);
        let with_port = advertise
            .requested
            .as_ref()
            .and_then(|text| text.parse::<SocketAddr>().ok());
        self.advertise_port = with_port.unwrap_or(self.listen).port();
        // Default to the advertise address only if it can be a tunnel endpoint, which rules out NAT and loopback
        // addresses.
        let mut default =
            Some(self.advertise).filter(|it| !it.is_loopback() && assigned(*it, machine).is_some());
        if data_path.interface.is_none() || self.data_path.is_loopback() {
            let usable = machine
                .iter()
                .filter(|it| it.address.is_ipv4() || self.advertise.is_ipv6());
            default = default.or(candidates(usable).first().map(|local| local.address));
        }
        self.data_path = data_path.follow(self.data_path, default, machine);
        self
    }

    /// Returns whether the host has lost an advertise address that was detected instead of specified by the user.
    pub fn needs_detection(&self, machine: &[LocalAddress]) -> bool {
        self.origins.advertise.requested.is_none()
            && self.listen.ip().is_unspecified()
            && assigned(self.advertise, machine).is_none()
    }

    /// Calls [`Self::follow`]. If the result [needs detection](Self::needs_detection), takes `source` on any interface.
    /// `source` is the local address of a connection to a manager.
    #[must_use]
    pub fn follow_route(self, source: Option<IpAddr>, machine: &[LocalAddress]) -> Self {
        let mut addresses = self.follow(machine);
        let is_usable = |it: &&LocalAddress| {
            it.rank != Rank::Excluded && it.address.is_ipv4() == addresses.advertise.is_ipv4()
        };
        let source = source.and_then(|it| assigned(it, machine)).filter(is_usable);
        if let Some(local) = source.filter(|_| addresses.needs_detection(machine)) {
            addresses.advertise = local.address;
        }
        addresses.follow(machine)
    }

    /// Returns the addresses at which other nodes should try to reach this node's tunnel. A data path address that the
    /// user has specified is the only candidate.
    pub fn tunnel_candidates(&self, machine: &[LocalAddress]) -> Vec<IpAddr> {
        if self.origins.data_path.requested.is_some() {
            vec![self.data_path]
        } else {
            reachable(machine)
        }
    }

    /// Returns whether the host can receive overlay traffic at the data path address.
    ///
    /// The address must be assigned to an interface that has carrier. The carrier check is skipped if the same
    /// interface has the advertise address, because the leader then detects the outage from missing heartbeats.
    pub fn has_data_path(&self, machine: &[LocalAddress]) -> bool {
        let is_shared = self.origins.data_path.interface == self.origins.advertise.interface;
        assigned(self.data_path, machine).is_some_and(|local| local.has_carrier || is_shared)
    }
}

fn assigned(address: IpAddr, machine: &[LocalAddress]) -> Option<&LocalAddress> {
    machine.iter().find(|local| local.address == address)
}

const NOT_ASSIGNED: &str = "no interface of this host has the address; specify one of the host's addresses";

fn parse_listen(text: &str, machine: &[LocalAddress]) -> Result<SocketAddr, DaemonError> {
    let refused = |reason| invalid("ListenAddr", text, reason);
    let addr = listen_addr(text).map_err(|_| refused("expected ADDR, ADDR:PORT or :PORT"))?;
    let ip = addr.ip();
    let is_foreign = !ip.is_unspecified() && !ip.is_loopback() && assigned(ip, machine).is_none();
    if is_foreign {
        Err(refused(NOT_ASSIGNED))
    } else {
        Ok(addr)
    }
}

fn parse_data_path(text: &str, machine: &[LocalAddress]) -> Result<IpAddr, DaemonError> {
    let reason = match parse_reachable("DataPathAddr", text, machine)? {
        (_, Some(_)) => "the address cannot have a port; use --data-path-port when you create the cluster",
        (address, None) if address.is_loopback() => "other nodes cannot reach a loopback address",
        (address, None) if assigned(address, machine).is_none() => NOT_ASSIGNED,
        (address, None) => return Ok(address),
    };
    Err(invalid("DataPathAddr", text, reason))
}

fn invalid(field: &'static str, value: &str, reason: &str) -> DaemonError {
    DaemonError::InvalidField {
        field,
        value: value.to_owned(),
        reason: reason.to_owned(),
    }
}

/// Parses `ADDR`, `ADDR:PORT` or an interface name. Rejects port 0 and addresses that other nodes cannot connect to.
fn parse_reachable(
    field: &'static str,
    text: &str,
    machine: &[LocalAddress],
) -> Result<(IpAddr, Option<u16>), DaemonError> {
    let (address, port) = if let Ok(addr) = text.parse::<SocketAddr>() {
        (addr.ip(), Some(addr.port()))
    } else if let Ok(address) = text.parse::<IpAddr>() {
        (address, None)
    } else {
        (interface_address(field, text, machine)?, None)
    };
    if address.is_unspecified() || address.is_multicast() {
        return Err(invalid(
            field,
            text,
            "other nodes cannot connect to an unspecified or multicast address",
        ));
    }
    let address = address.to_canonical();
    if address.is_ipv6() && (address.is_loopback() || is_link_local(address)) {
        return Err(invalid(
            field,
            text,
            "other nodes cannot connect to an IPv6 loopback or link-local address",
        ));
    }
    if port == Some(0) {
        return Err(invalid(field, text, "other nodes cannot connect to port 0"));
    }
    Ok((address, port))
}

fn interface_address(
    field: &'static str,
    name: &str,
    machine: &[LocalAddress],
) -> Result<IpAddr, DaemonError> {
    let own = machine.iter().filter(|local| local.interface == name);
    let has_ipv4 = own.clone().any(|local| local.address.is_ipv4());
    let usable = own.filter(|local| local.address.is_ipv4() || !(has_ipv4 || local.rank == Rank::Excluded));
    let mut addresses = usable.map(|local| local.address);
    match (addresses.next(), addresses.next()) {
        (Some(address), None) => Ok(address),
        (Some(_), Some(_)) => Err(invalid(
            field,
            name,
            "the interface has multiple addresses; specify one of them",
        )),
        (None, _) => Err(invalid(
            field,
            name,
            "expected an IP address or the name of an interface that has an address",
        )),
    }
}

/// Normalizes a manager address (`ADDR[:PORT]` or `NAME[:PORT]`) to `HOST:PORT`. The port defaults to 2377. Fails if
/// the host is malformed or the port is invalid or 0.
pub fn remote(text: &str) -> Result<String, DaemonError> {
    let refused = || {
        invalid(
            "RemoteAddrs",
            text,
            "expected a manager address in the form HOST[:PORT]",
        )
    };
    let bare = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(text);
    if let Ok(address) = bare.parse::<IpAddr>() {
        return Ok(SocketAddr::new(address, MANAGEMENT_PORT).to_string());
    }
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return if addr.port() == 0 {
            Err(refused())
        } else {
            Ok(addr.to_string())
        };
    }
    let (host, port) = text
        .split_once(':')
        .map_or((text, MANAGEMENT_PORT), |(host, port)| {
            (host, port.parse().unwrap_or(0))
        });
    let named = !host.is_empty()
        && host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
        && host.bytes().any(|byte| byte.is_ascii_alphabetic());
    if named && port != 0 {
        Ok(format!("{host}:{port}"))
    } else {
        Err(refused())
    }
}

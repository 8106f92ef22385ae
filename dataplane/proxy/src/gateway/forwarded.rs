//! Determines where a request came from, and describes that in the `X-Forwarded-*` headers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::{HOST, HeaderName, HeaderValue, VIA};

use super::protocol::Settings;
use crate::forward::headers::{host, list, remove_if};

const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub const PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The headers besides `X-Forwarded-*` that servers expect only from a proxy.
const PROXY_HEADERS: [&str; 9] = [
    "forwarded",
    "x-real-ip",
    "x-client-ip",
    "true-client-ip",
    "client-ip",
    "x-forwarded",
    "forwarded-for",
    "x-cluster-client-ip",
    "cf-connecting-ip",
];
/// The headers that make servers serve another path or use another proxy (CVE-2018-14773, CVE-2016-5385).
const OVERRIDES: [&str; 7] = [
    "x-original-url",
    "x-original-uri",
    "x-original-method",
    "x-rewrite-url",
    "script-name",
    "path-info",
    "proxy",
];

/// Returns whether servers expect the header `name` only from a proxy.
fn is_forwarding(name: &str) -> bool {
    name.get(..12)
        .is_some_and(|start| is_alias(start, "x-forwarded-"))
        || PROXY_HEADERS.iter().any(|it| is_alias(name, it))
}

/// The sender of a request.
#[derive(Clone, Copy)]
pub struct Origin {
    /// The last address that is not a trusted proxy. It is 0.0.0.0 if a trusted proxy has sent an invalid address.
    pub client: IpAddr,
    /// Whether the client uses HTTPS.
    pub is_secure: bool,
    /// Whether a trusted proxy has sent the request.
    is_proxied: bool,
    /// Whether a proxy, trusted or not, may send the requests of other clients over the same connection.
    pub shares_connection: bool,
}

impl Settings {
    pub(super) fn trusts(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|subnet| {
            *subnet == address.into() || (subnet.contains(&address) && !self.nodes.contains(&address))
        })
    }
}

impl Origin {
    pub fn of(headers: &HeaderMap, peer: IpAddr, is_tls: bool, settings: &Settings) -> Self {
        if settings.proxy_protocol || !settings.trusts(peer) {
            let shares_connection = headers
                .keys()
                .any(|name| name == VIA || is_forwarding(name.as_str()));
            return Self {
                client: peer,
                is_secure: is_tls,
                is_proxied: false,
                shares_connection,
            };
        }
        let (mut client, mut hops) = (peer, list(headers, FOR).map(String::from_utf8_lossy));
        while settings.trusts(client)
            && let Some(hop) = hops.next_back()
        {
            let address = hop.parse().or_else(|_| hop.parse().map(|it: SocketAddr| it.ip()));
            client = address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()).to_canonical();
        }
        let is_secure = list(headers, PROTO)
            .next_back()
            .map_or(is_tls, |it| matches!(it, b"https" | b"wss"));
        Self {
            client,
            is_secure,
            is_proxied: true,
            shares_connection: true,
        }
    }

    /// Returns this origin as if the client had connected directly. A CDN passes on the headers that it does not set.
    pub fn without_proxy(self) -> Self {
        Self {
            is_proxied: false,
            ..self
        }
    }

    pub fn scheme(self) -> &'static str {
        if self.is_secure { "https" } else { "http" }
    }

    /// Replaces the forwarding headers. A trusted proxy's headers stay, except for the unverified addresses. Returns
    /// whether the client has sent a header that only a proxy may send.
    pub fn describe(self, headers: &mut HeaderMap) -> bool {
        let has_forged = remove_if(headers, |name| {
            let is_trusted =
                || self.is_proxied && name.bytes().all(|it| it == b'-' || it.is_ascii_alphanumeric());
            (is_forwarding(name) && !is_trusted()) || OVERRIDES.iter().any(|it| is_alias(name, it))
        });
        if let Ok(client) = HeaderValue::try_from(self.client.to_string()) {
            headers.insert(FOR, client.clone());
            headers.insert(const { HeaderName::from_static("x-real-ip") }, client);
        }
        headers.insert(PROTO, HeaderValue::from_static(self.scheme()));
        let port = host(headers)
            .and_then(|it| it.port_u16())
            .unwrap_or(if self.is_secure { 443 } else { 80 });
        headers
            .entry(const { HeaderName::from_static("x-forwarded-port") })
            .or_insert(port.into());
        if let Some(host) = headers.get(HOST).cloned() {
            headers
                .entry(const { HeaderName::from_static("x-forwarded-host") })
                .or_insert(host);
        }
        has_forged
    }
}

/// Returns whether two header names can become the same variable in CGI, PHP or WSGI (RFC 3875, section 4.1.18).
pub fn is_alias(name: &str, other: &str) -> bool {
    let fold = |byte: u8| {
        if byte.is_ascii_alphanumeric() {
            byte.to_ascii_lowercase()
        } else {
            b'-'
        }
    };
    name.len() == other.len() && name.bytes().map(fold).eq(other.bytes().map(fold))
}

/// Replaces each header and its aliases. An empty value only removes the header. Returns whether any was present.
pub fn set_all(headers: &mut HeaderMap, changes: &[(HeaderName, HeaderValue)]) -> bool {
    let was_present = remove_if(headers, |name| {
        changes
            .iter()
            .any(|(changed, _)| is_alias(name, changed.as_str()))
    });
    headers.extend(changes.iter().filter(|(_, value)| !value.is_empty()).cloned());
    was_present
}

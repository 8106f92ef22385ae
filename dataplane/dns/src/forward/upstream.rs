//! Sends one query to one upstream server over hickory-resolver's connections.
//!
//! hickory retransmits over UDP, frames TCP messages and discards spoofed responses. [`query`] implements the EDNS and
//! TCP fallbacks itself, because hickory's `NameServerPool` never retries without EDNS and discards a truncated
//! response when TCP fails.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_proto::op::{DnsRequest, DnsRequestOptions, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::config::{ConnectionConfig, ResolverOpts};
use hickory_resolver::net::xfer::FirstAnswer as _;
use hickory_resolver::net::{DnsHandle as _, NetError};
use hickory_resolver::{ConnectionProvider as _, PoolContext, TlsConfig};
use mesh_abi::dns::UDP_MAX;
use tokio::time::timeout;

use super::socket::ConnectedSockets;

/// Time allowed for one exchange over UDP or TCP, including connection setup.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between UDP transmissions of a query. hickory sends a query up to three times. The interval is short enough
/// that all three are sent before the upstream server is considered unresponsive.
pub const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(400);

/// The parts of a client's query that are forwarded.
#[derive(Debug, Clone)]
pub struct UpstreamQuery {
    pub query: Query,
    /// The DO bit (RFC 3225).
    pub dnssec_ok: bool,
    /// The CD (checking disabled) bit, which tells the upstream resolver to skip DNSSEC validation (RFC 4035).
    pub checking_disabled: bool,
}

impl UpstreamQuery {
    /// Builds the DNS request message for this query, with a new random message ID.
    fn request(&self, use_edns: bool) -> DnsRequest {
        let mut options = DnsRequestOptions::default();
        options.use_edns = use_edns;
        options.edns_payload_len = UDP_MAX;
        options.edns_set_dnssec_ok = self.dnssec_ok;
        let mut request = DnsRequest::from_query(self.query.clone(), options);
        request.metadata.checking_disabled = self.checking_disabled;
        request
    }
}

/// Queries `server` over UDP. Retries without EDNS if the server rejects EDNS, and over TCP if the response is
/// truncated. Returns the truncated response if TCP fails.
pub async fn query(server: SocketAddr, query: &UpstreamQuery) -> Result<Message, NetError> {
    let mut response = exchange(server, ConnectionConfig::udp(), query.request(true)).await;
    if rejects_edns(&response) {
        response = exchange(server, ConnectionConfig::udp(), query.request(false)).await;
    }
    if is_truncated(&response) {
        match exchange(server, ConnectionConfig::tcp(), query.request(true)).await {
            Ok(complete) if complete.queries == [query.query.clone()] => return Ok(complete),
            Ok(_) => tracing::debug!(%server, "upstream TCP response does not match the query"),
            Err(error) => tracing::debug!(%server, %error, "upstream TCP query failed"),
        }
    }
    response
}

/// Returns whether a UDP response is incomplete. That includes one that exceeds the advertised size, because hickory's
/// receive buffer cuts it off.
fn is_truncated(response: &Result<Message, NetError>) -> bool {
    match response {
        Ok(message) => message.metadata.truncation,
        Err(error) => matches!(error, NetError::Io(error) if error.kind() == io::ErrorKind::InvalidData),
    }
}

fn rejects_edns(response: &Result<Message, NetError>) -> bool {
    match response {
        Ok(message) => {
            message.edns.is_none()
                && matches!(
                    message.metadata.response_code,
                    ResponseCode::FormErr | ResponseCode::NotImp
                )
        }
        Err(error) => matches!(error, NetError::Io(error) if error.kind() == io::ErrorKind::Unsupported),
    }
}

/// Checks that `server` responds. Sends a non-recursive query for the root's NS records, which a server can answer or
/// refuse immediately.
pub async fn probe(server: SocketAddr) -> Result<(), NetError> {
    let mut options = DnsRequestOptions::default();
    options.use_edns = false;
    options.recursion_desired = false;
    let request = DnsRequest::from_query(Query::query(Name::root(), RecordType::NS), options);
    exchange(server, ConnectionConfig::udp(), request).await.map(drop)
}

async fn exchange(
    server: SocketAddr,
    mut config: ConnectionConfig,
    mut request: DnsRequest,
) -> Result<Message, NetError> {
    config.port = server.port();
    request.options_mut().retry_interval = RETRANSMIT_INTERVAL;
    let mut options = ResolverOpts::default();
    // Let the kernel choose the source port. The `hickory` DNS library would pick any port above 1023, and could pick a
    // service's published port.
    options.os_port_selection = true;
    // Keep `provider` alive until the response arrives. It owns the connection's background task, so dropping it closes
    // the connection.
    let provider = ConnectedSockets::default();
    let connecting = provider.new_connection(
        server.ip(),
        &config,
        &PoolContext::new(options, TlsConfig::new()?),
    )?;
    let response = timeout(EXCHANGE_TIMEOUT, async {
        connecting.await?.send(request).first_answer().await
    });
    Ok(response.await.map_err(|_| NetError::Timeout)??.into_message())
}

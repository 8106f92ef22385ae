//! Queries upstream servers in the order of `resolv.conf`, which may list a server for internal names before a public
//! one. The next server is tried only if the previous one times out, refuses or fails. NXDOMAIN is a final answer.
//!
//! hickory-resolver's `NameServerPool` cannot do this. It stops at the first SERVFAIL or REFUSED, and with a fixed
//! order an unresponsive first server uses up the whole deadline of every query.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_resolver::net::NetError;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::upstream::{self, UpstreamQuery};

/// Time to wait for a server's response before the next server is queried as well.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to wait for a response before a probe query is sent to the same upstream server. The probe shows whether the
/// server is unresponsive or only the queried name is slow to resolve.
const PROBE_DELAY: Duration = Duration::from_millis(500);
/// Interval at which an unresponsive server is sent a query to check whether it has recovered.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of times that each server is tried for one query.
const ROUNDS: usize = 2;

/// A tracker of unresponsive upstream servers, which respond to neither queries nor probes.
#[derive(Debug, Default)]
pub struct UnresponsiveServers(Mutex<HashMap<SocketAddr, Server>>);

/// The liveness state of one upstream server.
#[derive(Debug, Default)]
struct Server {
    /// Time of the server's latest response.
    last_response: Option<Instant>,
    /// Time of the latest liveness probe of this upstream resolver.
    last_probe: Option<Instant>,
    /// Time at which to retry the server. `None` unless the server is marked as unresponsive.
    retry_at: Option<Instant>,
}

impl UnresponsiveServers {
    /// Returns the servers to query, in order. Each server is paired with the time to wait for its response before the
    /// next server is queried.
    ///
    /// An unresponsive server is skipped until its retry is due. It is then included once with a waiting time of zero,
    /// and its next retry is scheduled. If all servers are unresponsive, all are queried as usual.
    fn query_order(&self, servers: &[SocketAddr], now: Instant) -> Vec<(SocketAddr, Duration)> {
        let mut known = self.0.lock();
        if servers
            .iter()
            .all(|server| known.get(server).is_some_and(|known| known.retry_at.is_some()))
        {
            return servers.iter().map(|server| (*server, RESPONSE_TIMEOUT)).collect();
        }
        let turn = |server: &SocketAddr| match known.get_mut(server).and_then(|known| known.retry_at.as_mut())
        {
            None => Some((*server, RESPONSE_TIMEOUT)),
            Some(retry_at) if *retry_at <= now => {
                *retry_at = now + RETRY_INTERVAL;
                Some((*server, Duration::ZERO))
            }
            Some(_) => None,
        };
        servers.iter().filter_map(turn).collect()
    }

    /// Decides whether a slow query should trigger a liveness probe of `server`. `sent_at` is the time at which the
    /// query was sent. Returns `false` if the server has responded or has been probed since then. Otherwise records
    /// `now` as the time of the last probe and returns `true`.
    fn take_probe(&self, server: SocketAddr, sent_at: Instant, now: Instant) -> bool {
        let mut known = self.0.lock();
        let known = known.entry(server).or_default();
        let is_due = known.last_response.max(known.last_probe) < Some(sent_at);
        if is_due {
            known.last_probe = Some(now);
        }
        is_due
    }

    /// Marks `server` as unresponsive after a query timed out. Does nothing if the server has sent any response since
    /// `sent_at`, the time at which that query was sent.
    fn mark_unresponsive(&self, server: SocketAddr, sent_at: Instant, now: Instant) {
        let mut known = self.0.lock();
        let known = known.entry(server).or_default();
        if known.last_response < Some(sent_at) {
            known.retry_at.get_or_insert(now + RETRY_INTERVAL);
        }
    }

    fn mark_responsive(&self, server: SocketAddr, now: Instant) {
        self.0.lock().insert(
            server,
            Server {
                last_response: Some(now),
                ..Server::default()
            },
        );
    }
}

/// The queries in flight. Each task returns the server's address and its response.
type InFlight = JoinSet<(SocketAddr, Result<Message, NetError>)>;

/// Queries `servers` in order. Returns the first NOERROR or NXDOMAIN response and its sender, or `None` if all servers
/// fail.
pub async fn query_with_failover(
    request: &UpstreamQuery,
    servers: &[SocketAddr],
    unresponsive: &Arc<UnresponsiveServers>,
) -> Option<(SocketAddr, Message)> {
    let mut in_flight = InFlight::new();
    let found = query_in_order(request, servers, unresponsive, &mut in_flight).await;
    // Let the remaining queries finish, because their outcome updates the servers' liveness state.
    in_flight.detach_all();
    found
}

async fn query_in_order(
    request: &UpstreamQuery,
    servers: &[SocketAddr],
    unresponsive: &Arc<UnresponsiveServers>,
    in_flight: &mut InFlight,
) -> Option<(SocketAddr, Message)> {
    for _ in 0..ROUNDS {
        for (server, max_wait) in unresponsive.query_order(servers, Instant::now()) {
            let (request, unresponsive) = (request.clone(), Arc::clone(unresponsive));
            in_flight.spawn(async move { (server, query_server(server, &request, &unresponsive).await) });
            if let Some(found) = first_answer(in_flight, server, max_wait).await {
                return Some(found);
            }
        }
    }
    while let Some(done) = in_flight.join_next().await {
        if let Some(found) = done.ok().and_then(usable_response) {
            return Some(found);
        }
    }
    None
}

async fn query_server(
    server: SocketAddr,
    request: &UpstreamQuery,
    unresponsive: &UnresponsiveServers,
) -> Result<Message, NetError> {
    let sent_at = Instant::now();
    let response = tokio::select! {
        response = upstream::query(server, request) => response,
        never = check_liveness(server, sent_at, unresponsive) => match never {},
    };
    if response.is_ok() {
        unresponsive.mark_responsive(server, Instant::now());
    }
    response
}

/// Checks whether `server` is alive while a query to it is pending. `sent_at` is the time at which the query was sent.
///
/// Sends a probe if the query is slow. Marks the server as unresponsive if it sends nothing within
/// [`RESPONSE_TIMEOUT`]. Never returns; the caller drops this future when the query completes.
async fn check_liveness(
    server: SocketAddr,
    sent_at: Instant,
    unresponsive: &UnresponsiveServers,
) -> Infallible {
    sleep(PROBE_DELAY).await;
    let deadline = sent_at + RESPONSE_TIMEOUT;
    if unresponsive.take_probe(server, sent_at, Instant::now())
        && let Ok(Ok(())) = timeout_at(deadline, upstream::probe(server)).await
    {
        unresponsive.mark_responsive(server, Instant::now());
    }
    sleep_until(deadline).await;
    unresponsive.mark_unresponsive(server, sent_at, Instant::now());
    std::future::pending().await
}

/// Returns the first NOERROR or NXDOMAIN response to any query in `in_flight`, with the address of its sender. Returns
/// `None` if the query to `server` fails or `max_wait` elapses. `server` is the most recently queried upstream server.
async fn first_answer(
    in_flight: &mut InFlight,
    server: SocketAddr,
    max_wait: Duration,
) -> Option<(SocketAddr, Message)> {
    let wait = async {
        while let Some(done) = in_flight.join_next().await {
            let Ok((from, response)) = done else { continue };
            match usable_response((from, response)) {
                None if from == server => return None,
                None => {}
                found => return found,
            }
        }
        None
    };
    timeout(max_wait, wait).await.ok().flatten()
}

/// Returns the response if its code is NOERROR or NXDOMAIN. Logs any other outcome and returns `None`.
fn usable_response(
    (from, response): (SocketAddr, Result<Message, NetError>),
) -> Option<(SocketAddr, Message)> {
    match response {
        Ok(message)
            if matches!(
                message.metadata.response_code,
                ResponseCode::NoError | ResponseCode::NXDomain
            ) =>
        {
            Some((from, message))
        }
        Ok(message) => {
            tracing::debug!(upstream = %from, code = %message.metadata.response_code, "upstream DNS server returned an error");
            None
        }
        Err(error) => {
            tracing::debug!(upstream = %from, %error, "upstream DNS query failed");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;
    use hickory_proto::rr::RecordType;

    use super::*;

    fn query(name: &str) -> UpstreamQuery {
        let query = Query::query(name.parse().unwrap(), RecordType::A);
        UpstreamQuery {
            query,
            dnssec_ok: false,
            checking_disabled: false,
        }
    }

    #[test]
    fn unresponsive_servers_are_skipped_and_retried_periodically() {
        let all: Vec<SocketAddr> = (1..=3)
            .map(|last| SocketAddr::from(([192, 0, 2, last], 53)))
            .collect();
        let (unresponsive, start) = (UnresponsiveServers::default(), Instant::now());
        let order_after = |after: Duration| unresponsive.query_order(&all, start + after);
        let all_servers = [
            (all[0], RESPONSE_TIMEOUT),
            (all[1], RESPONSE_TIMEOUT),
            (all[2], RESPONSE_TIMEOUT),
        ];
        assert_eq!(order_after(Duration::ZERO), all_servers);
        unresponsive.mark_unresponsive(all[0], start, start);
        assert_eq!(order_after(Duration::ZERO), all_servers[1..]);
        assert_eq!(
            order_after(RETRY_INTERVAL),
            [(all[0], Duration::ZERO), all_servers[1], all_servers[2]]
        );
        assert_eq!(
            order_after(RETRY_INTERVAL),
            all_servers[1..],
            "only one retry per interval"
        );
        unresponsive.mark_unresponsive(all[1], start, start);
        unresponsive.mark_unresponsive(all[2], start, start);
        assert_eq!(
            order_after(Duration::ZERO),
            all_servers,
            "all servers are queried if all are unresponsive"
        );
        unresponsive.mark_responsive(all[0], start);
        assert_eq!(order_after(Duration::ZERO), all_servers[..1]);
    }

    /// Measures the delay of each DNS query with tokio's paused clock, which advances only while the query waits for a
    /// timer.
    #[tokio::test(start_paused = true)]
    async fn unresponsive_server_delays_only_the_first_query() {
        let sockets = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
        let servers = sockets.each_ref().map(|socket| socket.local_addr().unwrap());
        sockets[1].set_nonblocking(true).unwrap();
        let unresponsive = Arc::default();
        let mut delays = Vec::new();
        for name in ["first.", "second."] {
            let (query, start) = (query(name), Instant::now());
            let mut packet = [0; 512];
            let reaches_second_server = async {
                while !sockets[1].recv(&mut packet).is_ok_and(|length| {
                    Message::from_vec(&packet[..length]).unwrap().queries == [query.query.clone()]
                }) {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::select! {
                _ = query_with_failover(&query, &servers, &unresponsive) => panic!("no server responds"),
                () = reaches_second_server => delays.push(start.elapsed().as_secs()),
            }
        }
        assert_eq!(delays, [RESPONSE_TIMEOUT.as_secs(), 0]);
    }

    #[tokio::test]
    async fn query_to_closed_upstream_port_fails_with_connection_refused() {
        // Simulate a closed port with a UDP socket that is connected to itself. The socket keeps the port reserved, but
        // the kernel answers datagrams from any other source with an ICMP error.
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let server = socket.local_addr().unwrap();
        socket.connect(server).unwrap();
        let error = upstream::query(server, &query("example.")).await.unwrap_err();
        let refused = std::io::ErrorKind::ConnectionRefused;
        assert!(
            matches!(&error, NetError::Io(error) if error.kind() == refused),
            "{error}"
        );
    }

    #[test]
    fn slow_upstream_resolver_is_considered_responsive_if_it_answers_probe() {
        let (server, next) = (
            SocketAddr::from(([192, 0, 2, 1], 53)),
            SocketAddr::from(([192, 0, 2, 2], 53)),
        );
        let (unresponsive, start) = (UnresponsiveServers::default(), Instant::now());
        assert!(unresponsive.take_probe(server, start, start + PROBE_DELAY));
        assert!(!unresponsive.take_probe(server, start + PROBE_DELAY / 2, start + PROBE_DELAY));
        unresponsive.mark_responsive(server, start + PROBE_DELAY);
        unresponsive.mark_unresponsive(server, start, start + RESPONSE_TIMEOUT);
        assert_eq!(
            unresponsive.query_order(&[server, next], start + RESPONSE_TIMEOUT)[0],
            (server, RESPONSE_TIMEOUT)
        );
    }
}

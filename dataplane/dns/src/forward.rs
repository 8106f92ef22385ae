//! Forwards queries for names outside the cluster to upstream servers and caches the answers.
//!
//! This module uses the connections and the cache of hickory-resolver, but not its `Resolver` type. `Resolver` returns
//! records instead of the upstream's response. It also cannot fail over between servers in the way that the `failover`
//! module does.

mod backoff;
mod cache;
mod failover;
mod search;
mod socket;
mod upstream;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{RData, Record};
use tokio::time::timeout;

use crate::index::Upstreams;
use crate::message::{Request, empty_answer};
use crate::stats::{Counter, Counters};
pub use backoff::Backoff;
use cache::{Cache, SHORT_TTL, has_type};
use failover::UnresponsiveServers;
use upstream::UpstreamQuery;

/// Deadline for a forwarded query. It is shorter than the five seconds that glibc's resolver waits by default.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum TTL, in seconds, of an answer from a fallback upstream server. It is short because the primary server, which
/// is the first in the list, might have answered differently.
const FALLBACK_TTL_MAX: u32 = 10;

/// The result of a forwarded query.
#[derive(Debug, Clone)]
pub struct UpstreamAnswer {
    /// The response code, flags and records.
    pub message: Message,
    /// The server that answered, or `None` if all servers failed.
    pub from: Option<SocketAddr>,
}

impl UpstreamAnswer {
    fn failure() -> Self {
        Self {
            message: empty_answer(ResponseCode::ServFail),
            from: None,
        }
    }

    /// Returns the response code.
    pub fn code(&self) -> ResponseCode {
        self.message.metadata.response_code
    }

    /// Shortens the time for which this server and its clients cache a negative answer.
    fn shorten_negative_ttl(&mut self) {
        for record in &mut self.message.authorities {
            record.ttl = record.ttl.min(SHORT_TTL);
        }
    }
}

/// A forwarder of DNS queries to upstream servers, with a cache of the answers. Each forwarder serves one configuration
/// of upstream servers and search domains.
#[derive(Debug)]
pub struct Forwarder {
    cache: Cache,
    unresponsive: Arc<UnresponsiveServers>,
    counters: Arc<Counters>,
}

impl Forwarder {
    /// Creates a forwarder with an empty cache.
    pub fn new(counters: Arc<Counters>) -> Self {
        Self {
            cache: Cache::default(),
            unresponsive: Arc::default(),
            counters,
        }
    }

    /// Returns the cached answer to `request`, if any. The cache is not used for a task that has its own upstream
    /// servers.
    pub fn cached(&self, request: &Request, upstreams: &Upstreams) -> Option<UpstreamAnswer> {
        if !upstreams.shared {
            return None;
        }
        let message = self
            .cache
            .get(&upstream_query(request), upstreams, Instant::now())?;
        self.counters.add(Counter::Cached);
        Some(UpstreamAnswer {
            from: upstreams.servers.get(usize::from(message.metadata.id)).copied(),
            message,
        })
    }

    /// Queries the upstream servers. The answer is SERVFAIL if all servers fail. Only answers from the node's resolvers
    /// (`upstreams.shared`) are cached. They count against the share of `service`.
    pub async fn query(&self, service: &str, request: &Request, upstreams: &Upstreams) -> UpstreamAnswer {
        self.counters.add(Counter::Forwarded);
        let query = upstream_query(request);
        let mut answer = UpstreamAnswer::failure();
        // Ignore a timeout. `search` updates `answer` as it goes, so `answer` then holds the best result so far.
        let _ = timeout(FORWARD_TIMEOUT, self.search(&query, upstreams, &mut answer)).await;
        if answer.code() == ResponseCode::ServFail {
            self.counters.add(Counter::Failed);
        }
        if upstreams.shared {
            // Record which upstream server answered by storing its index in the DNS message ID. The cache holds only
            // DNS messages and does not otherwise use their IDs.
            let server = upstreams
                .servers
                .iter()
                .position(|server| Some(*server) == answer.from);
            answer.message.metadata.id = server.and_then(|index| index.try_into().ok()).unwrap_or(u16::MAX);
            self.cache
                .insert(service, &query, upstreams, &answer.message, Instant::now());
        }
        answer
    }

    /// Resolves `query` through the upstream servers. First queries the name as given, if `upstreams.query_bare_name`
    /// is set. If the name is not found, tries it with each search domain appended. Keeps the best result so far in
    /// `answer`, which the caller uses after a timeout.
    async fn search(&self, query: &UpstreamQuery, upstreams: &Upstreams, answer: &mut UpstreamAnswer) {
        let (name, kind) = (&query.query.name, query.query.query_type);
        if upstreams.query_bare_name {
            *answer = self.query_servers(query, upstreams).await;
        }
        // Return unless the query should be retried with the search domains. No retry is needed if the answer has a
        // record of the requested type, or if the name exists. A name without dots never counts as existing, because
        // clients rarely mean to look up a top-level domain.
        let exists =
            upstreams.query_bare_name && name.iter().count() > 1 && answer.code() != ResponseCode::NXDomain;
        if exists || has_type(&answer.message, kind) || upstreams.search.is_empty() {
            return;
        }
        // Retry the query with each search domain appended. If no retry succeeds, the client gets a negative answer.
        // That answer keeps its full TTL only if the first upstream server returns NXDOMAIN for every retry.
        let mut confirmed = !upstreams.query_bare_name || answer.code() != ResponseCode::ServFail;
        let mut negative = answer.clone();
        answer.shorten_negative_ttl();
        for longer in upstreams
            .search
            .iter()
            .filter_map(|domain| name.clone().append_domain(domain).ok())
        {
            let query = UpstreamQuery {
                query: Query::query(longer.clone(), kind),
                ..*query
            };
            let mut found = self.query_servers(&query, upstreams).await;
            if found.code() == ResponseCode::NoError {
                let ttl = found
                    .message
                    .all_sections()
                    .map(|record| record.ttl)
                    .min()
                    .unwrap_or(SHORT_TTL);
                let alias = Record::from_rdata(name.clone(), ttl, RData::CNAME(CNAME(longer)));
                found.message.answers.insert(0, alias);
                *answer = found;
                return;
            }
            confirmed &=
                found.code() == ResponseCode::NXDomain && found.from == upstreams.servers.first().copied();
            if negative.code() == ResponseCode::ServFail {
                negative = found;
                answer.clone_from(&negative);
                answer.shorten_negative_ttl();
            }
        }
        if confirmed {
            *answer = negative;
        }
    }

    async fn query_servers(&self, query: &UpstreamQuery, upstreams: &Upstreams) -> UpstreamAnswer {
        let Some((from, mut message)) =
            failover::query_with_failover(query, &upstreams.servers, &self.unresponsive).await
        else {
            return UpstreamAnswer::failure();
        };
        message.metadata.authoritative = false;
        // Drop the EDNS options. They are not passed on to clients, and the cache's size limit does not count them.
        message.edns = None;
        let mut answer = UpstreamAnswer {
            message,
            from: Some(from),
        };
        if upstreams.servers.first() != Some(&from) {
            for record in &mut answer.message.answers {
                record.ttl = record.ttl.min(FALLBACK_TTL_MAX);
            }
            if !has_type(&answer.message, query.query.query_type) {
                answer.shorten_negative_ttl();
            }
        }
        answer
    }
}

fn upstream_query(request: &Request) -> UpstreamQuery {
    UpstreamQuery {
        query: request.query.clone(),
        dnssec_ok: request.dnssec_ok(),
        checking_disabled: request.checking_disabled(),
    }
}

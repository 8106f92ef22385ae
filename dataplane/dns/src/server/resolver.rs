//! Answers UDP and TCP queries from the DNS table, the cache or upstream resolvers, and enforces per-client limits.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwapOption;
use hickory_proto::op::{Message, ResponseCode};
use mesh_abi::addressing::dns_client;

use super::query_log::QueryLog;
use crate::answer::authoritative;
use crate::destinations::Destinations;
use crate::egress_policy::{CheckedName, EgressPolicy};
use crate::forward::{Backoff, Forwarder};
use crate::index::{Index, UnusableName, Upstreams};
use crate::limited::{LimitedTask, Rejections};
use crate::limiter::{Limiter, Limits, Permit};
use crate::message::{Request, Transport, empty_answer};
use crate::stats::{Counter, Counters, Stats};
use crate::table::{NODE, Table};

/// Limits on the number of queries that are waiting for upstream resolvers.
const FORWARD_LIMITS: Limits = Limits {
    guaranteed: 16,
    common: 2048,
};
/// Per-client and shared limits for open TCP connections to the DNS server.
const CONNECTION_LIMITS: Limits = Limits {
    guaranteed: 4,
    common: 512,
};

/// Handles DNS queries for both UDP and TCP. It holds the current table of cluster names, the forwarder to the upstream
/// resolvers, and the per-client limits.
#[derive(Debug)]
pub struct Resolver {
    /// The current DNS table and the forwarder that queries the upstream resolvers. `None` until the first table is
    /// published. The pair is replaced atomically.
    ///
    /// Each forwarder has its own cache. After the upstream resolvers change, a late answer from an old resolver
    /// therefore cannot enter the new cache.
    pub(super) published: ArcSwapOption<(Arc<Index>, Arc<Forwarder>)>,
    pub(super) egress: EgressPolicy,
    pub(super) destinations: Destinations,
    waiting: Limiter,
    backoff: Backoff,
    connections: Limiter,
    rejections: Rejections,
    pub counters: Arc<Counters>,
    /// The query log for `meshctl dns watch`.
    pub log: QueryLog,
}

/// The action that the transport must take for a received packet.
#[derive(Debug)]
pub enum Action {
    /// Send this response.
    Reply(Vec<u8>),
    /// Discard the packet without responding.
    Drop,
    /// Pass the query to [`Resolver::forward`] and send the result.
    Forward(Pending),
}

/// A query that is waiting to be forwarded upstream. It counts against the client's limit on concurrent forwarded
/// queries until this value is dropped.
#[derive(Debug)]
pub struct Pending {
    source: IpAddr,
    checked: CheckedName,
    /// Name of the client's service.
    service: String,
    request: Box<Request>,
    upstreams: Upstreams,
    forwarder: Arc<Forwarder>,
    _permit: Permit,
}

/// Returns the address under which the limits count a query from `source`. A task has one source address for each of
/// the two DNS server addresses, and both share the task's limits.
fn owner(source: IpAddr) -> IpAddr {
    match source {
        IpAddr::V4(source) => IpAddr::V4(dns_client(source.into()).into()),
        IpAddr::V6(_) => source,
    }
}

impl Default for Resolver {
    fn default() -> Self {
        Self {
            published: ArcSwapOption::empty(),
            egress: EgressPolicy::default(),
            destinations: Destinations::default(),
            waiting: Limiter::new(FORWARD_LIMITS),
            backoff: Backoff::default(),
            connections: Limiter::new(CONNECTION_LIMITS),
            rejections: Rejections::default(),
            counters: Arc::default(),
            log: QueryLog::default(),
        }
    }
}

impl Resolver {
    /// Creates a resolver that enforces `mesh.egress` and reports limited tasks with the given BPF maps.
    pub(super) fn with_maps(egress: EgressPolicy, rejections: Rejections) -> Self {
        Self {
            egress,
            rejections,
            ..Self::default()
        }
    }

    /// Replaces the DNS table, skipping any invalid names in `table`. Returns the invalid names that were not in the
    /// previous table. Clears the cache if the upstream resolvers or search domains have changed.
    pub fn publish(&self, table: &Table) -> Vec<UnusableName> {
        let former = self.published.load_full();
        let former = former.as_deref();
        let (index, unusable) = Index::build(table, former.map(|(index, _)| &**index), Instant::now());
        let forwarder = match former {
            Some((former, forwarder)) if index.has_same_upstreams(former) => Arc::clone(forwarder),
            _ => Arc::new(Forwarder::new(Arc::clone(&self.counters))),
        };
        self.published.store(Some(Arc::new((Arc::new(index), forwarder))));
        self.egress.retain(
            &table
                .clients
                .values()
                .map(|client| client.egress_policy)
                .collect(),
        );
        unusable
    }

    /// Returns the current DNS table, or `None` if the resolver has not been given a table yet.
    pub fn table(&self) -> Option<Arc<Index>> {
        self.published
            .load()
            .as_deref()
            .map(|(index, _)| Arc::clone(index))
    }

    /// Returns the query counters and the table's version and size.
    pub fn stats(&self) -> Stats {
        let table = self.table();
        let (clients, names) = table.as_ref().map_or((0, 0), |index| index.size());
        Stats {
            table_version: table.as_ref().map_or(0, |index| index.version()),
            clients: clients as u64,
            names: names as u64,
            ..self.counters.snapshot()
        }
    }

    /// Returns the tasks that have recently exceeded a DNS limit.
    pub fn limited_tasks(&self) -> Vec<LimitedTask> {
        self.table()
            .map_or_default(|index| self.rejections.recent(index.clients()))
    }

    /// Acquires a permit for the task at `source`, or records the rejection.
    fn acquire(&self, limiter: &Limiter, source: IpAddr) -> Option<Permit> {
        let client = owner(source);
        let permit = limiter.try_acquire(client);
        if permit.is_none() {
            self.rejections.record(client);
        }
        permit
    }

    /// Acquires a permit for a TCP connection from `source`. Returns `None` if the connection limit is reached.
    pub fn connection(&self, source: IpAddr) -> Option<Permit> {
        let permit = self.acquire(&self.connections, source);
        self.counters.add(if permit.is_some() {
            Counter::Connections
        } else {
            Counter::Limited
        });
        permit
    }

    /// Handles a query packet. Returns the response if the DNS table or the cache has the answer. Otherwise returns
    /// `Action::Forward`, or an error response if the query may not be forwarded.
    pub fn answer(&self, source: IpAddr, transport: Transport, packet: &[u8]) -> Action {
        self.counters.add(Counter::Queries);
        let action = match Request::decode(packet, source, transport) {
            Ok(request) => self.look_up(source, request),
            Err(response) => {
                self.counters.add(Counter::Malformed);
                response.map_or(Action::Drop, Action::Reply)
            }
        };
        if let Action::Reply(response) = &action {
            self.log
                .record_response(owner(source), response, || self.task(source));
        }
        action
    }

    fn look_up(&self, source: IpAddr, request: Request) -> Action {
        let reply = |counter, answer: Message| {
            self.counters.add(counter);
            Action::Reply(request.respond(&answer))
        };
        let published = self.published.load();
        // Reply SERVFAIL if the DNS table has not been loaded yet, because the server needs the table to identify the
        // client. REFUSED would be wrong for such a temporary failure.
        let Some((table, forwarder)) = published.as_deref() else {
            return reply(Counter::Failed, empty_answer(ResponseCode::ServFail));
        };
        let Some(client) = table.client(source) else {
            return reply(Counter::Refused, empty_answer(ResponseCode::Refused));
        };
        let kind = request.query.query_type;
        if let Some(answer) = authoritative(&table.lookup(client, &request.key, kind), &request.query.name) {
            let exists = answer.metadata.response_code != ResponseCode::NXDomain;
            if !exists && source != NODE {
                self.destinations
                    .record(&client.service, &request.query.name, &answer);
            }
            return reply(if exists { Counter::Own } else { Counter::NxDomain }, answer);
        }
        if source == NODE {
            // Refuse to forward queries from host processes. The sender may be a resolver on the host that is also our
            // upstream, so forwarding could loop. REFUSED makes such a resolver try its next server.
            return reply(Counter::Refused, empty_answer(ResponseCode::Refused));
        }
        let upstreams = table.upstreams_for(client, &request.key, kind);
        let (checked, upstreams) =
            match self
                .egress
                .restrict(client.egress_policy, &request.query.name, upstreams)
            {
                Ok((checked, Some(upstreams))) => (checked, upstreams),
                // Answer a denied query with NXDOMAIN instead of REFUSED. After REFUSED, many resolvers would not try their
                // next search domain.
                Ok((checked, None)) => {
                    self.egress.count_violation(checked, None);
                    self.destinations
                        .record_failure(&client.service, &request.query.name);
                    return reply(Counter::Refused, empty_answer(ResponseCode::NXDomain));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot read the network policy rules");
                    return reply(Counter::Failed, empty_answer(ResponseCode::ServFail));
                }
            };
        if let Some(answer) = forwarder.cached(&request, &upstreams) {
            return Action::Reply(self.respond(
                &client.service,
                checked,
                &request,
                &upstreams,
                &answer.message,
            ));
        }
        let Some(permit) = self.acquire(&self.waiting, source) else {
            return reply(Counter::Limited, empty_answer(ResponseCode::ServFail));
        };
        if !self.backoff.admit(owner(source), Instant::now()) {
            self.rejections.record(owner(source));
            return reply(Counter::Limited, empty_answer(ResponseCode::ServFail));
        }
        let (request, forwarder) = (Box::new(request), Arc::clone(forwarder));
        Action::Forward(Pending {
            source,
            checked,
            service: client.service.clone(),
            request,
            upstreams,
            forwarder,
            _permit: permit,
        })
    }

    /// Queries the upstream servers and returns the encoded response.
    pub async fn forward(&self, pending: Pending) -> Vec<u8> {
        let (client, sent_at) = (owner(pending.source), Instant::now());
        let answer = pending
            .forwarder
            .query(&pending.service, &pending.request, &pending.upstreams)
            .await;
        self.backoff.finished(client, sent_at, Instant::now());
        let response = self.respond(
            &pending.service,
            pending.checked,
            &pending.request,
            &pending.upstreams,
            &answer.message,
        );
        self.log
            .record_response(client, &response, || self.task(pending.source));
        response
    }

    /// Records the addresses in an upstream answer for egress policy and the service map, and returns the encoded
    /// response. The response is SERVFAIL if the policy's BPF map cannot be updated, because connections to the
    /// addresses would be denied.
    fn respond(
        &self,
        service: &str,
        checked: CheckedName,
        request: &Request,
        upstreams: &Upstreams,
        answer: &Message,
    ) -> Vec<u8> {
        let names = upstreams.answered_names(&request.query.name, answer);
        if let Err(error) = names
            .iter()
            .try_for_each(|name| self.egress.record(checked.policy, name, answer))
        {
            tracing::warn!(%error, "cannot record resolved addresses for network policy");
            self.counters.add(Counter::Failed);
            return request.respond(&empty_answer(ResponseCode::ServFail));
        }
        if self.egress.count_violation(checked, names.get(1)) {
            self.destinations.record_failure(service, &request.query.name);
        } else {
            self.destinations.record(service, &request.query.name, answer);
        }
        request.respond(answer)
    }

    /// Returns the ID of the task that queries from `source`, or an empty string if there is none.
    fn task(&self, source: IpAddr) -> String {
        let table = self.table();
        let client = table.as_ref().and_then(|table| table.client(source));
        client.map_or_default(|client| client.task.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_dns_server_addresses_share_one_limit() {
        let resolver = Resolver::default();
        let connect = |source: [u8; 4]| resolver.connection(source.into());
        let _held: Vec<_> = std::iter::from_fn(|| connect([198, 18, 1, 1])).collect();
        assert!(connect([198, 16, 1, 1]).is_none());
        assert!(connect([198, 16, 1, 2]).is_some());
    }
}

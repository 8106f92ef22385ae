//! Answers the questions of every transport: from the table, the cache, or upstreams, within limits.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwapOption;
use hickory_proto::op::{Message, ResponseCode};

use super::question_log::QuestionLog;
use crate::answer::authoritative;
use crate::forward::Forwarder;
use crate::index::{Index, UnusableName, Upstreams};
use crate::limiter::{Limiter, Limits, Slot};
use crate::message::{Request, Transport, empty_answer};
use crate::stats::{Counter, Counters, Stats};
use crate::table::{NODE, Table};

/// Questions that may wait for upstreams.
const WAITING: Limits = Limits { share: 16, each: 256, common: 2048 };
/// TCP connections.
const CONNECTIONS: Limits = Limits { share: 4, each: 32, common: 512 };

/// The published table, the forwarder and the per-task limits.
#[derive(Debug)]
pub struct Resolver {
    /// The table and the forwarder for its upstream servers. They are replaced together, so a late answer from a
    /// former server cannot enter the current cache. `None` until the first table is published.
    pub(super) published: ArcSwapOption<(Arc<Index>, Arc<Forwarder>)>,
    waiting: Limiter,
    connections: Limiter,
    /// Counts of questions and answers.
    pub counters: Arc<Counters>,
    /// Tells of them.
    pub log: QuestionLog,
}

/// What is to be done with a packet.
#[derive(Debug)]
pub enum Action {
    /// Send this response.
    Reply(Vec<u8>),
    /// Nothing.
    Drop,
    /// Upstreams have to be asked, by [`Resolver::forward`].
    Forward(Pending),
}

/// A question that upstreams have to be asked.
#[derive(Debug)]
pub struct Pending {
    source: IpAddr,
    request: Box<Request>,
    upstreams: Upstreams,
    forwarder: Arc<Forwarder>,
    _slot: Slot,
}

impl Default for Resolver {
    fn default() -> Self {
        Self {
            published: ArcSwapOption::empty(),
            waiting: Limiter::new(WAITING),
            connections: Limiter::new(CONNECTIONS),
            counters: Arc::default(),
            log: QuestionLog::default(),
        }
    }
}

impl Resolver {
    /// Answers from this table from now on; returns the names that are left out.
    pub fn publish(&self, table: &Table) -> Vec<UnusableName> {
        let former = self.published.load_full();
        let former = former.as_deref();
        let (index, unusable) = Index::build(table, former.map(|(index, _)| &**index), Instant::now());
        let forwarder = match former {
            Some((former, forwarder)) if index.has_upstreams_of(former) => Arc::clone(forwarder),
            _ => Arc::new(Forwarder::new(Arc::clone(&self.counters))),
        };
        self.published.store(Some(Arc::new((Arc::new(index), forwarder))));
        unusable
    }

    /// What is answered from now; `None` before the first table.
    pub fn table(&self) -> Option<Arc<Index>> {
        self.published.load().as_deref().map(|(index, _)| Arc::clone(index))
    }

    /// The counters, and the size of the table.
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

    /// A slot for a TCP connection of this client.
    pub fn connection(&self, source: IpAddr) -> Option<Slot> {
        let slot = self.connections.take(source);
        self.counters.add(if slot.is_some() { Counter::Connections } else { Counter::Limited });
        slot
    }

    /// Answers a packet from the table or the cache, or admits it for forwarding.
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
            self.log.tell(response, || self.task(source));
        }
        action
    }

    fn look_up(&self, source: IpAddr, request: Request) -> Action {
        let reply = |counter, answer: Message| {
            self.counters.add(counter);
            Action::Reply(request.respond(&answer))
        };
        let published = self.published.load();
        // Without a table every client is unknown. Resolvers retry after SERVFAIL, but not after REFUSED.
        let Some((table, forwarder)) = published.as_deref() else {
            return reply(Counter::Failed, empty_answer(ResponseCode::ServFail));
        };
        let Some(client) = table.client(source) else {
            return reply(Counter::Refused, empty_answer(ResponseCode::Refused));
        };
        let kind = request.query.query_type;
        if let Some(answer) = authoritative(&table.lookup(client, &request.key, kind), &request.query.name) {
            let exists = answer.metadata.response_code != ResponseCode::NXDomain;
            return reply(if exists { Counter::Own } else { Counter::NxDomain }, answer);
        }
        if source == NODE {
            // The node's resolver may be our upstream server, so forwarding could loop. It tries its next server.
            return reply(Counter::Refused, empty_answer(ResponseCode::Refused));
        }
        let upstreams = table.upstreams_for(client, &request.key, kind);
        if let Some(answer) = forwarder.cached(&request, &upstreams) {
            return Action::Reply(request.respond(&answer.message));
        }
        let Some(slot) = self.waiting.take(source) else {
            return reply(Counter::Limited, empty_answer(ResponseCode::ServFail));
        };
        let (request, forwarder) = (Box::new(request), Arc::clone(forwarder));
        Action::Forward(Pending { source, request, upstreams, forwarder, _slot: slot })
    }

    /// Queries the upstream servers and returns the encoded response.
    pub async fn forward(&self, pending: Pending) -> Vec<u8> {
        let answer = pending.forwarder.query(&pending.request, &pending.upstreams).await;
        let response = pending.request.respond(&answer.message);
        self.log.tell(&response, || self.task(pending.source));
        response
    }

    /// The task that asks from this address.
    fn task(&self, source: IpAddr) -> String {
        let table = self.table();
        let client = table.as_ref().and_then(|table| table.client(source));
        client.map(|client| client.task.clone()).unwrap_or_default()
    }
}

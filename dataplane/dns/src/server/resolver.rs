//! Answers the questions of every transport: from the table, the cache, or upstreams, within limits.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwapOption;
use hickory_proto::op::ResponseCode;

use super::question_log::QuestionLog;
use crate::answer::{self, Outcome, Transport};
use crate::forward::Forwarder;
use crate::index::{Index, UnusableName, Upstreams};
use crate::limiter::{Limiter, Limits, Slot};
use crate::message::{Body, Request, encode};
use crate::stats::{Counter, Counters, Stats};
use crate::table::Table;

/// Questions that may wait for upstreams.
const WAITING: Limits = Limits { share: 16, each: 256, common: 2048 };
/// TCP connections.
const CONNECTIONS: Limits = Limits { share: 4, each: 32, common: 512 };

/// The table, the forwarder and the limits. Questions read them without a lock, except for the cache.
#[derive(Debug)]
pub struct Resolver {
    table: ArcSwapOption<Index>,
    /// Asks upstreams.
    pub forwarder: Forwarder,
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
    /// The answer is in the buffer.
    Reply,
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
    limit: u16,
    _slot: Slot,
}

impl Default for Resolver {
    fn default() -> Self {
        let counters = Arc::new(Counters::default());
        Self {
            table: ArcSwapOption::empty(),
            forwarder: Forwarder::new(Arc::clone(&counters)),
            waiting: Limiter::new(WAITING),
            connections: Limiter::new(CONNECTIONS),
            counters,
            log: QuestionLog::default(),
        }
    }
}

impl Resolver {
    /// Answers from this table from now on; returns the names that are left out.
    pub fn publish(&self, table: &Table) -> Vec<UnusableName> {
        let former = self.table();
        let (index, unusable) = Index::build(table, former.as_deref(), Instant::now());
        let index = Arc::new(index);
        self.table.store(Some(Arc::clone(&index)));
        if former.is_some_and(|former| !index.has_upstreams_of(&former)) {
            self.forwarder.forget();
        }
        unusable
    }

    /// What is answered from now; `None` before the first table.
    pub fn table(&self) -> Option<Arc<Index>> {
        self.table.load_full()
    }

    /// The counters, and the size of the table.
    pub fn stats(&self) -> Stats {
        let table = self.table.load();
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

    /// Answers a packet as far as the table and the cache can.
    pub fn answer(&self, source: IpAddr, transport: Transport, packet: &[u8], out: &mut Vec<u8>) -> Action {
        let action = self.answer_now(source, transport, packet, out);
        if matches!(action, Action::Reply) {
            self.log.tell(out, || self.task(source));
        }
        action
    }

    fn answer_now(&self, source: IpAddr, transport: Transport, packet: &[u8], out: &mut Vec<u8>) -> Action {
        let table = self.table.load();
        match answer::answer_from_table(table.as_deref(), source, transport, packet, &self.counters, out) {
            Outcome::Reply => Action::Reply,
            Outcome::Drop => Action::Drop,
            Outcome::Forward(request, upstreams) => {
                let limit = transport.limit(&request);
                self.recall(source, request, upstreams, limit, out)
            }
        }
    }

    /// From the cache, or else admits the question to those that wait for upstreams.
    fn recall(
        &self,
        source: IpAddr,
        request: Box<Request>,
        upstreams: Upstreams,
        limit: u16,
        out: &mut Vec<u8>,
    ) -> Action {
        if let Some(answer) = self.forwarder.cached(&request, &upstreams) {
            encode(&request, answer.body(), limit, out);
            return Action::Reply;
        }
        let Some(slot) = self.waiting.take(source) else {
            self.counters.add(Counter::Limited);
            encode(&request, Body::code(ResponseCode::ServFail), limit, out);
            return Action::Reply;
        };
        Action::Forward(Pending { source, request, upstreams, limit, _slot: slot })
    }

    /// Asks upstreams and writes the answer.
    pub async fn forward(&self, pending: Pending, out: &mut Vec<u8>) {
        let answer = self.forwarder.query(&pending.request, &pending.upstreams).await;
        encode(&pending.request, answer.body(), pending.limit, out);
        self.log.tell(out, || self.task(pending.source));
    }

    /// The task that asks from this address.
    fn task(&self, source: IpAddr) -> String {
        let table = self.table.load();
        let client = table.as_ref().and_then(|table| table.client(source));
        client.map(|client| client.task.clone()).unwrap_or_default()
    }
}

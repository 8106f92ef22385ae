//! Answers of upstreams, kept as long as they allow (RFC 1035, RFC 2308 for names that do not exist), bounded
//! in number and size. Pure: the time comes in as an argument.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable as _;

use crate::index::Upstreams;
use crate::message::{Body, Request};

/// Nothing is kept longer than this, whatever an upstream says.
const TTL_MAX: u32 = 3600;
/// Names that do not exist are not kept longer than this: people create them and try again.
const NEGATIVE_TTL_MAX: u32 = 300;
/// How long nobody is asked again for what may soon be answered better: all upstreams failed (RFC 9520 section 3.2: at least
/// a second), one that was not the first to be asked knows no such name, or the answer was cut.
const SHORT_TTL: u32 = 1;
/// How long an answer holds that the first server might have given otherwise.
const SECOND_TTL_MAX: u32 = 10;
/// An answer with more records than this is passed on and not kept,
const RECORDS_MAX: usize = 128;
/// and so is one that takes more memory than this: each who asks gets a copy.
const ANSWER_BYTES_MAX: usize = 40 << 10;
/// Memory of one string of a record, beside its bytes.
const STRING_BYTES: usize = 48;

/// What was asked.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Question {
    name: Box<[u8]>,
    kind: RecordType,
    /// It wants DNSSEC records too, and such as do not hold.
    dnssec: (bool, bool),
    /// Who is asked, and in which domains: an answer may come after these have changed.
    upstreams: Upstreams,
}

impl Question {
    /// The question in a request.
    pub fn new(request: &Request, upstreams: &Upstreams) -> Self {
        Self {
            name: request.key.as_bytes().into(),
            kind: request.query.query_type,
            dnssec: (request.edns.is_some_and(|edns| edns.dnssec_ok), request.metadata.checking_disabled),
            upstreams: upstreams.clone(),
        }
    }
}

/// The answer of upstreams to a question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamAnswer {
    /// The code.
    pub code: ResponseCode,
    /// Who gave it; nobody, when all failed.
    pub from: Option<SocketAddr>,
    authentic: bool,
    truncated: bool,
    answers: Vec<Record>,
    authorities: Vec<Record>,
    additionals: Vec<Record>,
}

impl UpstreamAnswer {
    /// Nobody had an answer.
    pub fn failure() -> Self {
        Self {
            code: ResponseCode::ServFail,
            from: None,
            authentic: false,
            truncated: false,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
        }
    }

    /// The answer of an upstream. `is_second` says that another one should have answered, and did not: names that it alone may
    /// know, or knows better, are soon asked for again.
    pub fn new(message: Message, from: SocketAddr, is_second: bool) -> Self {
        let mut answer = Self {
            code: message.metadata.response_code,
            from: Some(from),
            authentic: message.metadata.authentic_data,
            truncated: message.metadata.truncation,
            answers: message.answers,
            authorities: message.authorities,
            additionals: message.additionals,
        };
        let kind = message.queries.first().map(Query::query_type);
        if is_second {
            answer.answers.iter_mut().for_each(|record| record.ttl = record.ttl.min(SECOND_TTL_MAX));
            if !kind.is_some_and(|kind| answer.has(kind)) {
                answer.hold_briefly();
            }
        }
        answer
    }

    /// Has nobody keep for long that there is nothing.
    pub fn hold_briefly(&mut self) {
        // Clients keep it as long as this record says.
        for record in &mut self.authorities {
            record.ttl = record.ttl.min(SHORT_TTL);
        }
    }

    /// Whether there are records of this type in it.
    pub fn has(&self, kind: RecordType) -> bool {
        self.answers.iter().any(|record| record.record_type() == kind)
    }

    /// The answer about `name`, which stands for the longer one that this is about.
    #[must_use]
    pub fn into_alias(mut self, name: &Name, longer: &Name) -> Self {
        let ttl = self.records().map(|record| record.ttl).min().unwrap_or(SHORT_TTL);
        self.answers.insert(0, Record::from_rdata(name.clone(), ttl, RData::CNAME(CNAME(longer.clone()))));
        self
    }

    /// As it is sent on.
    pub fn body(&self) -> Body<'_> {
        Body {
            code: self.code,
            authoritative: false,
            authentic: self.authentic,
            truncated: self.truncated,
            answers: &self.answers,
            authorities: &self.authorities,
            additionals: &self.additionals,
        }
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.answers.iter().chain(&self.authorities).chain(&self.additionals)
    }

    /// Bytes of memory that it takes, about.
    fn size(&self) -> usize {
        let size = |record: &Record| {
            let written = record.to_bytes().map_or(0, |bytes| bytes.len());
            let strings = match &record.data {
                RData::TXT(text) => text.txt_data.len(),
                // As many as there is room for.
                RData::HTTPS(_) | RData::SVCB(_) => written / 2,
                _ => 0,
            };
            size_of::<Record>() + written + strings * STRING_BYTES
        };
        self.records().map(size).sum()
    }

    fn older_by(&self, seconds: u32) -> Self {
        let mut answer = self.clone();
        for record in answer.answers.iter_mut().chain(&mut answer.authorities).chain(&mut answer.additionals)
        {
            record.ttl = record.ttl.saturating_sub(seconds);
        }
        answer
    }

    /// Seconds that it may be kept for; `None` for what must not be kept.
    fn keep_for(&self, kind: RecordType) -> Option<u32> {
        match self.code {
            ResponseCode::ServFail => Some(SHORT_TTL),
            _ if self.truncated => Some(SHORT_TTL),
            ResponseCode::NoError if self.has(kind) => {
                self.records().map(|record| record.ttl).min().map(|ttl| ttl.min(TTL_MAX))
            }
            ResponseCode::NoError | ResponseCode::NXDomain => self.keep_negative_for(),
            _ => None,
        }
    }

    /// RFC 2308 section 5: the smaller of the SOA record's TTL and its MINIMUM; without one it is not kept.
    fn keep_negative_for(&self) -> Option<u32> {
        let soa = self.authorities.iter().find_map(|record| match &record.data {
            RData::SOA(soa) => Some(record.ttl.min(soa.minimum)),
            _ => None,
        })?;
        let aliases = self.answers.iter().map(|record| record.ttl);
        Some(aliases.fold(soa, u32::min).min(NEGATIVE_TTL_MAX))
    }
}

/// A bounded cache.
#[derive(Debug)]
pub struct Cache {
    capacity: usize,
    /// Bytes that all answers may take,
    bytes_max: usize,
    /// and take.
    bytes: usize,
    entries: HashMap<Question, Entry>,
    /// Entries in the order in which they came.
    order: BTreeMap<u64, Question>,
    count: u64,
}

#[derive(Debug)]
struct Entry {
    answer: Arc<UpstreamAnswer>,
    size: usize,
    stored: Instant,
    end: Instant,
    /// Its place in the order.
    number: u64,
}

impl Cache {
    /// A cache of at most `capacity` answers, which take at most `bytes_max`.
    pub fn new(capacity: usize, bytes_max: usize) -> Self {
        Self { capacity, bytes_max, bytes: 0, entries: HashMap::new(), order: BTreeMap::new(), count: 0 }
    }

    /// What is known about the question, its TTLs less the time that it was kept.
    pub fn get(&self, question: &Question, now: Instant) -> Option<UpstreamAnswer> {
        let entry = self.entries.get(question).filter(|entry| entry.end > now)?;
        let age = now.saturating_duration_since(entry.stored).as_secs();
        Some(entry.answer.older_by(u32::try_from(age).unwrap_or(u32::MAX)))
    }

    /// Keeps an answer, if it may be kept. When the cache is full the oldest goes: long TTLs keep no others out.
    pub fn put(&mut self, question: Question, answer: &Arc<UpstreamAnswer>, now: Instant) {
        let Some(seconds) = answer.keep_for(question.kind) else { return };
        if seconds == 0 || answer.records().count() > RECORDS_MAX {
            return;
        }
        let size = answer.size();
        if size > ANSWER_BYTES_MAX.min(self.bytes_max) {
            return;
        }
        self.remove(&question);
        while self.entries.len() >= self.capacity || self.bytes + size > self.bytes_max {
            let Some(first) = self.order.values().next().cloned() else { return };
            self.remove(&first);
        }
        self.count += 1;
        self.bytes += size;
        let (end, number) = (now + Duration::from_secs(seconds.into()), self.count);
        self.order.insert(number, question.clone());
        self.entries.insert(question, Entry { answer: Arc::clone(answer), size, stored: now, end, number });
    }

    /// Forgets everything, because others are asked from now on.
    pub fn clear(&mut self) {
        self.entries.clear();
        self.order.clear();
        self.bytes = 0;
    }

    fn remove(&mut self, question: &Question) {
        if let Some(entry) = self.entries.remove(question) {
            self.order.remove(&entry.number);
            self.bytes -= entry.size;
        }
    }
}

#[cfg(test)]
#[path = "cache_tests.rs"]
mod tests;

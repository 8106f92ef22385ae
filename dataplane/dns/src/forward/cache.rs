//! Caches upstream answers in hickory-resolver's [`ResponseCache`], which expires and evicts entries and counts
//! TTLs down. This module adds a memory limit and decides how long each answer is kept.
//!
//! hickory's cache cannot evict by owner. Each size class therefore has two caches. A service can fill a quarter of the
//! first. Its further answers go to the second, where they compete only with those of other services over their share.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable as _;
use hickory_resolver::{ResponseCache, TtlConfig};
use parking_lot::Mutex;

use super::upstream::UpstreamQuery;
use crate::index::Upstreams;

/// Maximum time that a positive answer is cached, in seconds.
const TTL_MAX: u32 = 3600;
/// Maximum time that a negative answer is cached, in seconds. It is short because users often create a missing name and
/// then try again.
const NEGATIVE_TTL_MAX: u32 = 300;
/// Time that a failure or an unreliable answer is cached, in seconds. RFC 9520 section 3.2 requires failures to be
/// cached for at least one second.
pub const SHORT_TTL: u32 = 1;
/// The size classes of the cache, as (maximum entry size in bytes, maximum number of entries). They total about 8 MiB
/// for each of the two caches. An answer that fits no class is not cached.
///
/// The classes bound memory use. hickory limits only the number of entries, and a task can make an upstream server send
/// 64 KiB answers.
const SIZE_CLASSES: [(usize, u64); 3] = [(2 << 10, 2048), (8 << 10, 384), (40 << 10, 25)];
/// Memory that one string in a record takes in addition to its contents, in bytes.
const STRING_OVERHEAD: usize = 48;

/// The cached answers of one list of upstream servers.
#[derive(Debug)]
pub struct Cache([SizeClass; SIZE_CLASSES.len()]);

#[derive(Debug)]
struct SizeClass {
    /// Maximum size of an entry, in bytes.
    size_max: usize,
    /// Maximum number of one service's entries in `within_share`.
    share: u64,
    within_share: ResponseCache,
    over_share: ResponseCache,
    /// The expiry times of each service's entries in `within_share`.
    expiries: Mutex<HashMap<String, BinaryHeap<Reverse<Instant>>>>,
}

impl SizeClass {
    /// Returns the cache for an entry of `service` that lasts until `expiry`, and charges the entry to the service.
    fn charge(&self, service: &str, expiry: Instant, now: Instant) -> &ResponseCache {
        let mut expiries = self.expiries.lock();
        if !expiries.contains_key(service) {
            expiries.retain(|_, held| held.iter().any(|Reverse(expiry)| *expiry > now));
        }
        let held = expiries.entry(service.to_owned()).or_default();
        while held.peek().is_some_and(|Reverse(expiry)| *expiry <= now) {
            held.pop();
        }
        if held.len() as u64 >= self.share {
            return &self.over_share;
        }
        held.push(Reverse(expiry));
        &self.within_share
    }
}

impl Default for Cache {
    fn default() -> Self {
        Self(SIZE_CLASSES.map(|(size_max, entries)| {
            let [within_share, over_share] =
                [entries; 2].map(|it| ResponseCache::new(it, TtlConfig::default()));
            SizeClass {
                size_max,
                share: entries / 4,
                within_share,
                over_share,
                expiries: Mutex::default(),
            }
        }))
    }
}

impl Cache {
    /// Returns the cached answer, with its TTLs reduced by its age.
    pub fn get(&self, query: &UpstreamQuery, upstreams: &Upstreams, now: Instant) -> Option<Message> {
        let key = key(query, upstreams);
        let mut caches = self
            .0
            .iter()
            .flat_map(|class| [&class.within_share, &class.over_share]);
        let mut answer = caches.find_map(|cache| cache.get(&key, now)?.ok())?;
        // Remove the last record, which is not part of the real answer. `Cache::insert` appends this dummy record
        // because its TTL controls when the cache entry expires.
        answer.answers.pop();
        Some(answer)
    }

    /// Caches an answer to a query of `service`, if its TTLs and its size allow that.
    pub fn insert(
        &self,
        service: &str,
        query: &UpstreamQuery,
        upstreams: &Upstreams,
        answer: &Message,
        now: Instant,
    ) {
        let kind = query.query.query_type;
        let Some(seconds) = lifetime(answer, kind).filter(|seconds| *seconds > 0) else {
            return;
        };
        // Store negative responses as positive entries too, because the negative entries of hickory's cache cannot hold
        // a CNAME chain.
        //
        // hickory takes an entry's lifetime from the records that have the queried type. To set the lifetime, add a
        // dummy record of that type with a TTL of `seconds`.
        let mut entry = answer.clone();
        entry.answers.reserve_exact(1);
        entry.answers.push(Record::update0(Name::root(), seconds, kind));
        let size: usize = entry.all_sections().map(memory_size).sum();
        if let Some(class) = self.0.iter().find(|class| size <= class.size_max) {
            let cache = class.charge(service, now + Duration::from_secs(seconds.into()), now);
            cache.insert(key(query, upstreams), Ok(entry), now);
        }
    }
}

/// Returns the cache key for `query`.
///
/// Four flags affect the answer and must be part of the key: the DNSSEC bits DO and CD, `query_bare_name`, and whether
/// search domains apply to this query. hickory's cache accepts only a DNS question as its key. The flags are therefore
/// encoded in the question's class field, which is otherwise always IN.
fn key(query: &UpstreamQuery, upstreams: &Upstreams) -> Query {
    let flags = [
        query.dnssec_ok,
        query.checking_disabled,
        upstreams.query_bare_name,
        upstreams.search.is_empty(),
    ];
    let mut key = query.query.clone();
    key.query_class = DNSClass::Unknown(flags.iter().fold(0, |bits, flag| bits << 1 | u16::from(*flag)));
    key
}

/// Returns how many seconds an answer may be cached, or `None` if it must not be cached.
fn lifetime(answer: &Message, kind: RecordType) -> Option<u32> {
    match answer.metadata.response_code {
        ResponseCode::ServFail => Some(SHORT_TTL),
        _ if answer.metadata.truncation => Some(SHORT_TTL),
        ResponseCode::NoError if has_type(answer, kind) => Some(
            answer
                .all_sections()
                .map(|record| record.ttl)
                .fold(TTL_MAX, u32::min),
        ),
        // Cache a negative answer for the smaller of the SOA record's TTL and its MINIMUM field (RFC 2308 section 5).
        ResponseCode::NoError | ResponseCode::NXDomain => {
            let soa = answer.authorities.iter().find_map(|record| match &record.data {
                RData::SOA(soa) => Some(record.ttl.min(soa.minimum).min(NEGATIVE_TTL_MAX)),
                _ => None,
            })?;
            Some(answer.answers.iter().map(|alias| alias.ttl).fold(soa, u32::min))
        }
        _ => None,
    }
}

/// Returns whether the answer section has a record of this type.
pub fn has_type(answer: &Message, kind: RecordType) -> bool {
    answer.answers.iter().any(|record| record.record_type() == kind)
}

/// Estimates the memory that a decoded record takes, in bytes.
fn memory_size(record: &Record) -> usize {
    let encoded = record.to_bytes().map_or(0, |bytes| bytes.len());
    let strings = match &record.data {
        RData::TXT(text) => text.txt_data.len(),
        // Each string in a decoded record takes extra memory (`STRING_OVERHEAD`). For HTTPS and SVCB records, estimate
        // the number of strings as half the encoded size. This is an upper bound, because an encoded string takes at
        // least two bytes.
        RData::HTTPS(_) | RData::SVCB(_) => encoded / 2,
        _ => 0,
    };
    size_of::<Record>() + encoded + strings * STRING_OVERHEAD
}

#[cfg(test)]
mod tests;

//! Names that are not ours: asked of the upstreams in their order, and remembered.

mod cache;
mod sequence;
mod upstream;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use tokio::time::timeout;

use crate::index::Upstreams;
use crate::message::Request;
use crate::stats::{Counter, Counters};
pub use cache::UpstreamAnswer;
use cache::{Cache, Question};
use sequence::SilentServers;

/// Answers that are remembered,
const CACHE_CAPACITY: usize = 4096;
/// and the memory that they may take together: whoever asks can have upstreams send answers of 64 KiB.
const CACHE_BYTES: usize = 8 << 20;
/// Time for an answer: less than the five seconds after which resolvers ask again.
const PATIENCE: Duration = Duration::from_secs(4);

/// Asks upstreams and remembers their answers.
#[derive(Debug)]
pub struct Forwarder {
    cache: Mutex<Cache>,
    silent: Arc<SilentServers>,
    counters: Arc<Counters>,
}

impl Forwarder {
    /// One that remembers nothing yet.
    pub fn new(counters: Arc<Counters>) -> Self {
        Self { cache: Mutex::new(Cache::new(CACHE_CAPACITY, CACHE_BYTES)), silent: Arc::default(), counters }
    }

    /// What is remembered of the answer to this request, of upstreams that are everybody's.
    pub fn cached(&self, request: &Request, upstreams: &Upstreams) -> Option<UpstreamAnswer> {
        if !upstreams.shared {
            return None;
        }
        let question = Question::new(request, upstreams);
        let answer = self.cache().get(&question, Instant::now())?;
        self.counters.add(Counter::Cached);
        Some(answer)
    }

    /// Asks upstreams, and remembers the answer of shared ones. SERVFAIL when nobody has one.
    pub async fn query(&self, request: &Request, upstreams: &Upstreams) -> Arc<UpstreamAnswer> {
        self.counters.add(Counter::Forwarded);
        let mut answer = UpstreamAnswer::failure();
        // What was found until then is the answer.
        let _ = timeout(PATIENCE, self.look_for(request, upstreams, &mut answer)).await;
        let answer = Arc::new(answer);
        if answer.code == ResponseCode::ServFail {
            self.counters.add(Counter::Failed);
        }
        if upstreams.shared {
            self.cache().put(Question::new(request, upstreams), &answer, Instant::now());
        }
        answer
    }

    /// Asks for the name as it is, then in each domain until one knows it.
    async fn look_for(&self, request: &Request, upstreams: &Upstreams, answer: &mut UpstreamAnswer) {
        if upstreams.as_it_is {
            *answer = self.ask(request, upstreams).await;
        }
        // Top-level domains exist, and are seldom meant; any other name is, unless there is none such.
        let is_meant = request.key.labels().count() > 1 && answer.code != ResponseCode::NXDomain;
        if is_meant || answer.has(request.query.query_type) || upstreams.search.is_empty() {
            return;
        }
        // That there is no such name holds for a moment, until every domain has said so, too.
        let mut by_all = !upstreams.as_it_is || answer.code != ResponseCode::ServFail;
        let mut no = answer.clone();
        answer.hold_briefly();
        for longer in upstreams.search.iter().filter_map(|domain| request.in_domain(domain)) {
            let found = self.ask(&longer, upstreams).await;
            if found.code == ResponseCode::NoError {
                *answer = found.into_alias(&request.query.name, &longer.query.name);
                return;
            }
            by_all &=
                found.code == ResponseCode::NXDomain && found.from == upstreams.servers.first().copied();
            if no.code == ResponseCode::ServFail {
                no = found;
                answer.clone_from(&no);
                answer.hold_briefly();
            }
        }
        if by_all {
            *answer = no;
        }
    }

    async fn ask(&self, request: &Request, upstreams: &Upstreams) -> UpstreamAnswer {
        let found = sequence::ask(request, &upstreams.servers, &self.silent).await;
        found.map_or_else(UpstreamAnswer::failure, |(from, message)| {
            UpstreamAnswer::new(message, from, upstreams.servers.first() != Some(&from))
        })
    }

    /// Forgets everything, because the upstreams are others now.
    pub fn forget(&self) {
        self.cache().clear();
        self.silent.clear();
    }

    /// A cache that somebody panicked over is at worst one that misses.
    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

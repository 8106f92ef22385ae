//! Counts each request once, by the outcome of its first attempt, and writes the access log.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, LazyLock, Mutex};

use hyper::StatusCode;
use mesh_abi::edge::{ABANDONED_AFTER, client_group, outside_caller};
use mesh_traffic::{Counts, WAITING_AFTER};
use tokio::time::Instant;

use super::protocol::Series;
use crate::forward::{self, Attempt, Upload};
use crate::lock;

/// Maximum encoded size of one report, in bytes. The remaining series wait for the next report.
const REPORT_MAX: usize = 1 << 20;
/// Maximum number of access log lines that wait for a slow log.
const LOG_QUEUE: usize = 4096;

static LOST_LINES: AtomicU64 = AtomicU64::new(0);
/// The queue of the thread that writes the access log, so that a blocked log does not block requests.
static LOG: LazyLock<SyncSender<String>> = LazyLock::new(|| {
    let (sender, lines) = sync_channel(LOG_QUEUE);
    std::thread::spawn(move || {
        for line in lines {
            tracing::info!("access {line}");
            if let count @ 1.. = LOST_LINES.swap(0, Relaxed) {
                tracing::warn!(count, "dropped access log lines, because the log is too slow");
            }
        }
    });
    sender
});

/// The first three fields of a [`Series`].
#[derive(PartialEq, Eq, Hash)]
pub struct RouteName {
    pub service: String,
    pub route: String,
    pub port: u16,
}

impl RouteName {
    pub fn of_fallback(service: &str, port: u16) -> Arc<Self> {
        Arc::new(Self { service: service.to_owned(), route: "*".to_owned(), port })
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    route: Arc<RouteName>,
    task: Option<(Arc<str>, u64)>,
    client: u64,
}

#[derive(Default)]
pub struct Meter {
    counts: Mutex<HashMap<Key, Counts>>,
    /// The requests that wait for a task's response.
    pending: Mutex<HashMap<u64, (Key, Instant, Upload)>>,
    next_id: AtomicU64,
}

impl Meter {
    pub fn start(self: &Arc<Self>, route: Arc<RouteName>, client: IpAddr, upload: Upload) -> Record {
        Record {
            meter: Arc::clone(self),
            id: self.next_id.fetch_add(1, Relaxed),
            key: Key { route, task: None, client: client_group(outside_caller(forward::fold(client))) },
            started: Instant::now(),
            upload,
            is_counted: false,
            status: None,
            response_bytes: 0,
            log: None,
        }
    }

    pub fn take(&self) -> Vec<(Series, Counts)> {
        let mut all = lock(&self.counts);
        all.values_mut().for_each(|counts| (counts.open, counts.waiting) = (0, 0));
        for (key, started, upload) in lock(&self.pending).values() {
            let counts = all.entry(key.clone()).or_default();
            counts.open += 1;
            counts.waiting += u64::from(started.elapsed() >= WAITING_AFTER && !upload.is_pending());
        }
        let (mut report, mut size) = (Vec::new(), 0);
        // The new map has another order, so no series is postponed forever.
        for (key, counts) in std::mem::take(&mut *all) {
            if size > REPORT_MAX {
                all.insert(key, counts);
                continue;
            }
            let RouteName { service, route, port } = &*key.route;
            let task = key.task.map(|(name, version)| (name.to_string(), version));
            let entry = (
                Series {
                    service: service.clone(),
                    route: route.clone(),
                    port: *port,
                    task,
                    client: key.client,
                },
                counts,
            );
            size += mesh_encoding::encoded_len(&entry);
            report.push(entry);
        }
        report
    }
}

/// The measurements of one request. Dropping the record ends the request.
pub struct Record {
    meter: Arc<Meter>,
    id: u64,
    key: Key,
    started: Instant,
    upload: Upload,
    is_counted: bool,
    status: Option<StatusCode>,
    pub response_bytes: u64,
    /// The start of the access log line, if the route has an access log.
    pub log: Option<String>,
}

impl Record {
    pub fn count(&self, change: impl FnOnce(&mut Counts)) {
        change(lock(&self.meter.counts).entry(self.key.clone()).or_default());
    }

    /// Counts the request's outcome, unless it already has one.
    pub fn conclude(&mut self, outcome: impl FnOnce(&mut Counts)) {
        if !std::mem::replace(&mut self.is_counted, true) {
            lock(&self.meter.pending).remove(&self.id);
            self.count(outcome);
        }
    }

    pub fn observe(&mut self, attempt: &Attempt<'_>) {
        match attempt {
            Attempt::Started(task) => {
                self.key.task = Some((Arc::clone(&task.name), task.version));
                lock(&self.meter.pending)
                    .insert(self.id, (self.key.clone(), self.started, self.upload.clone()));
            }
            Attempt::Provoked => self.key.task = None,
            Attempt::Failed(error) if error.is_unprocessed() => self.conclude(|counts| counts.refused += 1),
            Attempt::Failed(_) => self.conclude(|counts| counts.aborted += 1),
        }
    }

    /// Records the response. `is_fresh` is set if a connection to the task was opened for the request.
    pub fn respond(&mut self, status: StatusCode, is_fresh: bool) {
        let latency = self.started.elapsed();
        self.status = Some(status);
        self.conclude(|counts| {
            counts.opened += u64::from(is_fresh);
            counts.record_response(status.as_u16(), latency);
        });
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let (elapsed, sent, received) = (self.started.elapsed(), self.upload.received(), self.response_bytes);
        let is_abandoned = elapsed.as_micros() >= ABANDONED_AFTER.into() && !self.upload.is_pending();
        self.conclude(|counts| counts.abandoned += u64::from(is_abandoned));
        self.count(|counts| {
            (counts.sent, counts.received) = (counts.sent + sent, counts.received + received);
        });
        if let Some(start) = &self.log {
            // nginx logs 499 for a request that the client has cancelled.
            let (status, millis) = (self.status.map_or(499, u16::from), elapsed.as_millis());
            if LOG.try_send(format!("{start} status={status} bytes={received} ms={millis}")).is_err() {
                LOST_LINES.fetch_add(1, Relaxed);
            }
        }
    }
}

//! Streams the requests of this node's gateway and request proxy as flow events.

use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mesh_agent::helpers::proxy_reports::{Gateway, Proxy, RequestProxy};
use mesh_api::mesh::Flow;
use mesh_convert::time_text;
use mesh_dataplane::Dataplane;
use mesh_proxy::report::{Event, Events, Reader};
use mesh_rpc::clock::now;
use mesh_traffic::Party;
use tokio::time::{Instant, sleep};

use super::query::FlowQuery;
use super::{EVENTS_MAX, PERIOD, warning};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Length in bytes at which a name is cut. Six names and a path must fit in [`super::FLOW_MAX`].
const NAME_MAX: usize = 160;
const PATH_MAX: usize = 512;

/// Streams the requests until the node leaves its cluster. `run_dir` has the proxies' control sockets.
pub fn follow(dataplane: &Arc<Dataplane>, run_dir: &Path, query: FlowQuery) -> BoxStream<'static, Flow> {
    let routed = Follower::<Gateway>::new(run_dir, query.clone()).stream(Arc::downgrade(dataplane));
    let internal = Follower::<RequestProxy>::new(run_dir, query).stream(Arc::downgrade(dataplane));
    stream::select(routed, internal).boxed()
}

/// One client's subscription to one proxy, which need not be running.
struct Follower<P: Proxy> {
    socket: PathBuf,
    /// The connection, and the inode of the socket that accepted it.
    reader: Option<(Reader<P>, u64)>,
    is_failing: bool,
    query: FlowQuery,
    period_end: Instant,
    sent: usize,
    lost: u64,
}

impl<P: Proxy> Follower<P> {
    fn new(run_dir: &Path, query: FlowQuery) -> Self {
        let socket = P::socket(run_dir);
        let period_end = Instant::now() + PERIOD;
        Self {
            socket,
            reader: None,
            is_failing: false,
            query,
            period_end,
            sent: 0,
            lost: 0,
        }
    }

    fn stream(self, dataplane: Weak<Dataplane>) -> BoxStream<'static, Flow> {
        let batches = stream::unfold((self, Duration::ZERO), |(mut follower, delay)| async move {
            sleep(delay).await;
            Some((follower.poll().await, (follower, POLL_INTERVAL)))
        });
        batches
            .take_while(move |_| std::future::ready(dataplane.strong_count() != 0))
            .flat_map(stream::iter)
            .boxed()
    }

    /// Returns the next events, or one warning for each outage.
    async fn poll(&mut self) -> Vec<Flow> {
        let events = self.read().await;
        let was_failing = std::mem::replace(&mut self.is_failing, events.is_err());
        match events {
            Ok(events) => self.admit(events, Instant::now()),
            Err(_) if was_failing => Vec::new(),
            Err(cause) => vec![warning(format!(
                "requests may be missing, because the {} {cause}",
                P::NAME
            ))],
        }
    }

    async fn read(&mut self) -> Result<Events, &'static str> {
        const SILENT: &str = "does not respond";
        let (reader, inode) = match (self.reader.take(), self.socket.metadata().map(|it| it.ino())) {
            (None, Err(_)) => return Ok(Events::default()),
            (None, Ok(inode)) => (Reader::connect(&self.socket).await.map_err(|_| SILENT)?, inode),
            (Some(known), Ok(inode)) if known.1 == inode => known,
            // A replaced process keeps its control connections while it drains.
            (Some(_), _) => return Err("was stopped or replaced"),
        };
        let events = reader.events().await.map_err(|_| SILENT)?;
        self.reader = Some((reader, inode));
        Ok(events)
    }

    /// Applies the filters and the rate limit. Reports the lost events once per [`PERIOD`].
    fn admit(&mut self, Events { requests, lost }: Events, now: Instant) -> Vec<Flow> {
        let mut wanted = requests.into_iter().filter_map(|event| {
            let caller = P::caller(event.edge.source.clone())?;
            let is_wanted =
                self.query
                    .wants_request(&caller.to_string(), &event.edge.service, event.edge.port);
            is_wanted.then_some((caller, event))
        });
        let mut flows: Vec<_> = wanted.by_ref().take(EVENTS_MAX - self.sent).map(show).collect();
        self.lost = self
            .lost
            .saturating_add(lost)
            .saturating_add(wanted.count() as u64);
        self.sent += flows.len();
        if now >= self.period_end {
            self.period_end = now + PERIOD;
            self.sent = 0;
            if let lost @ 1.. = std::mem::take(&mut self.lost) {
                flows.push(warning(format!(
                    "{lost} requests are not shown because they arrived too fast"
                )));
            }
        }
        flows
    }
}

/// Percent-encodes the bytes that a terminal or JSON would interpret, and cuts the result after about `limit` bytes.
fn escape(text: &str, limit: usize) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if escaped.len() >= limit {
            return escaped + "...";
        } else if byte.is_ascii_graphic() && !b"\"\\".contains(&byte) {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
}

fn show((caller, event): (Party, Event)) -> Flow {
    let name = |text: &str| escape(text, NAME_MAX);
    let origin = if matches!(caller, Party::Route(_)) {
        Flow {
            kind: "published".to_owned(),
            client: name(&event.caller),
            ..Flow::default()
        }
    } else {
        Flow {
            kind: "vip".to_owned(),
            caller_task: name(&event.caller),
            ..Flow::default()
        }
    };
    Flow {
        time: time_text(now()),
        event: "request".to_owned(),
        protocol: "tcp".to_owned(),
        caller: name(&caller.to_string()),
        frontend: format!("{}:{}", name(&event.edge.service), event.edge.port),
        service: name(&event.edge.service),
        task: name(&event.task.unwrap_or_default()),
        method: name(&event.method),
        path: escape(
            event.path.split(['?', ';', '#']).next().unwrap_or_default(),
            PATH_MAX,
        ),
        status: event.status.map_or(0, u32::from),
        grpc_status: event.grpc.map_or_default(|status| status.name().to_owned()),
        duration: event.micros.saturating_mul(1000),
        retries: event.retries.into(),
        ..origin
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::engine::filter::Filters;
    use mesh_proxy::report::{Edge, Source};
    use mesh_traffic::GrpcStatus;

    use super::*;
    use crate::network::flows::FLOW_MAX;

    #[test]
    fn hostile_request_events_are_escaped_and_limited() {
        let event = |source: fn(String) -> Source, text: &str| Event {
            edge: Edge {
                source: source(text.to_owned()),
                service: text.to_owned(),
                port: u16::MAX,
            },
            caller: text.to_owned(),
            task: Some(text.to_owned()),
            method: text.to_owned(),
            path: text.to_owned(),
            status: Some(u16::MAX),
            grpc: Some(GrpcStatus(9)),
            micros: u64::MAX,
            retries: u8::MAX,
        };
        let mut requests = vec![
            event(Source::Route, "forged"),
            event(Source::Service, &"\"\\é".repeat(999)),
        ];
        requests.extend(vec![event(Source::Service, "/\u{1b}[2J?token=1"); EVENTS_MAX]);
        let query = FlowQuery::of_requests(Filters::default()).unwrap();
        let mut follower = Follower::<RequestProxy>::new(Path::new(""), query);
        let flows = follower.admit(Events { requests, lost: 4 }, Instant::now() + PERIOD);
        let json = serde_json::to_string(&flows[0]).unwrap();
        assert!(
            json.len() < FLOW_MAX && json.is_ascii() && !json.contains('\\'),
            "{json}"
        );
        assert_eq!(flows[1].path, "/%1B[2J");
        assert!(flows[EVENTS_MAX].warning.starts_with("5 requests"));
    }
}

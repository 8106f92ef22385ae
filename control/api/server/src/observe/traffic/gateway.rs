//! Turns the reports of the node's gateway into samples for the service map, and into entries of the limits record.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use mesh_abi::edge::CLIENT_GROUPS;
use mesh_process::limits::Resource;
use mesh_proxy::gateway::client;
use mesh_proxy::gateway::protocol::{Report, Series};
use mesh_traffic::{Counts, Edge, Party, Sample};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const CLIENT_SHARE: Resource = Resource {
    name: "gateway",
    finding: "has reached its share of the gateway's connections, requests or password checks, and the gateway refuses \
              the excess; if it is a proxy, list it in `meshctl swarm update --gateway-trusted-proxies`",
};

/// Maximum time that a reading waits for the gateway. A later report belongs to the next reading.
const REPORT_TIMEOUT: Duration = Duration::from_millis(200);
/// Interval between two readings on a node without traffic metrics.
const LIMITS_INTERVAL: Duration = Duration::from_secs(2);

/// The only reader of the gateway's reports.
pub struct GatewayReader {
    socket: PathBuf,
    query: JoinSet<Report>,
    has_read: bool,
    /// The requests that were in flight at the last reading.
    pub(super) gauges: Vec<Sample>,
}

impl GatewayReader {
    /// Creates a reader for the gateway with the control socket `socket`. The gateway need not be running.
    pub fn new(socket: PathBuf) -> Self {
        Self { socket, query: JoinSet::new(), has_read: false, gauges: Vec::new() }
    }

    /// Maintains the limits record on a node without traffic metrics. Never returns.
    pub async fn record_limits(mut self) {
        loop {
            self.read().await;
            sleep(LIMITS_INTERVAL).await;
        }
    }

    /// Returns the traffic since the previous call. The first call returns none, because the traffic's age is unknown.
    pub(super) async fn read(&mut self) -> Vec<Sample> {
        if self.query.is_empty() {
            let socket = self.socket.clone();
            self.query.spawn(async move { client::report(&socket).await.unwrap_or_default() });
        }
        let Ok(Some(Ok(report))) = timeout(REPORT_TIMEOUT, self.query.join_next()).await else {
            return Vec::new();
        };
        for client in report.limited {
            CLIENT_SHARE.reached(format_args!("client {}", client.to_canonical()));
        }
        let traffic;
        [traffic, self.gauges] = samples(report.traffic);
        if std::mem::replace(&mut self.has_read, true) { traffic } else { Vec::new() }
    }
}

/// Returns the counters and the gauges of each route and task. Skips invalid series, because the gateway is untrusted.
fn samples(traffic: Vec<(Series, Counts)>) -> [Vec<Sample>; 2] {
    let mut sums = BTreeMap::<_, Counts>::new();
    for (Series { service, route, port, task, client }, mut counts) in traffic {
        counts.mark_proxied();
        let mut add = |caller: Party, target: Party, port, version, client| {
            if caller.is_valid() && target.is_valid() && client <= CLIENT_GROUPS {
                sums.entry((Edge { caller, target, port, udp: false }, version, client))
                    .or_default()
                    .add(&counts);
            }
        };
        let (service, (task, version)) = (Party::Service(service), task.unzip());
        add(Party::route(&route), service.clone(), port, version.unwrap_or(0), client);
        if let Some(task) = task {
            add(service, Party::Task(task), 0, 0, 0);
        }
    }
    let mut lists = [Vec::new(), Vec::new()];
    for ((edge, version, client), counts) in sums {
        let gauges = Counts { open: counts.open, waiting: counts.waiting, ..Counts::default() };
        for (list, counts) in lists.iter_mut().zip([Counts { open: 0, waiting: 0, ..counts }, gauges]) {
            list.extend((counts != Counts::default()).then(|| Sample {
                edge: edge.clone(),
                version,
                client,
                counts,
            }));
        }
    }
    lists
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_report_is_summed_validated_and_split_into_gauges() {
        let series = |route: &str, task: &str, client| {
            let (service, task) = ("web".to_owned(), Some((task.to_owned(), 7)));
            let counts = Counts { responses: [0, 1, 0, 0, 0], open: 2, ..Counts::default() };
            (Series { service, route: route.to_owned(), port: 80, task, client }, counts)
        };
        let report = [("a.test", "t", 1), ("a.test", "\n", 1), ("a\"", "", 1), ("a.test", "", 9)];
        let show = |Sample { edge, version, counts, .. }| {
            format!("{} {} {version} {} {}", edge.caller, edge.target, counts.response_count(), counts.open)
        };
        let lists = samples(report.map(|(route, task, client)| series(route, task, client)).into());
        assert_eq!(
            lists.map(|list| list.into_iter().map(show).collect::<Vec<_>>()),
            [["web t 0 1 0", "a.test/ web 7 2 0"], ["web t 0 0 2", "a.test/ web 7 0 4"]]
        );
    }
}

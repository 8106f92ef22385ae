//! The endpoint behind `meshctl explain`, which finds the first obstacle to a connection.
//!
//! The leader looks up the connection's route in the store. The nodes on that route then query their DNS server, check
//! their tunnels and run the eBPF network policy code (`policy::check`).

mod overlap;
mod target;
mod url;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_api::mesh::{DnsLookup, PathRoute};
use mesh_api::policy::ConnectionCheck;
use mesh_core::id::NodeId;
use mesh_core::object::{Task, TaskState};
use mesh_core::store::Store;
use mesh_dataplane::desired::{TASK_CLIENT, is_cloud_metadata};
use mesh_dataplane::policy::{Connection, Counterpart, Verdict};
use mesh_manager::node_clients::{NodeClient, RESPONSE_TIMEOUT};
use mesh_policy::Label;
use mesh_rpc::proto::{CheckConnectionRequest, DiagnosticsRequest, Document, ResolveRequest};

pub(super) use self::target::healthy;
use self::target::{Backend, Obstacle, Port, Route};
pub(super) use self::url::{lacks_certificate, node_problem};
use super::HoldQuery;
use super::paths::Directory;
use super::policy::NodeFindings;
use crate::cluster::ClusterApi;
use crate::cluster::nodes::decode;
use crate::error::ApiError;
use crate::http::extract::Params;

/// Maximum number of backends that are checked.
const BACKENDS_MAX: usize = 32;

/// Handles `GET /mesh/v1/explain`.
///
/// Checks whether a connection would succeed, and returns an array of `ConnectionCheck`. The array ends with the first
/// check that fails.
///
/// - `source`: a service, a task, or the IPv4 address of a task or of a client outside the cluster.
/// - `target`: `HOST:PORT` or `HOST:PORT/udp`. For a client outside the cluster, the host is a service or a node, and
///   the port is a published port. The target can also be the URL of a route. The source is then an IP address, or empty.
pub async fn explain(
    State(api): State<ClusterApi>,
    params: Params,
) -> Result<JsonResponse<Vec<ConnectionCheck>>, ApiError> {
    let url = Some(params.text("target")).filter(|target| target.contains("://"));
    let (host, port) = if url.is_some() { Default::default() } else { target::parse(params.text("target"))? };
    let store = api.cluster.manager()?.read().await?;
    let mut explainer = Explainer { api: &api, store: &store, host, port, checks: Vec::new() };
    let source = params.text("source");
    let result = match source.parse() {
        _ if let Some(url) = url => explainer.follow_url(source, url).await,
        Ok(address) if let Some(task) = target::task_at(&store, address) => explainer.follow_task(task).await,
        Ok(client) => explainer.follow_client(client).await,
        Err(_) => explainer.follow_task(source_task(&store, source)?).await,
    };
    match result {
        Ok(()) => {}
        Err(Stop::Error(error)) => return Err(error),
        Err(Stop::Obstacle(Obstacle { check, detail, fix })) => {
            explainer.checks.push(ConnectionCheck { check: check.to_owned(), passed: false, detail, fix });
        }
    }
    Ok(JsonResponse(explainer.checks))
}

/// Resolves `source`, which identifies a task or a service, to a starting or running task. Fails if there is no such
/// task or the task uses the host network.
fn source_task<'a>(store: &'a Store, source: &str) -> Result<&'a Arc<Task>, ApiError> {
    let is_started =
        |task: &&Arc<Task>| (TaskState::Starting..=TaskState::Running).contains(&task.status.state);
    let task = match (store.find_service(source), store.find_container(source)) {
        (Ok(service), _) => store
            .service_tasks(service.id)
            .filter(is_started)
            .min_by_key(|task| (store.down_node(task).is_some(), task.desired_state)),
        (_, Ok(task)) => Some(task).filter(is_started),
        _ => {
            return Err(ApiError::field(
                "source",
                format!("{source:?} is not a service, a task or an IPv4 address"),
            ));
        }
    };
    match task {
        None => Err(ApiError::field("source", format!("{source} is not running; see `meshctl service ps`"))),
        Some(task) if task.spec.container.options.host_network => Err(ApiError::field(
            "source",
            format!("{source} uses the host network; specify its node's address"),
        )),
        Some(task) => Ok(task),
    }
}

/// The reason why the remaining connection checks are skipped.
enum Stop {
    Obstacle(Obstacle),
    /// A check could not be run.
    Error(ApiError),
}

impl From<Obstacle> for Stop {
    fn from(obstacle: Obstacle) -> Self {
        Self::Obstacle(obstacle)
    }
}

impl From<ApiError> for Stop {
    fn from(error: ApiError) -> Self {
        Self::Error(error)
    }
}

struct Explainer<'a> {
    api: &'a ClusterApi,
    store: &'a Store,
    host: &'a str,
    port: Port,
    /// The checks that have passed so far.
    checks: Vec<ConnectionCheck>,
}

impl Explainer<'_> {
    fn pass(&mut self, check: &str, detail: String) {
        self.checks.push(ConnectionCheck {
            check: check.to_owned(),
            passed: true,
            detail,
            fix: String::new(),
        });
    }

    fn client(&self, node: Option<NodeId>) -> Result<NodeClient, ApiError> {
        let node = node.ok_or_else(|| ApiError::field("source", "the task has no node"))?;
        self.api.cluster.node_client(self.store, node, RESPONSE_TIMEOUT)
    }

    async fn follow_client(&mut self, client: Ipv4Addr) -> Result<(), Stop> {
        let route = target::of_client(self.store, client, self.host, self.port)?;
        self.check_overlap(&route, client.into())?;
        self.reach(&route, None, |backend| Counterpart::Client {
            source: client,
            requested: route.requested(backend),
        })
        .await
    }

    /// Fails if a backend of a published port routes its replies to `client` into an overlay network. Replies belong in
    /// the ingress network, so an overlap with that network affects only a few addresses.
    fn check_overlap(&mut self, route: &Route<'_>, client: IpAddr) -> Result<(), Obstacle> {
        let backends = route.backends().unwrap_or_default();
        let found = backends.iter().find_map(|it| overlap::attached_network(self.store, it.task, client));
        let Some(network) = found else { return Ok(()) };
        if !network.spec.ingress || client == network.subnet.broadcast() {
            return Err(overlap::obstacle(network, client, "so replies do not reach the client"));
        }
        let Obstacle { check, detail, fix } =
            overlap::obstacle(network, client, "so connections fail once a backend gets that address");
        self.advise(check, detail, fix);
        Ok(())
    }

    async fn follow_task(&mut self, task: &Task) -> Result<(), Stop> {
        let addresses = match self.host.parse() {
            Ok(address) => vec![address],
            Err(_) if self.host == "localhost" => vec![Ipv4Addr::LOCALHOST],
            Err(_) => self.resolve(task).await?,
        };
        if addresses[0].is_loopback() {
            let reason = format!("a connection to {} does not leave the task; specify a service", self.host);
            return Err(ApiError::field("target", reason).into());
        }
        if let Some(route) = target::in_networks(self.store, task, self.host, &addresses, self.port)? {
            let endpoint =
                |backend: &Backend<'_>| task.endpoints.iter().find(|own| own.network == backend.network);
            let caller =
                |backend: &Backend<'_>| Counterpart::Caller(endpoint(backend).map_or(0, |own| own.id.0));
            return self.reach(&route, Some(task), caller).await;
        }
        let endpoint = target::egress_endpoint(self.store, task)?;
        let is_blocked = self.store.cluster().is_some_and(|it| it.spec.labels.parsed().block_metadata);
        if is_blocked
            && let Some(address) = addresses.iter().find(|it| is_cloud_metadata(**it, self.port.number))
        {
            let detail = format!("the cluster blocks the metadata address {address} for all tasks");
            let fix = "meshctl swarm update --block-metadata=false".to_owned();
            return Err(Obstacle { check: "policy", detail, fix }.into());
        }
        target::check_ipv4(self.store, task, addresses[0])?;
        let mut verdicts = BTreeSet::new();
        for address in &addresses {
            let counterpart = Counterpart::Destination(*address);
            let connection = Connection { endpoint, counterpart, port: self.port.number, udp: self.port.udp };
            verdicts.extend(self.check(task, &connection).await?.verdicts);
        }
        let (host, name) = (self.host, task.name());
        self.pass(
            "network",
            format!(
                "{host} is outside the networks of {name}; mesh neither checks nor encrypts the route to it"
            ),
        );
        let egress = self.report_policy(task, &verdicts, &format!("{}:{}", self.host, self.port));
        // If the target is a published port on a node, continue as for a task on the backend's node that connects to
        // `requested`. The caller's node applies `mesh.allow` even if the receiving node would not recognise a task.
        if let Some((route, requested)) = target::through_node(self.store, task, addresses[0], self.port)? {
            if route.node != task.node {
                self.check_overlap(&route, requested.into())?;
            }
            self.reach(&route, None, |_| Counterpart::Client { source: TASK_CLIENT, requested }).await?;
        }
        // Report a denial of egress last, because its fix widens the policy and cannot lift the other obstacles.
        Ok(egress?)
    }

    /// Resolves the target's host name on behalf of `task`. The DNS check fails if the name has no IPv4 address.
    async fn resolve(&mut self, task: &Task) -> Result<Vec<Ipv4Addr>, Stop> {
        if let Some(address) = target::extra_host(self.store, task, self.host) {
            self.pass("dns", format!("/etc/hosts of {} maps {} to {address}", task.name(), self.host));
            return Ok(vec![address]);
        }
        let (container, name) = (task.id.to_string(), self.host.to_owned());
        let request = ResolveRequest { container, name, record_type: "A".to_owned() };
        let found: DnsLookup =
            decode(self.client(task.node)?.resolve(request).await.map_err(ApiError::from)?.get_ref())?;
        let address = |record: &String| record.rsplit(' ').next()?.parse().ok();
        let addresses: Vec<Ipv4Addr> = found.records.iter().filter_map(address).take(BACKENDS_MAX).collect();
        if addresses.is_empty() {
            return Err(target::unresolved(self.store, task, self.host, self.port, &found).into());
        }
        let shown: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        self.pass("dns", format!("{} resolves {} to {}", task.name(), self.host, shown.join(", ")));
        Ok(addresses)
    }

    /// Checks the backends of `route`, and whether the connection would wait if none listens. `caller` is the connecting
    /// task, if it is in the same network as the backends.
    async fn reach(
        &mut self,
        route: &Route<'_>,
        caller: Option<&Task>,
        counterpart: impl Fn(&Backend<'_>) -> Counterpart,
    ) -> Result<(), Stop> {
        let result = self.check_route(route, caller, counterpart).await;
        if let Err(Stop::Obstacle(Obstacle { check: "backends" | "listener", .. })) = result
            && let Some(query) = route.hold_query(caller)
            && let Some(node) = route.node.or(self.api.cluster.info().node)
            && let seconds @ 1.. = self.hold_seconds(node, query).await?
        {
            let service = &route.service;
            let detail = format!(
                "{service} is waiting for a replacement task; {} holds allowed connections for up to {seconds}s more",
                self.store.hostname(node)
            );
            let fix = format!("meshctl service ps {service}");
            return Err(Obstacle { check: ConnectionCheck::HOLD, detail, fix }.into());
        }
        result
    }

    async fn hold_seconds(&self, node: NodeId, query: HoldQuery) -> Result<u64, ApiError> {
        let json = serde_json::to_vec(&query).unwrap_or_default();
        decode(self.client(Some(node))?.hold(Document { json }).await?.get_ref())
    }

    /// Runs the path, policy and listener checks for the backends of `route`.
    async fn check_route(
        &mut self,
        route: &Route<'_>,
        caller: Option<&Task>,
        counterpart: impl Fn(&Backend<'_>) -> Counterpart,
    ) -> Result<(), Stop> {
        self.pass("network", route.description.clone());
        let backends = route.backends()?;
        let backends = &backends[..backends.len().min(BACKENDS_MAX)];
        let names: Vec<_> = backends.iter().map(|backend| backend.task.name()).collect();
        let zone = route.zone().map(|zone| format!(" (zone {zone})")).unwrap_or_default();
        self.pass("backends", names.join(", ") + &zone);
        if let Some(from) = route.node {
            self.check_paths(from, backends, route.avoids_dead_tunnels()).await?;
        } else if let Some(from) = self.api.cluster.info().node.filter(|_| route.is_forwarded) {
            self.check_paths(from, backends, route.avoids_dead_tunnels()).await?;
            if let Some(path) = self.checks.last_mut() {
                path.detail.push_str("; paths from other nodes were not checked (specify NODE:PORT)");
            }
        }
        let mut findings = Vec::new();
        for backend in backends {
            let counterpart = counterpart(backend);
            let connection = Connection {
                endpoint: backend.endpoint,
                counterpart,
                port: route.port.number,
                udp: route.port.udp,
            };
            findings.push((backend, counterpart, self.check(backend.task, &connection).await?));
        }
        let services: BTreeSet<_> = backends.iter().map(|backend| backend.task.service).collect();
        for service in services {
            let own: Vec<_> =
                findings.iter().filter(|(backend, ..)| backend.task.service == service).collect();
            let verdicts = own.iter().flat_map(|(.., found)| found.verdicts.clone()).collect();
            let peer = match (caller, own[0].1) {
                (Some(caller), _)
                    if caller.spec.container.labels.contains_key(mesh_core::label::ATTACHMENT) =>
                {
                    String::new()
                }
                (Some(caller), _) => format!("/{}:{}", caller.service_name, route.port),
                (
                    None,
                    Counterpart::Client { source: TASK_CLIENT, requested: source }
                    | Counterpart::Client { source, .. },
                ) => format!("{source}:{}", route.port),
                (None, _) => String::new(),
            };
            self.report_policy(own[0].0.task, &verdicts, &peer)?;
        }
        for (backend, _, found) in &findings {
            target::check_listener(backend, route.port, &found.listeners)?;
        }
        self.pass("listener", format!("every backend listens on port {}", route.port));
        Ok(())
    }

    /// Checks the tunnels from the node `from` to the nodes of `backends`, by running that node's diagnostics.
    /// With `has_failover`, a dead encrypted tunnel is an obstacle only if no backend remains.
    async fn check_paths(
        &mut self,
        from: NodeId,
        backends: &[Backend<'_>],
        has_failover: bool,
    ) -> Result<(), Stop> {
        let remote: Vec<_> = backends.iter().filter(|backend| backend.task.node != Some(from)).collect();
        let here = self.store.hostname(from);
        if remote.is_empty() {
            self.pass("path", format!("all backends run on {here}"));
            return Ok(());
        }
        let response = self.client(Some(from))?.diagnostics(DiagnosticsRequest::default()).await;
        let mut report: mesh_problems::NodeReport = decode(response.map_err(ApiError::from)?.get_ref())?;
        let (directory, mut notes, mut remaining) =
            (Directory::of(self.store), BTreeSet::new(), backends.len());
        for backend in remote {
            let Some(node) = backend.task.node.and_then(|node| self.store.node(node)) else { continue };
            let (there, number) = (&node.description.hostname, node.status.number().to_string());
            let unchecked = format!("{here} cannot check its path to {there}");
            let Some(path) = report.paths.iter_mut().find(|path| path.address == number) else {
                notes.insert(unchecked);
                continue;
            };
            directory.name(path);
            let is_encrypted = path.encrypts_all == Some(true)
                || self.store.is_always_encrypted(backend.task, backend.network);
            let works = match path.route {
                _ if is_encrypted => path.encrypted,
                PathRoute::Unknown if path.encrypts_all.is_some() => None,
                _ => Some(path.round_trip != 0),
            };
            let problems = path.problems.join("; ");
            notes.insert(match works {
                None => unchecked,
                Some(true) => format!(
                    "{here} reaches {there} ({}, {}){}{problems}",
                    if path.route == PathRoute::Relayed { path.route_text() } else { "direct".to_owned() },
                    if is_encrypted { "encrypted" } else { "not encrypted" },
                    if problems.is_empty() { "" } else { ", but " }
                ),
                Some(false) if is_encrypted && has_failover && remaining > 1 => {
                    remaining -= 1;
                    format!("{here} avoids {there}: {problems}")
                }
                Some(false) => {
                    let detail = format!("{here} cannot reach {there}: {problems}");
                    return Err(Obstacle { check: "path", detail, fix: "meshctl doctor".to_owned() }.into());
                }
            });
        }
        self.pass("path", Vec::from_iter(notes).join("; "));
        Ok(())
    }

    async fn check(&self, task: &Task, connection: &Connection) -> Result<NodeFindings, ApiError> {
        let connection = Some(Document { json: serde_json::to_vec(connection).unwrap_or_default() });
        let request = CheckConnectionRequest { container: task.id.to_string(), connection };
        decode(self.client(task.node)?.check_connection(request).await?.get_ref())
    }

    /// Records the result of the network policy check for `task`. Fails if one of `verdicts` is a denial. `rule` is the
    /// rule that would allow the connection, or empty if the caller is a standalone container.
    fn report_policy(
        &mut self,
        task: &Task,
        verdicts: &BTreeSet<(Label, Verdict)>,
        rule: &str,
    ) -> Result<(), Obstacle> {
        let service = &task.service_name;
        let mut notes = Vec::new();
        for (label, verdict) in verdicts {
            let key = label.key();
            match verdict {
                Verdict::Denied => return Err(target::denial(self.store, task, *label, rule)),
                Verdict::Unrestricted => {}
                Verdict::SameService => {
                    notes.push(format!("the tasks of {service} may connect to each other"));
                }
                Verdict::Allowed(rule) => notes.push(format!("{key} of {service} has the rule {rule}")),
                Verdict::Audited => {
                    notes.push(format!("{key} of {service} has no matching rule, but is only audited"));
                }
            }
        }
        self.pass(
            "policy",
            if notes.is_empty() { format!("no rule of {service} applies") } else { notes.join("; ") },
        );
        Ok(())
    }
}

//! Checks the path, the network policy and the listener of each backend that a node has applied.
//!
//! A step fails only if it fails for every backend that is left. Otherwise the next step continues with the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures_util::future::join_all;
use mesh_api::human::host_port;
use mesh_api::mesh::{PathRoute, PeerPath};
use mesh_api::policy::{CheckStatus, ConnectionCheck};
use mesh_core::features::encryption;
use mesh_core::store::{Key, Store};
use mesh_dataplane::policy::{Connection, Counterpart, Verdict};
use mesh_manager::node_clients::NodeClient;
use mesh_model::id::NetworkId;
use mesh_model::label::{ATTACHMENT, TRANSLATE_IPV6};
use mesh_model::object::{Health, Task, TaskEndpoint};
use mesh_model::port::Protocol;
use mesh_node_service::network::backends::NodeBackends;
use mesh_node_service::network::policy::NodeFindings;
use mesh_node_service::wire::encode;
use mesh_policy::Label;
use mesh_problems::NodeReport;
use mesh_problems::paths::Directory;
use mesh_rpc::proto::{CheckConnectionRequest, DiagnosticsRequest};
use mesh_runtime::sockets::is_ipv4_only;

use super::history::Path;
use super::target::{self, Caller, Port, Route, TASK_CLIENT};
use super::{BACKENDS_MAX, Explainer, Stop, TEST_TIMEOUT, finding, obstacle, passed, response, unchecked};
use crate::cluster::nodes::query;
use crate::observe::backends::{self, LOOKUP_TIMEOUT};
use crate::observe::traffic;

/// Maximum number of different findings in one line.
const DETAILS_MAX: usize = 4;

/// A task that receives the connection.
struct Backend<'a> {
    task: &'a Task,
    endpoint: &'a TaskEndpoint,
    port: Port,
}

impl<'a> Backend<'a> {
    /// Returns the task that has `address` in `network`.
    fn at(store: &'a Store, route: &Route<'_>, network: NetworkId, address: IpAddr) -> Option<Self> {
        let Key::Task(id) = store.address_owner(network, address)? else {
            return None;
        };
        let task = store.task(id)?;
        let protocol = if route.port.udp {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };
        let number = match route.caller {
            Caller::Task(_) => route.port.number,
            _ => route
                .service
                .release
                .former_targets
                .port(task.spec_version, protocol, route.port.number),
        };
        let endpoint = task
            .endpoints
            .iter()
            .find(|endpoint| endpoint.network == network)?;
        Some(Self {
            task,
            endpoint,
            port: Port { number, ..route.port },
        })
    }

    fn connection(&self, caller: Caller<'_>) -> Connection {
        let counterpart = match caller {
            Caller::Task(source) => source.endpoint(self.endpoint.network).map_or_else(
                || Counterpart::service(&source.service_name),
                |own| Counterpart::Caller(own.id.0),
            ),
            Caller::Client { source, requested } => Counterpart::Client { source, requested },
            Caller::Gateway(endpoint) => Counterpart::Caller(endpoint),
        };
        Connection {
            endpoint: self.endpoint.id.0,
            counterpart,
            port: self.port.number,
            udp: self.port.udp,
        }
    }
}

impl<'a> Explainer<'a> {
    /// Checks the backends of `route`, and whether the connection would wait if none accepts it.
    pub(super) async fn reach(&mut self, route: &Route<'_>) -> Result<(), Stop> {
        self.pass("network", route.description.clone());
        self.path = Path::of_route(self.store, route, self.port).or(self.path.take());
        let frontends: Vec<_> = route
            .frontends
            .iter()
            .map(|(frontend, _)| frontend.clone())
            .collect();
        let applied = backends::of_node(&*self.api.cluster, self.store, route.node, &frontends).await;
        let applied = applied.map_err(|error| self.aborted("backends", route.node, &error))?;
        let Err(last) = self.check_backends(route, &applied).await else {
            return Ok(());
        };
        let seconds = applied
            .frontends
            .iter()
            .map(|it| it.hold_seconds)
            .max()
            .unwrap_or(0);
        let is_own = matches!(route.caller, Caller::Task(source) if source.service == route.service.id);
        if seconds == 0 || is_own || route.port.udp || !matches!(last.check.as_str(), "backends" | "listener")
        {
            return Err(last.into());
        }
        let (service, node) = (&route.service.spec.name, self.store.hostname(route.node));
        let detail = format!(
            "{service} is waiting for a replacement task; {node} holds allowed connections for up to {seconds}s more"
        );
        Err(finding(
            CheckStatus::Held,
            "hold",
            detail,
            format!("meshctl service ps {service}"),
        )
        .into())
    }

    async fn check_backends(
        &mut self,
        route: &Route<'_>,
        applied: &NodeBackends,
    ) -> Result<(), ConnectionCheck> {
        let is_proxied = applied.frontends.iter().all(|it| it.is_proxied);
        let mut backends = self.list_backends(route, applied)?;
        if route.other_nodes.is_none() || !matches!(route.caller, Caller::Task(_)) {
            let paths = self.check_paths(route, &backends, &applied.reachable_nodes).await;
            self.checks.extend(combine(&mut backends, paths, is_proxied)?);
        }
        self.checks
            .extend(route.other_nodes.clone().map(|reason| unchecked("path", reason)));

        let inspect = |backend: &Backend<'a>| self.inspect(backend.task, backend.connection(route.caller));
        let found = join_all(backends.iter().map(inspect)).await;
        let mut backends: Vec<_> = backends.into_iter().zip(found).collect();
        let verdicts = backends.iter().map(|(backend, found)| match found {
            Ok(found) => self.judge_policy(route.caller, backend, found),
            Err(reason) => unchecked("policy", reason.clone()),
        });
        let verdicts = verdicts.collect();
        let policy = combine(&mut backends, verdicts, is_proxied)?;
        // The policy between the gateway and the tasks is generated, so its rules would mean nothing to the user.
        let is_generated = matches!(route.caller, Caller::Gateway(_));
        self.checks.extend(
            policy
                .into_iter()
                .filter(|it| !is_generated || it.check != "policy"),
        );

        let listeners = backends.iter().map(|(backend, found)| match found {
            Ok(found) => {
                ipv6_obstacle(route, backend, found).unwrap_or_else(|| listener_finding(backend, found))
            }
            Err(reason) => unchecked("listener", reason.clone()),
        });
        let listeners = listeners.collect();
        let mut listeners = combine(&mut backends, listeners, is_proxied)?;
        if let [
            ConnectionCheck {
                status: CheckStatus::Ok,
                detail,
                ..
            },
        ] = &mut listeners[..]
            && backends.iter().all(|(backend, _)| backend.port == route.port)
        {
            *detail = format!("every backend listens on port {}", route.port);
        }
        let (service, Port { number, udp }) = (route.service.spec.name.as_str(), route.port);
        let counts = traffic::to_port(self.api, &self.owner, self.store, service, (number, udp)).await;
        let is_healthy = backends.iter().all(|(backend, _)| {
            let health = backend.task.status.container.as_ref().map(|it| it.health);
            health == Some(Health::Healthy) && self.store.down_node(backend.task).is_none()
        });
        self.checks.push(
            match backends.iter().find(|(backend, _)| backend.task.is_last_resort()) {
                Some((backend, _)) => response::last_resort(service, &backend.task.name()),
                None => response::judge(service, &counts, is_healthy),
            },
        );
        self.checks.extend(listeners);
        Ok(())
    }

    /// Records the backends in `applied`, and returns those to check. Fails if there is none.
    fn list_backends(
        &mut self,
        route: &Route<'_>,
        applied: &NodeBackends,
    ) -> Result<Vec<Backend<'a>>, ConnectionCheck> {
        let (mut used, mut reserve) = (BTreeSet::new(), BTreeSet::new());
        for (found, (_, network)) in applied.frontends.iter().zip(&route.frontends) {
            used.extend(found.addresses.iter().map(|address| (*network, *address)));
            reserve.extend(found.reserve.iter().map(|address| (*network, *address)));
        }
        let (total, node) = (used.len() + reserve.len(), self.store.hostname(route.node));
        if total == 0 {
            return Err(target::no_backends(route.service.spec.name.as_str()));
        }
        let find = |addresses: BTreeSet<_>, limit| {
            let found = addresses
                .into_iter()
                .filter_map(|(network, at)| Backend::at(self.store, route, network, at));
            found.take(limit).collect::<Vec<_>>()
        };
        let mut backends = find(used, BACKENDS_MAX);
        let reserve = find(reserve, BACKENDS_MAX - backends.len());
        let names: Vec<_> = backends.iter().map(|backend| backend.task.name()).collect();
        let retries = if reserve.is_empty() {
            String::new()
        } else {
            format!(", and {} more for retries", reserve.len())
        };
        backends.extend(reserve);
        if backends.is_empty() {
            let detail = format!("{node} still uses tasks that have ended");
            return Err(obstacle("backends", detail, "meshctl doctor"));
        }
        let unused = if total == backends.len() {
            describe_unused(self.store, route, &backends)
        } else {
            None
        };
        self.pass(
            "backends",
            format!(
                "{node} uses {}{retries}{}",
                names.join(", "),
                unused.unwrap_or_default()
            ),
        );
        if let left @ 1.. = total - backends.len() {
            self.checks
                .push(unchecked("backends", format!("{left} of the {total} backends")));
        }
        Ok(backends)
    }

    /// Checks the tunnel from the route's node to each of `backends`, by running that node's diagnostics. `reachable`
    /// holds the numbers of the nodes that reply to its liveness probes.
    async fn check_paths(
        &self,
        route: &Route<'_>,
        backends: &[Backend<'_>],
        reachable: &BTreeSet<IpAddr>,
    ) -> Vec<ConnectionCheck> {
        let (store, from, here) = (self.store, route.node, self.store.hostname(route.node));
        if backends.iter().all(|backend| backend.task.node == Some(from)) {
            return vec![passed("path", format!("all backends run on {here}")); backends.len()];
        }
        let send =
            |mut client: NodeClient| async move { client.diagnostics(DiagnosticsRequest::default()).await };
        let mut report: NodeReport = match query(&*self.api.cluster, store, from, TEST_TIMEOUT, send).await {
            Ok(report) => report,
            Err(error) => return vec![unchecked("path", self.cannot_query(from, &error)); backends.len()],
        };
        let directory = Directory::of(store);
        for path in &mut report.paths {
            directory.name(path);
        }
        let check = |backend: &Backend<'_>| {
            let Some(node) = backend
                .task
                .node
                .filter(|node| *node != from)
                .and_then(|node| store.node(node))
            else {
                return passed("path", format!("{here} has a local backend"));
            };
            let number = node.status.number();
            let path = report
                .paths
                .iter()
                .find(|path| path.address == number.to_string());
            let path = PeerPath {
                peer: node.description.hostname.clone(),
                ..path.cloned().unwrap_or_default()
            };
            let is_encrypted = encryption::is_always_encrypted(store, backend.task, backend.endpoint.network);
            path_finding(&here, &path, is_encrypted, reachable.contains(&number))
        };
        backends.iter().map(check).collect()
    }

    /// Has the node of `task` check `connection`. Fails with the reason why the node did not.
    pub(super) async fn inspect(&self, task: &Task, connection: Connection) -> Result<NodeFindings, String> {
        let node = task.node.ok_or_else(|| format!("{} has no node", task.name()))?;
        let request = CheckConnectionRequest {
            container: task.id.to_string(),
            connection: Some(encode(&connection)),
        };
        let send = |mut client: NodeClient| async move { client.check_connection(request).await };
        let found = query(&*self.api.cluster, self.store, node, LOOKUP_TIMEOUT, send).await;
        found.map_err(|error| self.cannot_query(node, &error))
    }

    fn judge_policy(
        &self,
        caller: Caller<'_>,
        backend: &Backend<'_>,
        found: &NodeFindings,
    ) -> ConnectionCheck {
        let rule = match caller {
            Caller::Gateway(_)
                if found
                    .verdicts
                    .iter()
                    .any(|(_, verdict)| *verdict == Verdict::Denied) =>
            {
                let detail = format!("the node of {} has not applied the route", backend.task.name());
                return obstacle("route", detail, "meshctl doctor");
            }
            Caller::Gateway(_) => String::new(),
            Caller::Task(source) if source.spec.container.labels.contains_key(ATTACHMENT) => String::new(),
            Caller::Task(source) => format!("/{}:{}", source.service_name, backend.port),
            Caller::Client {
                source: TASK_CLIENT,
                requested: source,
            }
            | Caller::Client { source, .. } => host_port(&source.to_string(), backend.port),
        };
        policy_finding(self.store, backend.task, &found.verdicts, &rule)
    }
}

/// Names the nodes that have a ready task but none of the applied `backends`, and the zone to which the backends are confined.
fn describe_unused(store: &Store, route: &Route<'_>, backends: &[Backend<'_>]) -> Option<String> {
    let ready = store
        .service_tasks(route.service.id)
        .filter(|task| task.accepts_connections());
    let unused = ready
        .filter_map(|task| task.node)
        .filter(|node| backends.iter().all(|it| it.task.node != Some(*node)));
    let names: BTreeSet<_> = unused.map(|node| store.hostname(node)).collect();
    // A port in host mode never leads to another node.
    if names.is_empty() || !route.service.endpoint.host_ports().is_empty() {
        return None;
    }
    let zone_of = |node| store.node(node)?.spec.labels.parsed().zone.as_ref();
    let zone = zone_of(route.node).filter(|own| {
        backends
            .iter()
            .all(|it| it.task.node.and_then(zone_of) == Some(own))
    });
    let zone = zone.map_or_default(|zone| format!(" (zone {zone})"));
    Some(format!(
        "{zone}; {} avoids {}",
        store.hostname(route.node),
        Vec::from_iter(names).join(", ")
    ))
}

/// Merges the `findings` of one step, one for each of `backends`, into one check per status. Removes the backends for
/// which the step has failed. Fails if no backend is left. With `is_proxied`, the other backends get the requests.
fn combine<T>(
    backends: &mut Vec<T>,
    mut findings: Vec<ConnectionCheck>,
    is_proxied: bool,
) -> Result<Vec<ConnectionCheck>, ConnectionCheck> {
    let mut statuses = findings.iter().map(|it| it.status);
    backends.retain(|_| statuses.next() != Some(CheckStatus::Failed));
    if backends.is_empty() {
        return Err(findings.swap_remove(0));
    }
    let mut groups = BTreeMap::<_, (ConnectionCheck, BTreeSet<String>)>::new();
    for found in findings {
        let detail = found.detail.clone();
        groups
            .entry(found.status)
            .or_insert((found, BTreeSet::new()))
            .1
            .insert(detail);
    }
    let merge = |(first, details): (ConnectionCheck, BTreeSet<String>)| {
        let more = (details.len() > DETAILS_MAX).then(|| format!("and {} more", details.len() - DETAILS_MAX));
        let (status, effect) = match first.status {
            CheckStatus::Failed if is_proxied => (CheckStatus::Note, Some("the proxy tries other tasks")),
            CheckStatus::Failed => (
                CheckStatus::Degraded,
                Some("only connections to the other backends can succeed"),
            ),
            status => (status, None),
        };
        let parts = details
            .into_iter()
            .take(DETAILS_MAX)
            .chain(more)
            .chain(effect.map(str::to_owned));
        ConnectionCheck {
            status,
            detail: parts.collect::<Vec<_>>().join("; "),
            ..first
        }
    };
    Ok(groups.into_values().map(merge).collect())
}

/// Judges the `path` from the node `here` to a backend. `is_encrypted` is whether the backend's network is encrypted.
fn path_finding(here: &str, path: &PeerPath, is_encrypted: bool, replies_to_probes: bool) -> ConnectionCheck {
    let is_encrypted = is_encrypted || path.encrypts_all == Some(true);
    let works = match path.route {
        _ if is_encrypted => path.encrypted,
        PathRoute::Unknown => None,
        _ => Some(path.round_trip != 0),
    };
    let (there, problems) = (&path.peer, path.problems.join("; "));
    match works {
        None => unchecked("path", format!("{here} cannot test its path to {there}")),
        Some(true) => {
            let route = if path.route == PathRoute::Relayed {
                path.route_text()
            } else {
                "direct".to_owned()
            };
            let encryption = if is_encrypted {
                "encrypted"
            } else {
                "not encrypted"
            };
            let detail = format!("{here} reaches {there} ({route}, {encryption})");
            if problems.is_empty() {
                passed("path", detail)
            } else {
                finding(
                    CheckStatus::Note,
                    "path",
                    format!("{detail}, but {problems}"),
                    "meshctl doctor",
                )
            }
        }
        // Most VXLAN packets bypass a host firewall, but the test does not. It cannot tell where the port is blocked.
        Some(false) if !is_encrypted && replies_to_probes => {
            let detail = format!(
                "{here} to {there}: {problems}; a node's own firewall blocks some traffic, and any other blocks all"
            );
            finding(CheckStatus::Degraded, "path", detail, "meshctl doctor")
        }
        Some(false) => obstacle(
            "path",
            format!("{here} cannot reach {there}: {problems}"),
            "meshctl doctor",
        ),
    }
}

/// Describes the `verdicts` of the network policy of `task`. `rule` is the rule that would allow the connection, or is
/// empty if the caller is a standalone container.
pub fn policy_finding(
    store: &Store,
    task: &Task,
    verdicts: &[(Label, Verdict)],
    rule: &str,
) -> ConnectionCheck {
    let (service, mut notes) = (task.service_name.to_string(), Vec::new());
    for (label, verdict) in verdicts {
        let key = label.key();
        notes.push(match verdict {
            Verdict::Denied => return target::denial(store, task.service, &service, *label, rule),
            Verdict::Unrestricted => continue,
            Verdict::SameService => format!("the tasks of {service} may connect to each other"),
            Verdict::Allowed(rule) => format!("{key} of {service} has the rule {rule}"),
            Verdict::Audited => format!("{key} of {service} has no matching rule, but is only audited"),
        });
    }
    passed(
        "policy",
        if notes.is_empty() {
            format!("no rule of {service} applies")
        } else {
            notes.join("; ")
        },
    )
}

/// Returns the reason why `backend` refuses the caller of `route`, if that is because the caller uses IPv6.
fn ipv6_obstacle(route: &Route<'_>, backend: &Backend<'_>, found: &NodeFindings) -> Option<ConnectionCheck> {
    let is_ipv6 = matches!(
        route.caller,
        Caller::Client {
            requested: IpAddr::V6(_),
            ..
        }
    );
    if !is_ipv6 || route.service.spec.labels.parsed().translates_ipv6 {
        return None;
    }
    let (name, port) = (backend.task.name(), backend.port);
    let translate = format!(
        "meshctl service update --label-add {TRANSLATE_IPV6}=on {}",
        route.service.spec.name
    );
    let addresses = found
        .listeners
        .iter()
        .filter(|(_, number)| *number == port.number)
        .map(|(at, _)| *at);
    if !found.has_ipv6 {
        let detail = format!("{name} has no IPv6 address, because of its sysctls or an MTU below 1280");
        return Some(obstacle("listener", detail, translate));
    }
    is_ipv4_only(addresses).then(|| {
        let detail = format!("{name} listens only on IPv4 at port {port}");
        obstacle(
            "listener",
            detail,
            format!("make the program listen on [::], or run `{translate}`"),
        )
    })
}

/// Checks that one of the task's sockets accepts connections at the backend's address and port.
fn listener_finding(backend: &Backend<'_>, found: &NodeFindings) -> ConnectionCheck {
    let (name, port) = (backend.task.name(), backend.port);
    let logs = format!("meshctl service logs {}", backend.task.service_name);
    let mut addresses = found
        .listeners
        .iter()
        .filter(|(_, number)| *number == port.number)
        .map(|(at, _)| *at);
    if addresses
        .clone()
        .any(|at| at.is_unspecified() || at.to_canonical() == backend.endpoint.address)
    {
        let listens = format!("{name} listens on port {port}");
        return match found.overflows {
            _ if port.udp => passed("listener", listens),
            _ if found.is_queue_full => obstacle(
                "listener",
                format!("{listens}, but its listen queue is full, so it drops connections"),
                logs,
            ),
            Some(0) => passed("listener", listens),
            Some(count) => finding(
                CheckStatus::Note,
                "listener",
                format!("{listens}, but its listen queues have overflowed {count} times since it started"),
                "add replicas, or raise the program's listen backlog",
            ),
            None => unchecked(
                "listener",
                format!("{listens}, but its listen overflows cannot be read"),
            ),
        };
    }
    if let Some(at) = addresses.next() {
        let detail = format!("{name} listens on port {port} only at {at}");
        return obstacle("listener", detail, "make the program listen on 0.0.0.0");
    }
    let others = found.listeners.iter().filter(|(at, _)| !at.is_loopback());
    let mut others: Vec<_> = others.map(|(_, number)| number.to_string()).collect();
    others.dedup();
    let fix = if others.is_empty() {
        logs
    } else {
        format!("use one of its ports as the target port: {}", others.join(", "))
    };
    obstacle("listener", format!("{name} does not listen on port {port}"), fix)
}

#[cfg(test)]
mod tests {
    use CheckStatus::{Degraded, Failed, NotChecked, Note};

    use super::*;

    #[test]
    fn step_fails_only_if_no_backend_is_left() {
        let combined = |statuses: &[CheckStatus], is_proxied| {
            let mut backends = (0..statuses.len()).collect::<Vec<_>>();
            let findings = statuses
                .iter()
                .map(|status| finding(*status, "path", String::new(), ""))
                .collect();
            let checks = combine(&mut backends, findings, is_proxied).unwrap_or_else(|last| vec![last]);
            (checks.iter().map(|it| it.status).collect::<Vec<_>>(), backends)
        };
        let ok = CheckStatus::Ok;
        assert_eq!(combined(&[ok, ok], false), (vec![ok], vec![0, 1]));
        assert_eq!(combined(&[Failed, Failed], true), (vec![Failed], vec![]));
        assert_eq!(combined(&[Failed, ok], false), (vec![ok, Degraded], vec![1]));
        assert_eq!(combined(&[Failed, ok], true), (vec![ok, Note], vec![1]));
        assert_eq!(
            combined(&[NotChecked, Failed], false),
            (vec![Degraded, NotChecked], vec![0])
        );
    }

    #[test]
    fn blocked_vxlan_port_fails_only_without_probes() {
        let blocked = PeerPath {
            route: PathRoute::Unreachable,
            encrypted: Some(false),
            ..PeerPath::default()
        };
        let status = |path, is_encrypted, replies| path_finding("n1", path, is_encrypted, replies).status;
        assert_eq!(status(&blocked, false, true), Degraded);
        assert_eq!(status(&blocked, false, false), Failed);
        assert_eq!(status(&blocked, true, true), Failed);
        assert_eq!(status(&PeerPath::default(), false, true), NotChecked);
    }
}

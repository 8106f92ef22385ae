//! Renders the periodically refreshed parts of the dashboard's service, edge and node pages.

use maud::{Html, html};
use mesh_api::engine::frames::{Decoder, FrameKind};
use mesh_api::engine::node::Node;
use mesh_api::engine::service::{NAMESPACE_LABEL, Service, TaskSpec};
use mesh_api::engine::task::{Task, TaskCondition};
use mesh_api::human::{host_port, printable, short_task_name};
use mesh_api::label::Scheme;
use mesh_api::map::{ClusterUsage, EdgeRequests, MapEdge, ServiceMap};
use mesh_api::mesh::{PathRoute, PeerPath, Rollout, Vip};
use mesh_api::percent_encode;
use mesh_api::policy::{CheckStatus, ConnectionCheck};
use mesh_api::status::{NodePaths, Status, SubjectKind};

use super::network::flow_table;
use super::problems;
use super::widgets::{
    self, Query, age, badge, bytes, edge_query, empty, meter, optional, table, text, tile, update_state,
};
use crate::summary::{self, Health, Summary, duration, outcomes, percent, request_cells};
use crate::{Daemon, filters};

/// Maximum number of tasks, backends or log lines in a panel. The flow table shows a third as many rows.
const ROWS_MAX: usize = 50;
/// Maximum number of characters to show per log line.
const LINE_MAX: usize = 1000;
/// The source address that represents an external client in `meshctl explain`. RFC 5737 reserves it for documentation.
const EXAMPLE_CLIENT: &str = "203.0.113.7";

/// Returns the service `name` with its task counts.
async fn find_service(daemon: &Daemon, name: &str) -> Result<Service, String> {
    let found: Vec<Service> = daemon
        .get(&format!("/services?status=true&{}", filters(&[("name", name)])))
        .await?;
    found
        .into_iter()
        .find(|service| service.spec.name == name)
        .ok_or_else(|| format!("The service {name} does not exist."))
}

/// Returns an image reference without its digest.
fn image(spec: &TaskSpec) -> &str {
    spec.container_spec
        .as_ref()
        .and_then(|container| container.image.split('@').next())
        .unwrap_or_default()
}

/// Renders a service's key facts and the progress of its update.
pub async fn service(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let (service, problems) =
        tokio::try_join!(find_service(daemon, query.get("name")), problems::fetch(daemon))?;
    let (health, count) = problems::of_service(&problems, &service);
    let subject = SubjectKind::Service.named(&service.spec.name);
    let own = problems
        .iter()
        .filter(|problem| problem.with_consequences().any(|it| it.subject == subject));
    let ports = service
        .endpoint
        .ports
        .iter()
        .map(|it| format!("{} → {}/{}", it.published_port, it.target_port, it.protocol));
    let ports = Some(
        ports
            .chain(service.spec.describe_routes())
            .collect::<Vec<_>>()
            .join(", "),
    )
    .filter(|ports| !ports.is_empty());
    let mut update = html! {};
    if let Some(status) = &service.update_status {
        let state = update_state(&service);
        let rollout: Rollout = daemon
            .get(&format!("/mesh/v1/services/{}/rollout", service.id))
            .await?;
        let done = rollout.replicas.iter().filter(|it| it.is_ready).count();
        let desired = service
            .service_status
            .as_ref()
            .map_or(0, |status| status.desired_tasks);
        let name = state.unwrap_or(if status.state == "completed" {
            "completed"
        } else {
            "rolled back"
        });
        update = html! {
            section.card {
                h2 { "Update " (badge(health, name)) }
                @if state.is_some() { p.progress { progress value=(done) max=(desired) {} span { (done) " of " (desired) " tasks" } } }
                p { (status.message) }
                @if !status.canary_analysis.is_empty() && status.reason.is_none() {
                    p { "Canary analysis " (status.canary_analysis) }
                }
            }
        };
    }
    Ok(html! {
        div { (problems::card(own, &[])) }
        dl.tiles.facts {
            (tile("Tasks", &badge(health, &count)))
            @if let Some(schedule) = &service.schedule_status {
                @let now = jiff::Timestamp::now().as_second();
                (tile("Next run", &text(schedule.describe_next(now))))
                (tile("Last run", &text(schedule.describe_last(now))))
            }
            (tile("Stack", &text(service.spec.labels.get(NAMESPACE_LABEL).map_or("none", String::as_str))))
            (tile("Image", &text(image(&service.spec.task_template))))
            (tile("Published ports", &text(ports.as_deref().unwrap_or("none"))))
        }
        (update)
    })
}

/// Returns the colour and the label for the condition of `task`.
fn task_badge(task: &Task) -> (Health, &str) {
    let state = task.status.state.as_str();
    let check = task
        .status
        .container_status
        .as_ref()
        .map_or("", |container| container.health.as_str());
    match task.status.condition.unwrap_or(TaskCondition::Unknown) {
        TaskCondition::Serving | TaskCondition::Finished => (Health::Good, state),
        TaskCondition::Unconfirmed => (Health::Unknown, "unknown"),
        TaskCondition::Waiting if check == "failing" => (Health::Degraded, check),
        TaskCondition::Stopping if check == "unhealthy" => (Health::Failing, check),
        TaskCondition::Stopping if state == "running" => (Health::Unknown, "replaced"),
        TaskCondition::Stopped if state == "orphaned" => (Health::Failing, state),
        TaskCondition::Stopped if !task.status.err.is_empty() => (Health::Degraded, state),
        TaskCondition::Failed => (Health::Failing, state),
        TaskCondition::Starting
        | TaskCondition::Waiting
        | TaskCondition::Stopping
        | TaskCondition::Stopped
        | TaskCondition::Unknown => (Health::Unknown, state),
    }
}

/// Renders a table of a service's tasks. Tasks whose desired state is `running` come first.
pub async fn tasks(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let paths = (
        query.service_map_path(),
        format!("/mesh/v1/usage?service={}", percent_encode(query.get("name"))),
    );
    let (tasks, map, usage) = tokio::join!(
        daemon.tasks_with_nodes(query.get("name")),
        daemon.get(&paths.0),
        daemon.get(&paths.1)
    );
    let (tasks, map, usage): (_, ServiceMap, ClusterUsage) =
        (tasks?, map.unwrap_or_default(), usage.unwrap_or_default());
    let row = |(task, node): &(Task, String)| {
        let (health, state) = task_badge(task);
        let state = html! { (badge(health, state)) " " (age(&task.status.timestamp)) @if !task.status.err.is_empty() { div.detail { (task.status.err) } } };
        let name = html! { (short_task_name(&task.name)) div.detail { (format!("{:.12}", task.id)) } };
        let traffic = map.tasks.iter().find(|it| it.task == task.name);
        let used = usage
            .nodes
            .iter()
            .flat_map(|node| &node.tasks)
            .find(|it| it.id == task.id);
        let [requests, open, cpu, memory, disk] = [
            optional(traffic.and_then(|it| it.requests)),
            optional(traffic.map(|it| format!("{} open, {} new", it.open, it.opened))),
            optional(used.map(|it| percent(it.cpus))),
            optional(used.map(|it| bytes(it.memory.used))),
            optional(used.map(|it| bytes(it.disk_bytes))),
        ]
        .map(|cell| {
            if task.status.state == "running" {
                cell
            } else {
                text("")
            }
        });
        [
            name,
            text(node),
            text(image(&task.spec)),
            state,
            requests,
            open,
            cpu,
            memory,
            disk,
        ]
    };
    Ok(html! {
        div { @for skew in &map.skews { p.notice.degraded { "This service has " (skew.message) "." } } }
        @if tasks.is_empty() { (empty("The service has no tasks.")) }
        @else { (table(["Task", "Node", "Image", "State", "Requests", "Connections", "CPU", "Memory", "Disk I/O"], tasks.iter().take(ROWS_MAX).map(row))) }
        @if tasks.len() > ROWS_MAX { p.empty { (tasks.len() - ROWS_MAX) " more tasks are not shown." } }
    })
}

/// Renders the statuses and latencies of a service's proxied requests by task and by method.
pub async fn requests(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let map: ServiceMap = daemon.get(&query.service_map_path()).await?;
    let row = |kind: &str, name: &str, requests: &EdgeRequests| {
        let [p50, p99, outcomes] = request_cells(Some(requests)).map(text);
        [
            html! { (name) " " span.detail { (kind) } },
            text(requests.total),
            p50,
            p99,
            outcomes,
        ]
    };
    let tasks = map
        .tasks
        .iter()
        .filter_map(|it| Some(row("task", short_task_name(&it.task), it.outcomes.as_ref()?)));
    let methods = map
        .methods
        .iter()
        .map(|it| row("method", &it.method, &it.outcomes));
    let rows: Vec<_> = tasks.take(ROWS_MAX).chain(methods).collect();
    Ok(html! {
        @if rows.is_empty() { (empty("No request has used a route or a port with --protocol in this period.")) }
        @else { (table(["Name", "Requests", "p50", "p99", "Outcomes"], rows)) }
        @if map.tasks.len() > ROWS_MAX { p.empty { code { "meshctl map --tasks" } " lists all tasks." } }
    })
}

/// Renders a service's VIPs and published ports with their backends.
///
/// The connected node knows the backends of a VIP only if the node is attached to the VIP's network. For other VIPs,
/// the service's running tasks are listed instead.
pub async fn addresses(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let service = find_service(daemon, query.get("name")).await?;
    let (vips, tasks): (Vec<Vip>, _) =
        tokio::try_join!(daemon.get("/mesh/v1/vips"), daemon.tasks(&service.id))?;
    let without_prefix = |address: &str| address.split('/').next().unwrap_or_default().to_owned();
    let backends = |vip: &Vip| {
        vip.backends
            .iter()
            .map(|it| (it.address.clone(), short_task_name(&it.task).to_owned()))
            .collect::<Vec<_>>()
    };
    let own = || vips.iter().filter(|vip| vip.service == service.spec.name);
    let mut rows = Vec::new();
    for vip in &service.endpoint.virtual_ips {
        let address = without_prefix(&vip.addr);
        let attached = tasks
            .iter()
            .flat_map(|task| task.networks_attachments.iter().map(move |it| (task, it)));
        let attached: Vec<_> = attached
            .filter(|(_, it)| it.network.id == vip.network_id)
            .collect();
        let Some(network) = attached
            .first()
            .map(|(_, it)| &it.network.spec)
            .filter(|it| !it.ingress)
        else {
            continue;
        };
        let running = attached
            .iter()
            .filter(|(task, _)| task.is_live() && task.status.state == "running");
        let running = running.filter_map(|(task, it)| {
            Some((
                without_prefix(it.addresses.first()?),
                short_task_name(&task.name).to_owned(),
            ))
        });
        let known = own().find(|known| known.address == address && known.network == network.name);
        rows.push((
            address,
            network.name.clone(),
            known.map_or_else(|| running.collect(), backends),
        ));
    }
    let published = own().filter(|vip| vip.published_port != 0);
    rows.extend(published.map(|vip| (vip.frontend(), "published".to_owned(), backends(vip))));
    let row = |(address, network, backends): &(String, String, Vec<(String, String)>)| {
        let list = html! {
            @if backends.is_empty() { (badge(Health::Failing, "none")) }
            @for (address, task) in backends.iter().take(ROWS_MAX) { div { (address) " " span.detail { (task) } } }
        };
        [text(address), text(network), list]
    };
    Ok(if rows.is_empty() {
        empty("The service has no VIP and no published port.")
    } else {
        table(["Address", "Network", "Backends"], rows.iter().map(row))
    })
}

/// Renders the last lines that a service's tasks have logged.
pub async fn logs(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let name = percent_encode(query.get("name"));
    let path = format!("/services/{name}/logs?frames=1&stdout=1&stderr=1&timestamps=1&details=1&tail=20");
    let (bytes, tasks) = tokio::try_join!(daemon.bytes(&path), daemon.tasks(query.get("name")))?;
    let (mut decoder, mut lines, mut errors) = (Decoder::default(), Vec::new(), Vec::new());
    for chunk in bytes.chunks(8192) {
        decoder.push(chunk);
        while let Ok(Some((kind, frame))) = decoder.next_frame() {
            let frame = String::from_utf8_lossy(&frame);
            let [time, details, message] = frame
                .trim_end()
                .splitn(3, ' ')
                .chain([""; 3])
                .take(3)
                .collect::<Vec<_>>()[..]
            else {
                continue;
            };
            if kind == FrameKind::Error {
                errors.push(frame.into_owned());
            } else {
                let task = tasks
                    .iter()
                    .find(|task| details.contains(&task.id))
                    .map_or("", |task| short_task_name(&task.name));
                let shown: String = message.chars().take(LINE_MAX).collect();
                lines.push((time.to_owned(), task, printable(&shown)));
            }
        }
    }
    lines.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(html! {
        div { (widgets::warnings(&errors)) }
        @if lines.is_empty() { (empty("The tasks have logged nothing.")) }
        div.log { @for (time, task, message) in &lines[lines.len().saturating_sub(ROWS_MAX)..] {
            div { time.detail datetime=(time) { (time.get(11..19).unwrap_or_default()) "Z" } " " span.task { (task) } " " bdi { (message) } }
        } }
    })
}

/// Renders an edge's traffic metrics for the selected period.
pub async fn edge(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let (map, wanted): (ServiceMap, _) = (daemon.get(&query.map_path()).await?, edge_query(&query.edge()));
    let Some(edge) = map.edges.iter().find(|edge| edge_query(edge) == wanted) else {
        return Ok(
            html! { section.card { (empty("This edge has had no traffic in the selected period.")) } },
        );
    };
    let (
        traffic,
        Summary {
            rate,
            success,
            p50,
            p99,
            throughput,
            problems,
            ..
        },
    ) = (&edge.traffic, Summary::of(edge));
    Ok(html! {
        div { @if !problems.is_empty() { p.notice.(Health::of(traffic).name()) { strong { "Failures in this period: " } (problems) } } }
        dl.tiles {
            @for (caption, text) in [("Rate", Some(rate)), ("Success", success), ("p50", p50), ("p99", p99)] { (tile(caption, &optional(text))) }
        }
        div { @if summary::has_only_status_codes(edge) { p.empty { (summary::STATUS_CODES_NOTE) } } }
        dl.tiles.facts {
            (tile("Responses", &optional(traffic.requests.as_ref().map(outcomes))))
            (tile("Open connections", &text(traffic.open)))
            (tile("Throughput", &text(throughput)))
            (tile("TCP handshake", &optional(traffic.handshake.map(duration))))
            (tile("Retransmissions", &optional(traffic.retransmitted)))
        }
    })
}

/// Renders a table of the most recent flows between the caller and the target of a service map edge.
pub async fn flows(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let flows = daemon.flows(&query.edge()).await?;
    Ok(html! {
        @if flows.is_empty() { (empty("No tracked flows. Connections denied on the source node are not tracked.")) }
        @else { (flow_table(flows.iter().take(ROWS_MAX / 3))) }
        @if flows.len() > ROWS_MAX / 3 { p.empty { code { "meshctl flow ls" } " lists the other flows." } }
    })
}

/// Returns the source and target arguments of `meshctl explain` for an edge. Returns `None` unless the edge leads from
/// a service to a service or external host, or from external clients to a service.
async fn explain_arguments(daemon: &Daemon, edge: &MapEdge) -> Result<Option<(String, String)>, String> {
    let host = edge.target.name.split(',').next().unwrap_or_default();
    let (source, port) = match (edge.caller.kind.as_str(), edge.target.kind.as_str()) {
        // Port 0 marks a failed DNS query. The port does not affect that failure, so use 443 as a placeholder.
        ("service", "service" | "external") => (
            edge.caller.name.as_str(),
            if edge.port == 0 { 443 } else { edge.port.into() },
        ),
        ("route", "service") if !edge.caller.name.starts_with('*') => {
            let (name, spec) = (&edge.caller.name, find_service(daemon, host).await?.spec);
            let routing = spec.routing();
            let mut plain = routing.routes.iter().filter(|it| it.scheme == Scheme::Http);
            let is_plain = plain.any(|it| it.to_string().trim_end_matches('/') == name.trim_end_matches('/'));
            let scheme = if is_plain { "http" } else { "https" };
            return Ok(Some((EXAMPLE_CLIENT.to_owned(), format!("{scheme}://{name}"))));
        }
        ("outside", "service") => {
            let ports = find_service(daemon, host).await?.endpoint.ports;
            let port = ports
                .iter()
                .find(|it| it.target_port == u32::from(edge.port) && it.protocol == edge.protocol);
            (
                EXAMPLE_CLIENT,
                port.ok_or("The service no longer publishes this port.")?
                    .published_port,
            )
        }
        _ => return Ok(None),
    };
    Ok(Some((
        source.to_owned(),
        format!(
            "{}{}",
            host_port(host, port),
            if edge.protocol == "udp" { "/udp" } else { "" }
        ),
    )))
}

/// Renders the result of `meshctl explain` for an edge.
pub async fn explain(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let Some((source, target)) = explain_arguments(daemon, &query.edge()).await? else {
        return Ok(empty(
            "This connection cannot be checked, because its source or target has no name.",
        ));
    };
    let path = format!(
        "/mesh/v1/explain?source={}&target={}",
        percent_encode(&source),
        percent_encode(&target)
    );
    let checks: Vec<ConnectionCheck> = daemon.get(&path).await?;
    Ok(html! {
        ul.checks { @for ConnectionCheck { check, status, detail, fix } in &checks {
            li {
                @let (health, sign) = match status {
                    CheckStatus::Ok | CheckStatus::Note => (Health::Good, "✓"),
                    CheckStatus::Degraded => (Health::Degraded, "!"),
                    CheckStatus::Held | CheckStatus::Failed => (Health::Failing, "✗"),
                    CheckStatus::Aborted | CheckStatus::NotChecked => (Health::Unknown, "not checked:"),
                };
                (badge(health, &format!("{sign} {check}")))
                div { (detail) @if !fix.is_empty() { pre { "Fix: " (fix) } } }
            }
        } }
        p.empty { "From " code { "meshctl explain " (source) " " (target) } @if source == EXAMPLE_CLIENT { ", with an example address as the client" } }
    })
}

/// Renders the state, version and resource usage of each node.
pub async fn nodes(daemon: &Daemon) -> Result<Html, String> {
    let running = format!("/tasks?{}", filters(&[("desired-state", "running")]));
    let (mut nodes, tasks, problems): (Vec<Node>, Vec<Task>, _) = tokio::try_join!(
        daemon.get("/nodes"),
        daemon.get(&running),
        problems::fetch(daemon)
    )?;
    let usage: ClusterUsage = daemon.get("/mesh/v1/usage").await.unwrap_or_default();
    nodes.sort_by_key(|node| (node.description.hostname.len(), node.description.hostname.clone()));
    let row = |node: &Node| {
        let role = match &node.manager_status {
            Some(manager) if manager.leader => "manager (leader)".to_owned(),
            Some(manager) if manager.reachability != "reachable" => {
                format!("manager ({})", manager.reachability)
            }
            _ => node.spec.role.clone(),
        };
        let subject = SubjectKind::Node.named(&node.description.hostname);
        let state = badge(
            problems::health(&problems, &subject, node.status.state == "ready"),
            &node.status.state,
        );
        let used = usage.nodes.iter().find(|it| it.node == node.description.hostname);
        let count = tasks.iter().filter(|task| task.node_id == node.id).count();
        let (name, version) = (
            html! { strong { (node.description.hostname) } },
            &node.description.engine.engine_version,
        );
        [
            name,
            state,
            text(role),
            text(&node.spec.availability),
            text(&node.status.addr),
            text(version),
            text(count),
            meter(used.map(|it| it.cpu), false),
            meter(used.map(|it| it.memory), true),
            meter(used.map(|it| it.disk), true),
        ]
    };
    let headings = [
        "Node",
        "State",
        "Role",
        "Availability",
        "Address",
        "Version",
        "Tasks",
        "CPU",
        "Memory",
        "Disk",
    ];
    Ok(table(headings, nodes.iter().map(row)))
}

/// Renders the paths between all nodes, starting with those that need attention.
fn path_table(nodes: &[NodePaths]) -> Html {
    let health = |path: &PeerPath| match path.route {
        PathRoute::Direct if path.problems.is_empty() => Health::Good,
        PathRoute::Direct | PathRoute::Relayed => Health::Degraded,
        PathRoute::Unreachable => Health::Failing,
        PathRoute::Unknown => Health::Unknown,
    };
    let mut paths: Vec<_> = nodes
        .iter()
        .flat_map(|it| it.paths.iter().map(|path| (&it.hostname, path)))
        .collect();
    paths.sort_by_key(|(_, path)| health(path) == Health::Good);
    let row = |(node, path): (&String, &PeerPath)| {
        [
            html! { strong { (node) " → " (path.peer_name()) } },
            badge(health(path), &path.route_text()),
            optional((path.round_trip != 0).then(|| duration(path.round_trip))),
            optional((path.mtu != 0).then_some(path.mtu)),
            text(path.encrypted_text()),
        ]
    };
    table(
        ["Nodes", "Path", "Round trip", "MTU", "Encrypted"],
        paths.into_iter().map(row),
    )
}

/// Renders the paths and the findings of `meshctl doctor`.
pub async fn doctor(daemon: &Daemon) -> Result<Html, String> {
    let status: Status = daemon.get("/mesh/v1/cluster/diagnostics").await?;
    let paths: usize = status.paths.iter().map(|node| node.paths.len()).sum();
    Ok(html! {
        div.problems { (problems::list(&Vec::from_iter(&status.problems), &[])) }
        p.empty {
            @if status.broken() == 0 { "No problems. " }
            "Checked " (status.paths.len()) " nodes and " (paths) " paths between them."
        }
        @if paths > 0 { (path_table(&status.paths)) }
    })
}

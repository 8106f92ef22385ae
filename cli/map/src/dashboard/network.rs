//! Renders the dashboard's pages of flows and VIPs.

use jiff::Timestamp;
use maud::{Html, html};
use mesh_api::human::short_task_name;
use mesh_api::mesh::{Flow, Vip};

use super::widgets::{self, Query, age, badge, bytes, empty, optional, service_link, table, text};
use crate::summary::Health;
use crate::{Daemon, filters};

/// Maximum number of flows or VIPs on a page.
const ROWS_MAX: usize = 100;
/// Maximum number of backends that are shown for one VIP.
const BACKENDS_MAX: usize = 10;

/// The name and the placeholder of each text field that filters the flows. The names are those of the API's filters.
pub const FLOW_FILTERS: [(&str, &str); 4] = [
    ("service", "Service"),
    ("node", "Node"),
    ("address", "Address"),
    ("port", "Port"),
];

/// Renders a table of `flows`, which are either tracked flows or events.
pub fn flow_table<'a>(flows: impl IntoIterator<Item = &'a Flow>) -> Html {
    let size = |count: Option<u64>| optional(count.map(bytes));
    let end = |name: &str, address: &str| html! { (name) " " span.detail { (address) } };
    let row = |flow: &Flow| {
        let state = if flow.event.is_empty() {
            &flow.state
        } else {
            &flow.event
        };
        let health = match state.as_str() {
            "established" => Health::Good,
            "dropped" if !flow.label.is_empty() => Health::Denied,
            "refused" | "dropped" => Health::Failing,
            "audited" => Health::Degraded,
            _ => Health::Unknown,
        };
        let to = if flow.task.is_empty() {
            end(&flow.service, &flow.frontend)
        } else {
            end(short_task_name(&flow.task), &flow.backend)
        };
        let state = html! { (badge(health, state)) " " span.detail { (flow.reason) " " (flow.label) } };
        let from = end(short_task_name(&flow.caller_task), &flow.client);
        [
            from,
            to,
            text(&flow.node),
            state,
            age(&flow.time),
            size(flow.sent),
            size(flow.received),
        ]
    };
    table(
        ["From", "To", "Node", "State", "Time", "Sent", "Received"],
        flows.into_iter().map(row),
    )
}

/// Renders the flows that match the page's filters. The parameter `show` selects the `failures` or all `events` of the
/// selected period, and otherwise the tracked flows.
pub async fn flows(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let fields = FLOW_FILTERS.map(|(name, _)| (name, query.get(name).trim()));
    let mut wanted: Vec<_> = fields
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .collect();
    if query.get("show") == "failures" {
        wanted.extend(["refused", "dropped", "audited"].map(|event| ("event", event)));
    }
    let is_past = matches!(query.get("show"), "failures" | "events");
    let since = Timestamp::now().as_second() - i64::from(query.period());
    let period = if is_past {
        format!("&since={since}")
    } else {
        String::new()
    };
    let path = format!(
        "/mesh/v1/cluster/flows?limit={ROWS_MAX}&{}{period}",
        filters(&wanted)
    );
    let (mut flows, warnings): (Vec<Flow>, Vec<Flow>) = daemon
        .lines(&path)
        .await?
        .into_iter()
        .partition(|flow: &Flow| flow.warning.is_empty());
    flows.sort_by_cached_key(|flow| {
        (
            flow.state == "closing",
            std::cmp::Reverse(flow.time.parse::<Timestamp>().ok()),
        )
    });
    Ok(html! {
        div { (widgets::warnings(&warnings.into_iter().map(|it| it.warning).collect::<Vec<_>>())) }
        @if flows.is_empty() { (empty("No flow matches.")) } @else { (flow_table(&flows)) }
    })
}

/// Renders the connected node's VIPs and published ports that contain the text in the parameter `text`.
pub async fn vips(daemon: &Daemon, query: &Query) -> Result<Html, String> {
    let wanted = query.get("text").trim().to_lowercase();
    let mut vips: Vec<Vip> = daemon.get("/mesh/v1/vips").await?;
    vips.retain(|vip| {
        let frontend = vip.frontend();
        let backends = vip.backends.iter().flat_map(|it| [&it.address, &it.node]);
        [&vip.service, &vip.network, &frontend]
            .into_iter()
            .chain(backends)
            .any(|it| it.to_lowercase().contains(&wanted))
    });
    vips.sort_by(|one, other| one.service.cmp(&other.service));
    let row = |vip: &Vip| {
        let backends = html! {
            @if vip.backends.is_empty() { (badge(Health::Unknown, if vip.hold_seconds > 0 { "held" } else { "none" })) }
            @for it in vip.backends.iter().take(BACKENDS_MAX) {
                div { (it.address) " " span.detail { (short_task_name(&it.task)) " " (it.node) } }
            }
            @if vip.backends.len() > BACKENDS_MAX { div.detail { "and " (vip.backends.len() - BACKENDS_MAX) " more" } }
        };
        let network = if vip.published_port == 0 {
            &vip.network
        } else {
            "published"
        };
        [
            html! { a href=(service_link(&vip.service)) { (vip.service) } },
            text(vip.frontend()),
            text(network),
            backends,
        ]
    };
    Ok(html! {
        @if vips.is_empty() { (empty("No VIP or published port matches.")) }
        @else { (table(["Service", "Address", "Network", "Backends"], vips.iter().take(ROWS_MAX).map(row))) }
        @if vips.len() > ROWS_MAX { p.empty { (vips.len() - ROWS_MAX) " more are not shown." } }
        p.empty { "This is the dataplane of the connected node, which has only the VIPs of its own tasks' networks." }
    })
}

//! Query parameter handling and shared HTML components for the dashboard.

use std::collections::BTreeMap;

use maud::{Markup, html};
use mesh_api::engine::service::Service;
use mesh_api::map::{MapEdge, MapParty};
use mesh_api::percent_encode;
use percent_encoding::percent_decode_str;

use crate::summary::{Health, NOT_MEASURED, Summary};

/// The periods that the user can select, as seconds and as text. The first is the default.
pub const PERIODS: [(u32, &str); 4] =
    [(60, "Last minute"), (300, "Last 5 minutes"), (900, "Last 15 minutes"), (3600, "Last hour")];

/// The query parameters of a request.
pub struct Query(BTreeMap<String, String>);

impl Query {
    pub fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        Self(
            pairs
                .map(|(name, value)| (name.to_owned(), percent_decode_str(value).decode_utf8_lossy().into()))
                .collect(),
        )
    }

    /// Returns a parameter, or an empty string if it is absent.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns the API path for requesting the service map of the selected time period.
    pub fn map_path(&self) -> String {
        let period = PERIODS.iter().find(|(seconds, _)| self.get("since").parse() == Ok(*seconds));
        format!("/mesh/v1/map?since={}s", period.unwrap_or(&PERIODS[0]).0)
    }

    /// Returns the width available for the requested page region, in CSS pixels, as reported by the browser.
    pub fn width(&self) -> f64 {
        self.get("width").parse::<u16>().unwrap_or(1200).max(280).into()
    }

    /// Parses the parameters that [`edge_query`] produces into an edge without traffic metrics.
    pub fn edge(&self) -> MapEdge {
        let party = |end: &str| {
            let (kind, name) = self.get(end).split_once(':').unwrap_or_default();
            MapParty { kind: kind.to_owned(), name: name.to_owned(), stack: String::new() }
        };
        let (port, protocol) = (self.get("port").parse().unwrap_or(0), self.get("protocol").to_owned());
        MapEdge { caller: party("from"), target: party("to"), port, protocol, ..MapEdge::default() }
    }
}

/// Returns the query parameters that identify `edge`.
pub fn edge_query(edge: &MapEdge) -> String {
    let [from, to] =
        [&edge.caller, &edge.target].map(|party| percent_encode(&format!("{}:{}", party.kind, party.name)));
    format!("from={from}&to={to}&port={}&protocol={}", edge.port, percent_encode(&edge.protocol))
}

pub fn edge_link(edge: &MapEdge) -> String {
    format!("edge?{}", edge_query(edge))
}

pub fn service_link(name: &str) -> String {
    format!("service?name={}", percent_encode(name))
}

/// Renders the name of a caller or target. A service's name links to its page.
pub fn party(party: &MapParty) -> Markup {
    html! { @if party.is_service() { a href=(service_link(&party.name)) { (party.name) } } @else { (party.name) } }
}

/// Returns the service's health based on its task counts, and the counts as `RUNNING/DESIRED`.
pub fn replicas(service: &Service) -> (Health, String) {
    let (running, desired) =
        service.service_status.as_ref().map_or((0, 0), |it| (it.running_tasks, it.desired_tasks));
    let health = match running {
        _ if service.job_status.is_some() || desired == 0 => Health::Unknown,
        0 => Health::Failing,
        _ if running < desired => Health::Degraded,
        _ => Health::Good,
    };
    (health, format!("{running}/{desired}"))
}

/// Returns the health and the display text of the service's update or rollback. Returns `None` unless one is in
/// progress or paused.
pub fn update_state(service: &Service) -> Option<(Health, &'static str)> {
    let status = service.update_status.as_ref()?;
    Some(match status.state.as_str() {
        "updating" => (Health::Unknown, "updating"),
        "paused" if status.message.starts_with(mesh_api::mesh::CANARY_MESSAGE) => (Health::Unknown, "canary"),
        "paused" | "rollback_paused" => (Health::Failing, "paused"),
        "rollback_started" => (Health::Degraded, "rolling back"),
        _ => return None,
    })
}

pub fn badge(health: Health, text: &str) -> Markup {
    html! { span.badge.(health.name()) { (text) } }
}

/// Renders a metric's value. The placeholder `NOT_MEASURED` is greyed out.
pub fn value(text: &str) -> Markup {
    html! { @if text == NOT_MEASURED { span.unmeasured { (text) } } @else { (text) } }
}

/// Renders an HTML tile that shows `caption`, and `value` in a large font.
pub fn tile(caption: &str, value: &Markup) -> Markup {
    html! { div.tile { dt { (caption) } dd { (value) } } }
}

pub fn error(message: &str) -> Markup {
    html! { p.notice.failing role="alert" { (message) } }
}

pub fn warnings(warnings: &[String]) -> Markup {
    html! { @for warning in warnings { p.notice.degraded { strong { "Incomplete: " } (warning) } } }
}

pub fn empty(text: &str) -> Markup {
    html! { p.empty { (text) } }
}

/// Renders an HTML table. On a narrow screen, each row is shown as a block, and each cell is labelled with its column
/// heading.
pub fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [Markup; N]>) -> Markup {
    html! {
        table {
            thead { tr { @for heading in headings { th scope="col" { (heading) } } } }
            tbody { @for row in rows { tr { @for (heading, cell) in headings.iter().zip(row) { td data-heading=(heading) { (cell) } } } } }
        }
    }
}

/// Renders plain text as HTML for use in a table cell.
pub fn text(text: impl maud::Render) -> Markup {
    text.render()
}

/// Renders an HTML table with one row per service map edge.
pub fn edge_table(edges: &[&MapEdge]) -> Markup {
    let row = |edge: &MapEdge| {
        let Summary { port, rate, success, p50, p99, problems, .. } = Summary::of(edge);
        let name = html! { a href=(edge_link(edge)) { (edge.caller.name) " → " (edge.target.name) } };
        let problems = html! { @if !problems.is_empty() { (badge(Health::of(&edge.traffic), &problems)) } };
        [name, text(port), text(rate), value(&success), value(&p50), value(&p99), problems]
    };
    table(["Edge", "Port", "Rate", "Success", "p50", "p99", "Problems"], edges.iter().copied().map(row))
}

//! Draws the service map as an SVG graph.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};
use mesh_api::engine::service::Service;
use mesh_api::map::{MapEdge, MapParty};
use mesh_api::status::Problem;

use super::layout::{Layouts, Point, Shape};
use super::problems;
use super::widgets::{edge_link, edge_table, service_link, update_state};
use crate::summary::{Health, Summary, rate, short_name};

/// Maximum number of edges in one graph. The layout of a larger graph would be slow and unreadable.
const EDGES_MAX: usize = 200;
/// Width threshold in pixels. If less width is available, the graph is laid out vertically.
const NARROW: f64 = 640.0;
/// The smallest scale at which text stays readable. If a graph would have to shrink further to fit, its edge labels are
/// replaced with dots.
const SCALE_MIN: f64 = 0.7;

/// The context in which a graph is drawn.
pub struct Canvas<'a> {
    pub problems: &'a [Problem],
    pub layouts: &'a Layouts,
    /// All services, by name.
    pub services: &'a BTreeMap<&'a str, &'a Service>,
    /// The stack being drawn. Its services are shown without the stack prefix. All other graph nodes get the CSS class
    /// `visitor`.
    pub stack: &'a str,
    /// The available width in pixels.
    pub width: f64,
    /// Whether to always show a table of the edges below the graph. If `false`, the table is offered only when the edge
    /// labels do not fit.
    pub has_table: bool,
}

impl Canvas<'_> {
    /// Draws up to `EDGES_MAX` edges with their callers and targets. Traffic from a service to itself is not drawn.
    pub async fn draw(&self, all: Vec<&MapEdge>) -> Result<Html, String> {
        let mut edges: Vec<_> = all
            .iter()
            .copied()
            .filter(|edge| edge.caller != edge.target)
            .collect();
        let hidden = edges.len().saturating_sub(EDGES_MAX);
        if hidden != 0 {
            // Select the edges to draw round-robin by caller. Otherwise, one caller with many edges, such as a port
            // scanner, could use up the limit.
            edges.sort_by_key(|edge| (edge.traffic.denied != 0, !edge.target.is_service()));
            let mut ranks = BTreeMap::new();
            let ranked = edges.iter().map(|edge| {
                (
                    *ranks
                        .entry(&edge.caller)
                        .and_modify(|rank| *rank += 1)
                        .or_insert(0),
                    *edge,
                )
            });
            let mut ranked: Vec<_> = ranked.collect();
            ranked.sort_by_key(|(rank, _)| *rank);
            edges = ranked.into_iter().take(EDGES_MAX).map(|(_, edge)| edge).collect();
        }
        let parties = Vec::from_iter(
            edges
                .iter()
                .flat_map(|edge| [&edge.caller, &edge.target])
                .collect::<BTreeSet<_>>(),
        );
        let index = |party| parties.binary_search(&party).unwrap_or_default();
        let mut shape = Shape {
            nodes: parties.len(),
            edges: edges
                .iter()
                .map(|edge| (index(&edge.caller), index(&edge.target)))
                .collect(),
            is_narrow: self.width < NARROW,
            is_compact: false,
        };
        if edges.is_empty() {
            return Ok(html! { @if self.has_table { (edge_table(&all)) } });
        }
        let mut layout = self.layouts.get(&shape).await?;
        if layout.size.0 * SCALE_MIN > self.width {
            shape.is_compact = true;
            layout = self.layouts.get(&shape).await?;
        }
        let ((width, height), scale) = (layout.size, (self.width / layout.size.0).min(1.0));
        Ok(html! {
            div.graph { svg viewBox=(format!("0 0 {width:.0} {height:.0}")) width=((width * scale).floor()) height=((height * scale).ceil()) {
                @for (edge, (_, points)) in edges.iter().zip(&layout.edges) { (line(edge, points)) }
                @for (party, centre) in parties.iter().zip(&layout.nodes) { (self.node(party, *centre, shape.node_size())) }
                @for (edge, (centre, _)) in edges.iter().zip(&layout.edges) { (label(edge, *centre, &shape)) }
            } }
            @if hidden != 0 { p.empty { (hidden) " more edges are not drawn. " code { "meshctl map" } " lists them all." } }
            @if self.has_table { (edge_table(&all)) }
            @else if shape.is_compact { details { summary { "Show the edges as a table" } (edge_table(&all)) } }
        })
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a node is a few pixels wide"
    )]
    fn node(&self, party: &MapParty, (x, y): Point, (width, height): Point) -> Html {
        let service = self
            .services
            .get(party.name.as_str())
            .filter(|_| party.is_service());
        let (health, detail) = match (
            service.map(|service| {
                (
                    problems::of_service(self.problems, service),
                    update_state(service),
                )
            }),
            party.kind.as_str(),
        ) {
            (Some(((health, _), Some(state))), _) => (health, state.to_owned()),
            (Some((tasks, None)), _) => tasks,
            (None, "service") => (Health::Unknown, "removed".to_owned()),
            (None, "outside" | "route") => (Health::Unknown, "clients".to_owned()),
            (None, "other") => (Health::Unknown, "destinations".to_owned()),
            (None, "container") => (Health::Unknown, "standalone".to_owned()),
            (None, "external") if !party.name.contains('.') => (Health::Unknown, "name".to_owned()),
            (None, kind) => (Health::Unknown, kind.to_owned()),
        };
        let name = short_name(party, self.stack).trim_matches(['(', ')']);
        // The space for text is 36 pixels narrower than the node. A character takes about 7.6 pixels, and can be
        // squeezed to 6. A name that is still too long is truncated.
        let space = width - 36.0;
        let capacity = (space / 6.0) as usize;
        let shown: String = if name.len() > capacity {
            name.chars().take(capacity - 1).chain(['…']).collect()
        } else {
            name.to_owned()
        };
        let is_squeezed = shown.chars().count() > (space / 7.6) as usize;
        let is_visitor = !party.is_service() || party.stack != self.stack;
        html! {
            a.node.visitor[is_visitor].(health.name()) href=[service.map(|_| service_link(&party.name))] data-name=(party.name) {
                title { (party.name) }
                g transform=(format!("translate({:.1} {:.1})", x - width / 2.0, y - height / 2.0)) {
                    rect width=(width) height=(height) rx="10" {}
                    circle cx="15" cy="17" r="4" {}
                    text.name x="27" y="21" textLength=[is_squeezed.then_some(space)] lengthAdjust="spacingAndGlyphs" { (shown) }
                    text.detail x="27" y="37" { (detail) }
                }
            }
        }
    }
}

/// Draws an edge as a smooth curve along `points`. The line width grows logarithmically with the edge's request or
/// connection rate.
fn line(edge: &MapEdge, points: &[Point]) -> Html {
    let middle = |(a, b): (Point, Point)| format!("{:.1} {:.1}", a.0.midpoint(b.0), a.1.midpoint(b.1));
    let at = |point: Point| middle((point, point));
    let mut path: Vec<_> = points
        .first()
        .map(|first| format!("M{}", at(*first)))
        .into_iter()
        .collect();
    for three in points.windows(3) {
        path.push(format!(
            "L{}Q{} {}",
            middle((three[0], three[1])),
            at(three[1]),
            middle((three[1], three[2]))
        ));
    }
    path.extend(points.last().map(|last| format!("L{}", at(*last))));
    let (health, thickness) = (
        Health::of(&edge.traffic).name(),
        1.4 + 0.6 * (1.0 + rate(&edge.traffic)).log10().min(4.0),
    );
    html! { path.line.(health) d=(path.concat()) stroke-width=(format!("{thickness:.1}")) marker-end={ "url(#arrow-" (health) ")" } {} }
}

fn label(edge: &MapEdge, (x, y): Point, shape: &Shape) -> Html {
    let ([first, second], (width, height)) = (Summary::label(edge), shape.label_size());
    let name = format!("{} to {}: {first}, {second}", edge.caller.name, edge.target.name);
    html! {
        a.label.dot[shape.is_compact].(Health::of(&edge.traffic).name()) href=(edge_link(edge)) {
            title { (name) }
            g transform=(format!("translate({x:.1} {y:.1})")) {
                rect x=(-width / 2.0) y=(-height / 2.0) width=(width) height=(height) rx="8" {}
                @if !shape.is_compact {
                    text.name y="-2" { (first) }
                    text.detail y="11" { (second) }
                }
            }
        }
    }
}

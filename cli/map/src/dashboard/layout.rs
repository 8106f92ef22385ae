//! Positions the nodes and edges of a graph, with dagre's layered (Sugiyama) algorithm.
//!
//! A layout depends only on the graph's [`Shape`], and is cached. Nodes therefore stay in place when the traffic
//! metrics change.

use std::collections::HashMap;
use std::sync::Arc;

use dagre::graph::{Graph, GraphOptions};
use dagre::layout::types::LabelPos;
use dagre::{EdgeLabel, LayoutOptions, NodeLabel, RankDir};
use parking_lot::Mutex;

/// Maximum number of cached layouts. The cache is cleared when it is full.
const CACHE_MAX: usize = 512;
/// Space around the graph, in pixels.
const MARGIN: f64 = 8.0;

pub type Point = (f64, f64);

/// The graph structure and display options from which a layout is computed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Shape {
    pub nodes: usize,
    /// The edges, as pairs of node indices. Self-loops are not allowed.
    pub edges: Vec<(usize, usize)>,
    /// Whether the graph is for a narrow screen. It then runs from top to bottom instead of from left to right.
    pub is_narrow: bool,
    /// Whether the edges have dots instead of labels, which saves space.
    pub is_compact: bool,
}

impl Shape {
    /// Returns the width and height of a node, in pixels.
    pub const fn node_size(&self) -> (f64, f64) {
        (if self.is_narrow { 116.0 } else { 144.0 }, 48.0)
    }

    /// Returns the width and height of an edge's label, in pixels.
    pub const fn label_size(&self) -> (f64, f64) {
        if self.is_compact {
            (14.0, 14.0)
        } else {
            (100.0, 34.0)
        }
    }
}

/// The computed positions of a graph's nodes and edges, in pixels from the top left corner.
#[derive(Debug, Default, PartialEq)]
pub struct Layout {
    pub size: Point,
    /// The centre of each node.
    pub nodes: Vec<Point>,
    /// The centre of each edge's label, and the points along the edge.
    pub edges: Vec<(Point, Vec<Point>)>,
}

/// A cache of layouts.
#[derive(Default)]
pub struct Layouts(Mutex<HashMap<Shape, Arc<Layout>>>);

impl Layouts {
    /// Returns the cached layout for `shape`. On a cache miss, computes the layout on a blocking thread.
    pub async fn get(&self, shape: &Shape) -> Result<Arc<Layout>, String> {
        if let Some(layout) = self.0.lock().get(shape) {
            return Ok(Arc::clone(layout));
        }
        let owned = shape.clone();
        let layout = tokio::task::spawn_blocking(move || compute(&owned))
            .await
            .ok()
            .flatten();
        let layout = Arc::new(layout.ok_or("cannot lay out this graph")?);
        let mut cache = self.0.lock();
        if cache.len() >= CACHE_MAX {
            cache.clear();
        }
        Ok(Arc::clone(cache.entry(shape.clone()).or_insert(layout)))
    }
}

fn compute(shape: &Shape) -> Option<Layout> {
    let mut graph = Graph::with_options(GraphOptions {
        directed: true,
        multigraph: true,
        compound: true,
    });
    let ((width, height), label) = (shape.node_size(), shape.label_size());
    for node in 0..shape.nodes {
        graph.set_node(
            format!("n{node}"),
            Some(NodeLabel {
                width,
                height,
                ..NodeLabel::default()
            }),
        );
    }
    let name = |(index, (from, to)): (usize, &(usize, usize))| {
        [format!("n{from}"), format!("n{to}"), index.to_string()]
    };
    let names: Vec<_> = shape.edges.iter().enumerate().map(name).collect();
    for [from, to, name] in &names {
        let label = EdgeLabel {
            width: label.0,
            height: label.1,
            labelpos: LabelPos::Center,
            ..EdgeLabel::default()
        };
        graph.set_edge(from.as_str(), to.as_str(), Some(label), Some(name.as_str()));
    }
    let rankdir = if shape.is_narrow { RankDir::TB } else { RankDir::LR };
    let options = LayoutOptions {
        rankdir,
        nodesep: 14.0,
        edgesep: 8.0,
        ranksep: 44.0,
        marginx: MARGIN,
        marginy: MARGIN,
        ..LayoutOptions::default()
    };
    dagre::layout(&mut graph, Some(options));
    let node = |index| {
        graph
            .node(&format!("n{index}"))
            .and_then(|node| node.x.zip(node.y))
    };
    let edge = |[from, to, name]: &[String; 3]| {
        let edge = graph.edge(from, to, Some(name))?;
        Some((
            edge.x.zip(edge.y)?,
            edge.points.iter().map(|point| (point.x, point.y)).collect(),
        ))
    };
    let nodes: Vec<Point> = (0..shape.nodes).map(node).collect::<Option<_>>()?;
    let edges: Vec<(Point, Vec<Point>)> = names.iter().map(edge).collect::<Option<_>>()?;
    let corners = nodes.iter().map(|(x, y)| (x + width / 2.0, y + height / 2.0));
    let corners = corners.chain(
        edges
            .iter()
            .map(|((x, y), _)| (x + label.0 / 2.0, y + label.1 / 2.0)),
    );
    let corners = corners.chain(edges.iter().flat_map(|(_, points)| points.iter().copied()));
    let size = corners.fold((0.0, 0.0), |size: Point, (x, y)| {
        (size.0.max(x + MARGIN), size.1.max(y + MARGIN))
    });
    Some(Layout { size, nodes, edges })
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn random_graphs_are_laid_out_repeatably_without_overlaps() {
        for seed in 0..60 {
            let random = &mut StdRng::seed_from_u64(seed);
            let nodes = random.random_range(2..16);
            let edges =
                (0..nodes * 3 / 2).map(|_| (random.random_range(0..nodes), random.random_range(0..nodes)));
            let shape = Shape {
                nodes,
                edges: edges.filter(|(from, to)| from != to).collect(),
                is_narrow: seed % 2 == 0,
                is_compact: seed % 3 == 0,
            };
            let layout = compute(&shape).unwrap();
            assert_eq!(Some(&layout), compute(&shape).as_ref(), "seed {seed}");
            let labels = layout
                .edges
                .iter()
                .map(|(centre, _)| (*centre, shape.label_size()));
            let boxes: Vec<_> = layout
                .nodes
                .iter()
                .map(|centre| (*centre, shape.node_size()))
                .chain(labels)
                .collect();
            for (index, ((x, y), (width, height))) in boxes.iter().enumerate() {
                assert!(x - width / 2.0 >= 0.0 && y - height / 2.0 >= 0.0, "seed {seed}");
                let overlaps = |(centre, size): &(Point, Point)| {
                    (x - centre.0).abs() < f64::midpoint(*width, size.0)
                        && (y - centre.1).abs() < f64::midpoint(*height, size.1)
                };
                assert!(!boxes[..index].iter().any(overlaps), "seed {seed}");
            }
        }
    }
}

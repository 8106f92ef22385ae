//! Writes the service map in the graph languages of Graphviz and Mermaid.

use std::collections::BTreeMap;

use mesh_api::map::{MapEdge, MapParty};

use crate::summary::{Health, Summary, short_name};

/// Assigns a number to each caller and target, and groups them by stack name. Those outside any stack are grouped under
/// the empty string.
fn number_parties(edges: &[MapEdge]) -> (BTreeMap<&MapParty, usize>, BTreeMap<&str, Vec<&MapParty>>) {
    let (mut numbers, mut stacks) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
    for party in edges.iter().flat_map(|edge| [&edge.caller, &edge.target]) {
        let next = numbers.len();
        if *numbers.entry(party).or_insert(next) == next {
            stacks.entry(party.stack.as_str()).or_default().push(party);
        }
    }
    (numbers, stacks)
}

fn colour(edge: &MapEdge) -> Option<&'static str> {
    match Health::of(&edge.traffic) {
        Health::Unknown | Health::Good => None,
        Health::Degraded => Some("orange"),
        Health::Failing => Some("red"),
        Health::Denied => Some("purple"),
    }
}

/// Replaces characters that could be DOT or Mermaid syntax with `_`. Stack names can contain any character.
fn plain(text: &str) -> String {
    text.replace(
        |letter: char| !letter.is_alphanumeric() && !"-_.,()/%· ".contains(letter),
        "_",
    )
}

fn label(edge: &MapEdge) -> [String; 2] {
    Summary::label(edge).map(|line| plain(&line.replace('<', "under ")))
}

/// Returns the map in Graphviz's DOT language.
pub fn dot(edges: &[MapEdge]) -> String {
    let (numbers, stacks) = number_parties(edges);
    let mut lines = vec![
        "digraph mesh {".to_owned(),
        "  rankdir=LR;".to_owned(),
        "  node [shape=box, style=rounded];".to_owned(),
    ];
    for (index, (stack, parties)) in stacks.into_iter().enumerate() {
        let nodes = parties.into_iter().map(|party| {
            format!(
                "  n{} [label=\"{}\"];",
                numbers[party],
                plain(short_name(party, stack))
            )
        });
        if stack.is_empty() {
            lines.extend(nodes);
        } else {
            lines.extend([
                format!("  subgraph cluster_{index} {{"),
                format!("    label=\"{}\";", plain(stack)),
            ]);
            lines.extend(nodes.map(|node| format!("  {node}")).chain(["  }".to_owned()]));
        }
    }
    for edge in edges {
        let (from, to, label) = (
            numbers[&edge.caller],
            numbers[&edge.target],
            label(edge).join("\\n"),
        );
        let colour = colour(edge).map_or_default(|colour| format!(", color={colour}, fontcolor={colour}"));
        let style = if edge.traffic.denied == 0 {
            ""
        } else {
            ", style=dashed"
        };
        lines.push(format!("  n{from} -> n{to} [label=\"{label}\"{colour}{style}];"));
    }
    lines.join("\n") + "\n}\n"
}

/// Returns the map as a Mermaid flowchart.
pub fn mermaid(edges: &[MapEdge]) -> String {
    let (numbers, stacks) = number_parties(edges);
    let mut lines = vec!["flowchart LR".to_owned()];
    for (index, (stack, parties)) in stacks.into_iter().enumerate() {
        let nodes = parties
            .into_iter()
            .map(|party| format!("  n{}[\"{}\"]", numbers[party], plain(short_name(party, stack))));
        if stack.is_empty() {
            lines.extend(nodes);
        } else {
            lines.push(format!("  subgraph s{index}[\"{}\"]", plain(stack)));
            lines.extend(nodes.map(|node| format!("  {node}")).chain(["  end".to_owned()]));
        }
    }
    for (index, edge) in edges.iter().enumerate() {
        let arrow = if edge.traffic.denied == 0 { "-->" } else { "-.->" };
        lines.push(format!(
            "  n{} {arrow}|\"{}\"| n{}",
            numbers[&edge.caller],
            label(edge).join("<br>"),
            numbers[&edge.target]
        ));
        lines.extend(colour(edge).map(|colour| format!("  linkStyle {index} stroke:{colour}")));
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{denied_edge, http_edge};

    #[test]
    fn graphs_group_services_by_stack_and_escape_names() {
        let edges = [
            http_edge("(outside)", "a\"]_web", 5),
            denied_edge("a\"]_web", "db", 5432),
        ];
        let expected = r#"digraph mesh {
  rankdir=LR;
  node [shape=box, style=rounded];
  n0 [label="(outside)"];
  n2 [label="db"];
  subgraph cluster_1 {
    label="a__";
    n1 [label="web"];
  }
  n0 -> n1 [label="100 req/s\n100% · 5ms"];
  n1 -> n2 [label="denied\nport 5432", color=purple, fontcolor=purple, style=dashed];
}
"#;
        assert_eq!(dot(&edges), expected);
        let expected = r#"flowchart LR
  n0["(outside)"]
  n2["db"]
  subgraph s1["a__"]
    n1["web"]
  end
  n0 -->|"100 req/s<br>100% · 5ms"| n1
  n1 -.->|"denied<br>port 5432"| n2
  linkStyle 1 stroke:purple
"#;
        assert_eq!(mermaid(&edges), expected);
    }
}

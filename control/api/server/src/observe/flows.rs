//! Flows: [`query`] says which are wanted, [`node`] tells those of this node, [`cluster`] asks every node.

pub mod cluster;
pub mod node;
pub mod query;
#[cfg(test)]
mod tests;

use mesh_api::mesh::Flow;

/// The line that says what is missing.
fn warning(text: String) -> Flow {
    Flow { warning: text, ..Flow::default() }
}

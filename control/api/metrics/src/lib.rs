//! What a node measures, as Prometheus reads it. The daemon puts the [`Figures`] together for each scrape; here they become
//! text. Whatever is counted, is counted where it happens.

mod figures;
mod listener;
mod process;
#[cfg(test)]
mod tests;
mod text;

pub use figures::{ClusterFigures, Figures, NodeFigures, RaftFigures};
pub use listener::serve;
pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;

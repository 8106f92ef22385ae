//! Observes the machine on which the agent runs, and keeps its disk from filling up.

pub mod generic_resources;
pub mod image_gc;
pub mod node_description;
pub mod pressure;
pub mod resolver_config;
pub mod volume_reporter;

//! The validated description of a standalone container.

use mesh_model::port::PublishedPort;
use mesh_model::spec::{ContainerSpec, Resources};

use crate::exec::TerminalSize;

/// A validated request to create a standalone container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewContainer {
    /// The container's image, command and other settings. The values are used literally and are not rendered as
    /// templates.
    pub spec: ContainerSpec,
    /// CPU, memory and process limits.
    pub resources: Resources,
    /// The networks to join.
    pub network: NetworkMode,
    /// Ports to publish on this node.
    pub ports: Vec<PublishedPort>,
    /// Sources of `-v` bind mounts. Docker creates them as directories if they do not exist.
    pub bind_sources: Vec<String>,
    /// Whether the container is removed when it exits.
    pub auto_remove: bool,
    /// The initial size of the container's terminal, if it has a terminal and the client has specified the size.
    pub terminal_size: Option<TerminalSize>,
}

/// The network of a standalone container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkMode {
    /// The container has only a loopback interface.
    None,
    /// The node's network namespace.
    Host,
    /// The overlay networks to join, by name or ID, each with the container's DNS aliases in that network. If the list
    /// is empty, the container can still publish ports and connect to destinations outside the cluster.
    Overlays(Vec<(String, Vec<String>)>),
}

//! The kinds of objects, as messages name them.

/// The kinds of objects that users can look up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectKind {
    Node,
    Network,
    Service,
    Task,
    Container,
    Secret,
    Config,
    User,
}

impl ObjectKind {
    /// Returns the name of this object kind as it appears in messages, such as `node`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Network => "network",
            Self::Service => "service",
            Self::Task => "task",
            Self::Container => "container",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::User => "user",
        }
    }
}

impl std::fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

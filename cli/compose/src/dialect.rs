//! The two meanings of a Compose file.

/// The tool whose meaning a Compose file has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// The meaning that `docker compose` gives the file.
    Compose,
    /// The meaning that `docker stack deploy` gives the file.
    Swarm,
}

//! Positions in the replicated log.

/// Index and term of a log entry, which together identify it among all managers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// Index of the entry, from 1.
    pub index: u64,
    /// Term of the leader that wrote it.
    pub term: u64,
}

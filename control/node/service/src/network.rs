//! Reads the state of this node's network for `meshctl flows`, `capture`, `dns`, `map`, `explain` and `doctor`.

pub mod backends;
pub(crate) mod capture;
pub mod dns;
pub mod flows;
pub mod policy;
pub mod ports;
pub mod traffic;

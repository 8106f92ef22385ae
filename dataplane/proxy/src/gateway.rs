//! The gateway, which serves the routes of all services to clients outside the cluster.

pub mod protocol;

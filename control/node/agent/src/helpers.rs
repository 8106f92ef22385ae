//! Supervises and configures the helper processes that run only while the node needs them.

pub mod encryption;
pub mod gateway;
pub mod proxy_reports;
pub mod request_proxy;
pub(crate) mod tunnel_health;
pub(crate) mod upstream;

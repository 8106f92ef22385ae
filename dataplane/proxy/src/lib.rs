//! Proxies HTTP requests to tasks.

pub mod gateway;

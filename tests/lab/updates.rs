//! Tests that updates of services lose no traffic.

mod bad_releases;
mod caching_proxies;
mod canary;
mod canary_matrix;
mod hold;
mod rolling;

//! Integration tests that send real packets through the dataplane in network namespaces. They require root.
// Clippy allows `unwrap` in test functions, but not in their helpers.
#![allow(clippy::unwrap_used)]

mod balancing;
mod changes;
mod edges;
mod encryption;
mod firewall;
mod floods;
mod flow_counters;
mod fragments;
mod gateway;
mod host_settings;
mod ipv6;
mod lifetimes;
mod links;
mod masquerade;
mod names;
mod offload;
mod ownership;
mod path_checks;
mod paths;
mod policy;
mod proxy;
mod takeover;
mod traffic;
mod upgrade;
mod vpn;
mod world;
mod xdp;

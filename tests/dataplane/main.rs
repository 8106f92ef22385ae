//! The dataplane in real namespaces, with real packets. Needs root.
// Clippy knows test functions, not the helpers of a test.
#![allow(clippy::unwrap_used)]

mod balancing;
mod changes;
mod edges;
mod encryption;
mod floods;
mod fragments;
mod joined_sockets;
mod lifetimes;
mod links;
mod meters;
mod names;
mod ownership;
mod path_checks;
mod paths;
mod takeover;
mod traffic;
mod world;
mod xdp;

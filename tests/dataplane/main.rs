//! The dataplane in real namespaces, with real packets. Needs root.
// Clippy knows test functions, not the helpers of a test.
#![allow(clippy::unwrap_used)]

mod balancing;
mod edges;
mod floods;
mod fragments;
mod lifetimes;
mod links;
mod names;
mod ownership;
mod paths;
mod takeover;
mod traffic;
mod world;
mod xdp;

//! End-to-end tests that run whole clusters on this machine, with real meshd processes, namespaces and packets.
//!
//! Each end-to-end test starts its own lab (see the `mesh-lab` crate), usually through [`support::harness::Lab`],
//! and removes it afterwards. These tests need root.
//!
//! Each folder tests one feature. Code that several files need belongs in [`support`].

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod clients;
mod cluster;
mod containers;
mod daemon;
mod gateway;
mod network;
mod observability;
mod security;
mod services;
mod stacks;
mod storage;
mod support;
mod updates;

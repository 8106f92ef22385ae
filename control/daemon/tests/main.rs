//! Integration tests that run managers and agents in one process, with a fake runtime and a fake network.

#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

mod agent;
mod authorization;
mod certificates;
mod cluster;
mod common;
mod host_libc;
mod managers;
mod sessions;

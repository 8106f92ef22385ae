//! Whole clusters on this machine: real meshd, real namespaces, real packets. Each test brings up a lab of its
//! own and takes it down; all need root.

#![allow(clippy::unwrap_used, reason = "what a test needs and does not get fails the test")]

mod at_rest;
mod bad_input;
mod bpf_memory;
mod call;
mod containers;
mod contents;
mod crash;
mod demo;
mod disks;
mod docker;
mod egress;
mod explain;
mod failover;
mod harness;
mod headless;
mod health;
mod images;
mod ingress;
mod interfaces;
mod isolation;
mod kept_addresses;
mod kills;
mod long;
mod lost_nodes;
mod metrics;
mod name_changes;
mod names;
mod node_names;
mod observe;
mod operate;
mod path;
mod ports;
mod proxies;
mod recovery;
mod registry;
mod resolvers;
mod restart;
mod run_dir;
mod seeds;
mod services;
mod sessions;
mod stack;
mod stacks;
mod strangers;
mod traffic;
mod updates;
mod verbs;
mod vip;
mod volumes;
mod walk;
mod writing;

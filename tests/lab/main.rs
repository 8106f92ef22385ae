//! End-to-end tests that run whole clusters on this machine, with real meshd processes, namespaces and packets.
//!
//! Each end-to-end test starts its own lab (see the `mesh-lab` crate), usually through `harness::Lab`, and removes it
//! afterwards. These tests need root.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod addresses;
mod at_rest;
mod backup;
mod bad_input;
mod bpf_memory;
mod busy_cpu;
mod call;
mod compat;
mod compose;
mod containers;
mod crash;
mod demo;
mod disks;
mod dns_client;
mod dns_updates;
mod docker;
mod docs;
mod doctor;
mod egress;
mod encryption;
mod explain;
mod failover;
mod firewall;
mod harness;
mod health;
mod host_shutdown;
mod images;
mod ingress;
mod interfaces;
mod isolation;
mod keep_alive;
mod kept_addresses;
mod kills;
mod lab_commands;
mod large_writes;
mod linearizability;
mod lost_nodes;
mod manager_outage;
mod metrics;
mod node_dns;
mod observe;
mod operate;
mod parity;
mod path;
mod ports;
mod proxies;
mod recovery;
mod registry;
mod reset;
mod resolvers;
mod restart;
mod run;
mod run_dir;
mod secrets;
mod service_options;
mod services;
mod sessions;
mod stack;
mod stacks;
mod state_files;
mod traffic;
mod tutorials;
mod unauthenticated;
mod updates;
mod upgrade;
mod vip;
mod volume_moves;
mod volumes;
mod walk;
mod weights;
mod writers;

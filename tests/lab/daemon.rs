//! Tests how meshd and its helper processes start, stop and recover on one node.

mod bpf_memory;
mod helper_processes;
mod host_shutdown;
mod killed_processes;
mod reset;
mod restart;
mod watchdog;

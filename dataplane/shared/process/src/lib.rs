//! Process-wide behaviour that meshd shares with its helper processes.
//!
//! - [`clock`] reads the clock of the eBPF programs.
//! - [`essential`] ends the process when a background task or thread that it depends on fails.
//! - [`journal`] detects the systemd journal and passes it on to helper processes.
//! - [`limits`] records the owners that have reached their limit of a shared resource.
//! - [`quarantine`] moves corrupt state files aside.
//!
//! This crate depends on no other crate of the workspace, so that every layer can use it.

pub mod clock;
pub mod essential;
pub mod journal;
pub mod limits;
pub mod quarantine;

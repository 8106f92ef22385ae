//! Images on a real disk.

#![allow(clippy::unwrap_used, reason = "what a test needs and does not get fails the test")]

mod archives;
mod kill;
mod pulled;
mod registry;
mod store;

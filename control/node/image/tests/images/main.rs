//! Integration tests of the image store and the registry client.

#![allow(clippy::unwrap_used, reason = "a failed unwrap should fail the test")]

mod archives;
mod corrupt;
mod kill;
mod pulled;
mod registry;
mod store;

//! Tests that span several modules.

mod bit_flips;
mod disk;
mod elections;
mod encryption;
mod group;
mod journal;
mod kill;
mod members;
mod membership;
mod power_cut;
mod raft_thread;
mod recovery;

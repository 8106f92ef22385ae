//! The BPF side of a node: the object with the programs, the maps they share with the daemon, and where both are
//! pinned so that they outlive it.

pub(crate) mod maps;
pub(crate) mod names;
pub mod object;
pub(crate) mod pins;
pub(crate) mod programs;
pub(crate) mod sys;
pub mod tcx;
pub(crate) mod xdp;

//! Loads, attaches and pins the eBPF programs, and accesses their maps. Pinned programs and maps stay in the kernel
//! when meshd exits.

pub(crate) mod maps;
pub(crate) mod mirror;
pub(crate) mod names;
pub mod object;
pub(crate) mod pins;
pub(crate) mod programs;
pub(crate) mod sys;
pub(crate) mod takeover;
pub mod tcx;
pub(crate) mod verified;
pub(crate) mod xdp;

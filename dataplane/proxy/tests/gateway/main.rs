//! Tests of a gateway in this process, with real sockets on loopback.
#![cfg(test)]

mod balancing;
mod differential;
mod options;
mod support;
mod third_party;
mod traps;

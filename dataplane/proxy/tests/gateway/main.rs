//! Tests of a gateway and a request proxy in this process, with real sockets on loopback.
#![cfg(test)]

mod balancing;
mod differential;
mod options;
mod request_proxy;
mod support;
mod third_party;
mod traps;

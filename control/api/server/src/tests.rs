//! The handlers against a double of the daemon with a real store: what clients send, what they get, and that
//! a refusal leaves the store as it was.

mod containers;
mod contents;
mod dns;
mod docker_node;
mod double;
mod engine;
mod events;
// What the tests of the whole daemon have; some of it is for them alone.
#[allow(dead_code)]
#[path = "../../../daemon/tests/common/fakes.rs"]
mod fakes;
mod images;
mod lines;
mod metrics;
mod prune;
mod refusals;
mod service_logs;
mod services;
mod stream;
mod swarm;
mod volumes;

use std::time::Duration;

/// Nothing here takes this long unless it is broken.
const PATIENCE: Duration = Duration::from_secs(30);

//! Tests of the handlers against a fake daemon with a real store. They check the responses, and that a rejected request
//! leaves the store unchanged.

mod access;
mod api_versions;
mod audit;
mod compatibility;
mod containers;
mod dns;
mod docker_node;
mod engine;
mod events;
mod fake_daemon;
mod secrets_and_configs;
// Allow dead code, because this module is shared with the daemon's tests and some of its fakes are used only there.
#[allow(dead_code)]
#[path = "../../../daemon/tests/common/fakes.rs"]
mod fakes;
mod images;
mod invalid_requests;
mod lines;
mod metrics;
mod notifications;
mod prune;
mod service_logs;
mod services;
mod spelling;
mod stack_lifecycle;
mod stack_plans;
mod stacks;
mod stream;
mod swarm;
mod tls_client;
mod users;
mod volumes;

use std::time::Duration;

/// A timeout that only a broken test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

//! The spec of the task that holds a standalone container's network namespace.

use std::time::Duration;

use super::{
    ContainerSpec, HealthConfig, HealthTest, Placement, Resources, RestartCondition, RestartPolicy, TaskSpec,
};
use crate::label::ATTACHMENT;
use crate::text::{MESSAGE_MAX, sanitize_text};

/// The image and arguments of the idle task that keeps a standalone container's network namespace alive. Every node has
/// this image. The arguments make the image's program wait for a signal without opening a port.
const IDLE_COMMAND: (&str, [&str; 2]) = ("mesh/whoami:1", ["--start-delay", "876000h"]);

/// Returns the spec of a sandbox task: an idle task that holds the network namespace of the container called `name`.
pub fn sandbox_spec(mut name: String, hostname: Option<String>) -> TaskSpec {
    sanitize_text(&mut name, MESSAGE_MAX);
    let (image, args) = IDLE_COMMAND;
    TaskSpec {
        container: ContainerSpec {
            image: image.to_owned(),
            args: args.map(str::to_owned).to_vec(),
            labels: [(ATTACHMENT.to_owned(), name)].into(),
            hostname,
            // Use a short stop grace period. The sandbox task's idle process can miss a stop signal while it is
            // starting. It then keeps running until the grace period ends.
            stop_grace_period: Some(Duration::from_secs(1)),
            health: HealthConfig {
                test: HealthTest::Disabled,
                ..HealthConfig::default()
            },
            ..ContainerSpec::default()
        },
        resources: Resources::default(),
        restart: RestartPolicy {
            condition: RestartCondition::None,
            ..RestartPolicy::default()
        },
        placement: Placement::default(),
        networks: Vec::new(),
        force_update: 0,
    }
}

//! Fake images whose name determines how their tasks behave.

use std::time::Duration;

use mesh_core::testing::{Behaviour, VirtualCluster};
use mesh_model::object::TaskState;

/// The behaviour of a fake image. Its reference has the form `KIND:VERSION`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Image {
    /// Tasks run until they are stopped. They use the simulated cluster's default task behaviour.
    Good,
    /// Tasks are rejected while they are being prepared, as if the image did not exist.
    Missing,
    /// Tasks fail while starting, as if they never passed their health check.
    NeverHealthy,
    /// Tasks fail after they have run for `CRASH_AFTER`.
    Crashes,
}

/// Time for which a crashing task runs before it fails.
pub const CRASH_AFTER: Duration = Duration::from_millis(500);

impl Image {
    pub const BAD: [Self; 3] = [Self::Missing, Self::NeverHealthy, Self::Crashes];

    /// Returns the image reference for `version`.
    pub fn version(self, version: u64) -> String {
        format!("{}:{version}", self.name())
    }

    fn name(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Missing => "missing",
            Self::NeverHealthy => "never-healthy",
            Self::Crashes => "crashes",
        }
    }

    /// Returns the image reference for `version` of this image. Also configures every simulated node, so that tasks
    /// with that reference show this image's behaviour.
    pub fn publish(self, cluster: &mut VirtualCluster, version: u64) -> String {
        let reference = self.version(version);
        if self != Self::Good {
            cluster.set_image_behaviour(&reference, self.behaviour());
        }
        reference
    }

    fn behaviour(self) -> Behaviour {
        let usual = Behaviour::default();
        match self {
            Self::Good => usual,
            Self::Missing => Behaviour {
                breaks: Some((TaskState::Preparing, TaskState::Rejected)),
                ..usual
            },
            Self::NeverHealthy => Behaviour {
                breaks: Some((TaskState::Starting, TaskState::Failed)),
                ..usual
            },
            Self::Crashes => Behaviour {
                ends: Some((CRASH_AFTER, TaskState::Failed)),
                ..usual
            },
        }
    }
}

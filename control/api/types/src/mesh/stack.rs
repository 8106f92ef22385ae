//! Types for the `/mesh/v1/stacks` endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::blank;
use crate::engine::content::{Base64, ContentSpec};
use crate::engine::network::NetworkCreate;
use crate::engine::service::ServiceSpec;

/// The objects of a stack, for `POST /mesh/v1/stacks/plan`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRequest {
    /// The networks to create, in the request format of `POST /networks/create`.
    pub networks: Vec<NetworkCreate>,
    /// Names or IDs of the services to remove.
    pub removed_services: Vec<String>,
    /// The secrets with their data. If a secret exists with different data, a new version is planned.
    pub secrets: Vec<ContentSpec>,
    /// The configs with their data. If a config exists with different data, a new version is planned.
    pub configs: Vec<ContentSpec>,
    /// The services to create or update. They refer to secrets and configs by name only.
    pub services: Vec<ServiceSpec>,
    /// The settings for each service's image, by service name.
    pub images: BTreeMap<String, ImageLookup>,
}

/// The settings for the image of a service in a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageLookup {
    /// Whether to pin the image's tag to a digest.
    pub resolve: bool,
    /// Registry credentials in the format of the `X-Registry-Auth` header. Without them, the service keeps its own.
    pub registry_auth: Option<Base64>,
}

/// The result of checking a stack. Each list has the same order as in the request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackPlan {
    /// The first object that the cluster would reject. If this is set, the plan's lists of secrets, configs and
    /// services are incomplete.
    #[serde(skip_serializing_if = "blank")]
    pub problem: Option<StackProblem>,
    /// The version of each secret that the services would use.
    pub secrets: Vec<PlannedContent>,
    /// The version of each config that the services would use.
    pub configs: Vec<PlannedContent>,
    /// The state of each service before and after the deployment.
    pub services: Vec<PlannedService>,
    /// The names of the stack's old secrets that no task or rollback needs after the deployment.
    pub obsolete_secrets: Vec<String>,
    /// The names of the stack's old configs that no task or rollback needs after the deployment.
    pub obsolete_configs: Vec<String>,
    /// Warnings about images that could not be pinned reliably.
    pub warnings: Vec<String>,
    /// The value for the `deployment` parameter of the requests that create and update the services. It groups them for
    /// a rollback of the stack.
    pub deployment: u64,
}

/// The result of the rollback of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRolledBack {
    /// The IDs of the services that return to their previous specs.
    pub services: Vec<String>,
    /// Messages about the services that stay as they are, and about the network policy that is kept.
    pub warnings: Vec<String>,
}

/// An object of a stack that the cluster would reject.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackProblem {
    /// The object type: `network`, `secret`, `config` or `service`.
    pub kind: String,
    /// The object's name.
    pub name: String,
    /// The error message that the API would return if the object were deployed.
    pub message: String,
}

/// The version of a secret or config that has the requested data.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlannedContent {
    /// The name in the request, such as `key`.
    pub name: String,
    /// The name of the version, such as `key` or `key.v2`.
    pub version: String,
    /// Whether the version has to be created.
    pub is_new: bool,
    /// Whether the version exists with other labels.
    pub changes_labels: bool,
}

/// A service before and after a deployment. Both specs refer to networks, secrets and configs by name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlannedService {
    /// The spec that the cluster would store.
    pub spec: ServiceSpec,
    /// The current spec, if the service exists.
    #[serde(skip_serializing_if = "blank")]
    pub current: Option<ServiceSpec>,
    /// The effect of the deployment on an existing service.
    pub effect: ServiceEffect,
    /// Whether the service is a failed job that applying the new spec would not rerun.
    pub is_failed_job: bool,
    /// One message for each network policy label that the request omits and the service keeps.
    #[serde(skip_serializing_if = "blank")]
    pub kept_policy: Vec<String>,
}

/// The effect of a deployment on an existing service: `Unchanged`, `KeepsTasks`, `ReplacesTasks`, `RunsJob`,
/// `RestartsTasks` or `ContinuesUpdate`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceEffect {
    /// The service needs no update.
    Unchanged,
    /// The service changes without a rolling update.
    #[default]
    KeepsTasks,
    /// A rolling update replaces tasks.
    ReplacesTasks,
    /// The job runs again.
    RunsJob,
    /// Replicas that have used up their restart attempts start again.
    RestartsTasks,
    /// The spec stays the same, and the deployment takes over an update that is a canary or has not started.
    ContinuesUpdate,
}

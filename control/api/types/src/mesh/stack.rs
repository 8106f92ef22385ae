//! Types for the `/mesh/v1/stacks` endpoints.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Rollout, RolloutReason, RolloutState};
use crate::blank;
use crate::engine::container::ExecCreate;
use crate::engine::content::{Base64, ContentSpec};
use crate::engine::network::NetworkCreate;
use crate::engine::service::{Service, ServiceSpec};

/// The objects of a stack, for its plan or deployment.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRequest {
    /// The stack's networks, in the request format of `POST /networks/create`. Those that do not exist are created.
    pub networks: Vec<NetworkCreate>,
    /// The new value of `Attachable` for existing networks, by name.
    pub attachable: BTreeMap<String, bool>,
    /// The volumes whose files several tasks share, in addition to those that several services mount.
    pub shared_volumes: Vec<String>,
    /// Whether a file declares version 3. Replicas then share a new volume only if it has the label `mesh.scope`.
    pub declares_version_3: bool,
    /// The git commit of the files, for the history.
    pub commit: String,
    /// A `StackOptions`.
    pub options: StackOptions,
    /// The secrets with their data. If a secret exists with different data, a new version is planned.
    pub secrets: Vec<ContentSpec>,
    /// The configs with their data. If a config exists with different data, a new version is planned.
    pub configs: Vec<ContentSpec>,
    /// The services to create or update. They refer to secrets and configs by name only, and follow their
    /// dependencies. A replicated service without a number of replicas keeps its scale.
    pub services: Vec<ServiceSpec>,
    /// The settings for each service's image, by service name.
    pub images: BTreeMap<String, ImageLookup>,
    /// The `ServiceFacts` of each service, by service name.
    pub facts: BTreeMap<String, ServiceFacts>,
    /// The meaning of the files, `compose` or `swarm`. Without it, the services' labels apply as they are.
    pub dialect: Option<StackDialect>,
    /// Another stack whose tested images the services get.
    pub images_from: Option<String>,
    /// Digests of the client's notices about the files. The next `StackStatus` returns them.
    pub notices: BTreeSet<u32>,
}

/// The meaning of a stack's files: `compose` or `swarm`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StackDialect {
    Compose,
    Swarm,
}

/// The parts of a service's definition in a Compose file that its spec lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceFacts {
    /// An identifier of the build context, if a `build` section produces the image.
    pub build_context: Option<String>,
    /// Whether the image's name is derived from the names of the stack and the service.
    pub has_generated_image_name: bool,
    /// Whether the service has a `pull_policy`.
    pub has_pull_policy: bool,
    /// The ports under `expose`.
    pub exposed_ports: Vec<u16>,
}

/// The creation or change of a stack's network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlannedNetwork {
    /// The network's name.
    pub name: String,
    /// The new value of `Attachable` for an existing network, or `null` if the network is created.
    pub attachable: Option<bool>,
}

/// The result of the removal of a stack, or of its plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRemoval {
    /// The removed objects, each as `KIND NAME`.
    pub removed: Vec<String>,
    /// One message for each object that stays, because something else uses it.
    pub failures: Vec<String>,
    /// The IDs of the removed services.
    #[serde(rename = "ServiceIDs")]
    pub service_ids: Vec<String>,
    /// With `dryRun`, the stack's volumes that no other service mounts. No request for a stack removes them.
    pub volumes: Vec<String>,
    /// With `dryRun`, the other volumes that a stack of this name has created.
    pub spared_volumes: Vec<String>,
    /// Whether a rollback can bring the stack back.
    pub keeps_history: bool,
    /// Whether the request changes nothing.
    pub is_unchanged: bool,
}

/// The result of stopping or starting a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackSwitch {
    /// The names of the changed services.
    pub services: Vec<String>,
    /// Messages for the user.
    pub warnings: Vec<String>,
}

/// A change of a stack's variables.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackVariablesChange {
    /// The variables to add or replace, by name.
    pub set: BTreeMap<String, String>,
    /// The names of the variables to remove.
    pub unset: Vec<String>,
}

/// A one-off command.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRunRequest {
    /// The full name of the service whose settings the command gets.
    pub service: String,
    /// The command in the request format of `POST /containers/ID/exec`. `Cmd` follows the entry point, and can be empty.
    pub exec: ExecCreate,
    /// The program that replaces the entry point.
    pub entrypoint: Option<String>,
    /// A `StackRequest` with only that service, if the stack does not have it.
    pub definition: Option<StackRequest>,
}

/// The state of a one-off command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRun {
    /// The ID of the temporary service.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The exec instance that runs the command, once the container is ready.
    #[serde(rename = "ExecID")]
    pub exec_id: Option<String>,
    /// The reason why the container is not ready yet, if there is one.
    pub waiting: String,
    /// The reason why the command cannot run. The stream ends after it.
    pub error: Option<String>,
}

/// The result of the rotation of a secret or config.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rotated {
    /// The name of the new version.
    pub name: String,
    /// The services that get the new version, as they were before, in the format of `GET /services/ID`.
    pub services: Vec<Service>,
    /// Whether ACME uses the new version for DNS.
    pub is_used_by_acme: bool,
    /// Messages for the user.
    pub warnings: Vec<String>,
}

/// The settings of a deployment or rollback.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackOptions {
    /// Whether to remove the stack's services that the revision does not have.
    pub prune: bool,
    /// Whether the change may remove restrictions of access.
    pub confirm_opening: bool,
}

/// The settings for the image of a service in a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageLookup {
    /// Whether to pin the image's tag to a digest.
    pub resolve: bool,
    /// Whether to give up the service's digest even if the image's name is unchanged.
    pub refresh: bool,
    /// Whether to replace running tasks even if neither a node nor the registry seems to have the image.
    pub assume_available: bool,
    /// Registry credentials in the format of the `X-Registry-Auth` header. Without them, the service keeps its own.
    pub registry_auth: Option<Base64>,
    /// Whether the registry outranks an image that was built, loaded or imported, as with `pull_policy: always`.
    #[serde(skip_serializing_if = "blank")]
    pub prefer_registry: bool,
    /// The service's entry in the `RegistryDigests` of the plan. With it, the tag is not looked up again.
    #[serde(skip_serializing_if = "blank")]
    pub planned_digest: Option<String>,
}

/// The result of a deployment or rollback, or of its plan. Each list has the same order as in the request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackPlan {
    /// The first object that the cluster would reject. If this is set, nothing has changed.
    #[serde(skip_serializing_if = "blank")]
    pub problem: Option<StackProblem>,
    /// The digests that registries have reported for the services' tags, by service name.
    #[serde(skip_serializing_if = "blank")]
    pub registry_digests: BTreeMap<String, String>,
    /// One `PlannedNetwork` for each network that is created or changed.
    pub networks: Vec<PlannedNetwork>,
    /// In a plan, a description of each observed connection that the change would block.
    pub blocked: Vec<String>,
    /// In a plan, the messages of the check against the observed traffic.
    pub traffic_notes: Vec<String>,
    /// The version of each secret that the services would use.
    pub secrets: Vec<PlannedContent>,
    /// The version of each config that the services would use.
    pub configs: Vec<PlannedContent>,
    /// The state of each service before and after the deployment.
    pub services: Vec<PlannedService>,
    /// The pruned services, and the secrets and configs that no revision needs any more, each as `KIND NAME`.
    pub removed: Vec<String>,
    /// Messages for the user. A deployment omits those that also applied before it.
    pub warnings: Vec<String>,
    /// Messages about settings that give way in every deployment of these files.
    pub notices: Vec<String>,
    /// The number of the stack's current revision after the change.
    pub revision: u32,
    /// The revision that a rollback has restored.
    pub restores: Option<u32>,
    /// Whether nothing changes.
    pub is_unchanged: bool,
}

/// The status of a stack's current revision, and its history.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackStatus {
    /// The `RolloutState` of the current revision. It is `Failed` only once the other services have settled.
    pub state: RolloutState,
    /// The `RolloutReason` of the first service that has this state.
    pub reason: Option<RolloutReason>,
    /// One `Rollout` for each service of the current revision.
    pub services: Vec<Rollout>,
    /// The kept revisions, oldest first. Empty if the stack does not exist, or only Docker's CLI has deployed it.
    pub revisions: Vec<StackRevision>,
    /// The URLs and published ports of the services.
    pub addresses: Vec<String>,
    /// Whether the revision has failed, and automatic rollbacks have returned the whole stack to its `Parent`.
    pub is_rolled_back: bool,
    /// Whether the client has the deployer role.
    pub is_deployer: bool,
    /// A `StackRetreat` if the current revision has failed, and its services have been returned together.
    pub retreat: Option<StackRetreat>,
    /// Whether `meshctl stack stop` has stopped the services.
    pub is_stopped: bool,
    /// The `Notices` of the current revision's request.
    pub notices: BTreeSet<u32>,
    /// The cluster version. A meshd that leaves parts of a deployment's plan to its client omits this.
    pub cluster_version: Option<u16>,
}

impl StackStatus {
    /// Describes the state of one of the stack's revisions, such as `running (restores 3)`.
    pub fn describe(&self, revision: &StackRevision) -> String {
        let state = match self.state {
            _ if revision.is_removal => "removed",
            _ if revision.was_abandoned => "abandoned",
            _ if self.revisions.last() != Some(revision) => "replaced",
            _ if self.is_stopped => "stopped",
            RolloutState::InProgress | RolloutState::Monitoring => "in progress",
            RolloutState::Held => "held",
            RolloutState::Complete => "running",
            RolloutState::Failed if self.reason == Some(RolloutReason::Superseded) => "modified",
            RolloutState::Failed => "failed",
        };
        revision
            .restores
            .map_or(state.to_owned(), |number| format!("{state} (restores {number})"))
    }

    /// Returns the services that should run the current revision, and do not.
    pub fn deviating_services(&self) -> impl Iterator<Item = &Rollout> {
        self.services
            .iter()
            .filter(|it| !self.is_stopped && (it.is_modified || it.state != RolloutState::Complete))
    }
}

/// The automatic return of a failed revision's services.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRetreat {
    /// The service that has failed.
    pub culprit: String,
    /// The reason why each service that keeps the failed revision does so, by service name.
    pub stays: BTreeMap<String, String>,
    /// The jobs that had already started with the failed revision.
    pub ran: Vec<String>,
}

/// One deployment or rollback.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRevision {
    /// Counts from 1.
    pub number: u32,
    /// The time in RFC 3339 format.
    pub created_at: String,
    /// The user's name, or `uid:N` for a client of the Unix socket. Empty for services from Docker's CLI.
    pub user: String,
    /// The git commit, if it is known.
    pub commit: String,
    /// The revision that this one has restored, if it is a rollback.
    pub restores: Option<u32>,
    /// The revision that a rollback from this one restores by default.
    pub parent: Option<u32>,
    /// Whether the revision had failed, or had not proved itself, when the next one replaced it.
    pub was_abandoned: bool,
    /// Whether the revision records the removal of the stack.
    pub is_removal: bool,
    /// The images, with their digests.
    pub images: Vec<String>,
    /// The names of the secrets.
    pub secret_names: Vec<String>,
    /// The names of the configs.
    pub config_names: Vec<String>,
}

/// An object of a stack that the cluster would reject.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackProblem {
    /// The object type: `network`, `secret`, `config`, `service` or `stack`.
    pub kind: String,
    /// The object's name.
    pub name: String,
    /// The error message that the API would return if the object were deployed.
    pub message: String,
    /// The volume whose scope the object conflicts with, if any.
    pub volume: Option<String>,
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
    /// The effect of the deployment on the service.
    pub effect: ServiceEffect,
}

/// The effect of a deployment on a service: `Created`, `Unchanged`, `KeepsTasks`, `ReplacesTasks`, `Interrupts`,
/// `RunsJob`, `RetriesJob`, `RestartsTasks` or `ContinuesUpdate`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceEffect {
    Created,
    /// The service needs no update.
    Unchanged,
    /// The service changes without a rolling update.
    #[default]
    KeepsTasks,
    /// A rolling update replaces tasks.
    ReplacesTasks,
    /// The service's only task stops before its replacement starts.
    Interrupts,
    /// The job runs again.
    RunsJob,
    /// The job is unchanged, but runs again because it has failed.
    RetriesJob,
    /// Replicas that were stopped, or have used up their restart attempts, start again.
    RestartsTasks,
    /// The spec stays the same, and the deployment takes over an update that is a canary or has not started.
    ContinuesUpdate,
}

impl ServiceEffect {
    /// Returns whether the service gets new tasks with the new spec.
    pub fn replaces_tasks(self) -> bool {
        matches!(self, Self::ReplacesTasks | Self::Interrupts | Self::RunsJob)
    }
}

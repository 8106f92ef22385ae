//! Builds `Task` values for containers that the managers did not assign to this node, such as those that the agent
//! finds at startup.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::{ServiceId, TaskId};
use mesh_model::name::NameError;
use mesh_model::object::{Meta, Task, TaskState, TaskStatus};
use mesh_model::spec::TaskSpec;
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;

/// Placeholder service ID for tasks that the managers did not assign.
pub const NO_SERVICE: ServiceId = ServiceId::from_bits(0);

/// Builds a `Task` for a container that the managers did not assign. Its desired state is `Remove`. Fails if
/// `service_name` is invalid.
pub fn task(id: TaskId, service_name: &str, spec: TaskSpec, state: TaskState) -> Result<Task, NameError> {
    let status = TaskStatus {
        state,
        timestamp: now(),
        message: "found".to_owned(),
        err: String::new(),
        cause: None,
        container: None,
    };
    Ok(Task {
        id,
        meta: Meta::default(),
        service: NO_SERVICE,
        service_name: service_name.parse()?,
        spec: Arc::new(spec),
        spec_version: 0,
        slot: 0,
        node: None,
        desired_state: TaskState::Remove,
        status,
        endpoints: Vec::new(),
        host_ports: Vec::new(),
        start_at: Timestamp::ZERO,
        restarts: Vec::new(),
        running_at: None,
        departure: None,
        generic: BTreeMap::new(),
        job_iteration: None,
        monitored: false,
        volumes: Vec::new(),
        stamps: [].into(),
        inherited: None,
        succession: None,
        restart_labels: mesh_model::object::RestartLabels::default(),
        survey: None,
    })
}

//! Requests the sandbox task of a container that joins overlay networks or publishes ports.

use std::time::Duration;

use mesh_rpc::client::wait_for_channel;
use mesh_rpc::proto::AttachRequest;
use mesh_rpc::proto::attachments_client::AttachmentsClient;
use mesh_runtime::Runtime;
use mesh_runtime::task::ExistingTask;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::StandaloneError;

/// Maximum time to wait for a connection to a manager.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests a sandbox task on this node from the managers, and returns the task once it is running.
pub async fn request_sandbox(
    runtime: &dyn Runtime,
    manager: &watch::Receiver<Option<Channel>>,
    request: AttachRequest,
) -> Result<ExistingTask, StandaloneError> {
    let channel = wait_for_channel(manager, MANAGER_TIMEOUT)
        .await
        .ok_or(StandaloneError::NoManager)?;
    let response = AttachmentsClient::new(channel)
        .attach(request)
        .await
        .map_err(|status| classify(&status))?;
    let id = response.into_inner().task_id;
    let task = runtime
        .list()
        .await
        .into_iter()
        .find(|found| found.launch.id.to_string() == id);
    task.ok_or(StandaloneError::SandboxExited)
}

fn classify(status: &Status) -> StandaloneError {
    let message = status.message().to_owned();
    match status.code() {
        Code::NotFound => StandaloneError::NoSuchNetwork { message },
        Code::FailedPrecondition => StandaloneError::Rejected { message },
        _ => StandaloneError::RequestFailed { message },
    }
}

//! Connects standalone containers to overlay networks. Each container shares the network namespace of a sandbox task
//! that is created for it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::command::{AttachContainer, Refusal, RefusalKind, attach_container, remove_service};
use mesh_core::store::{Change, Delta, Store};
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::{Task, TaskState};
use mesh_raft::{CommitStream, Raft, transact};
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::envelope::open;
use mesh_rpc::proto::attachments_server::Attachments;
use mesh_rpc::proto::{AttachRequest, AttachResponse};
use tokio::sync::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::transact_status;
use crate::authorize::caller;
use crate::limits::{self, ATTACHED_CONTAINERS};

/// Maximum time for a sandbox task to reach the `Running` state. A sandbox task holds the network namespace of a
/// standalone container.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The service that creates sandbox tasks for standalone containers.
pub struct AttachmentsService {
    pub raft: Raft,
    /// The lock under which a container is checked against its node's limits and stored. Transactions that create
    /// different services do not conflict, so concurrent calls could otherwise exceed the limits together.
    pub admission: Arc<Mutex<()>>,
}

/// A guard that cleans up after a failed `Attach` call. When dropped, it removes the service that was created to run
/// the container's network sandbox. A successful call disarms the guard by setting `service` to `None`.
struct ServiceCleanup {
    raft: Raft,
    service: Option<ServiceId>,
}

impl Drop for ServiceCleanup {
    fn drop(&mut self) {
        let Some(service) = self.service else { return };
        let raft = self.raft.clone();
        tokio::spawn(async move {
            let remove = |store: &Store| Ok::<_, Infallible>(remove_service(store, service, now()).ok());
            if let Err(error) = raft.transact(remove).await {
                tracing::warn!(%service, %error, "failed to remove a container's network sandbox after a failed network attachment");
            }
        });
    }
}

#[tonic::async_trait]
impl Attachments for AttachmentsService {
    async fn attach(&self, request: Request<AttachRequest>) -> Result<Response<AttachResponse>, Status> {
        let node = caller(&request)?.node;
        let AttachRequest {
            networks,
            name,
            hostname,
            ports,
        } = request.into_inner();
        let ports = ports
            .map(|ports| open("the ports", Some(&ports)))
            .transpose()?
            .unwrap_or_default();
        let networks = networks
            .into_iter()
            .map(|joined| (joined.network, joined.aliases))
            .collect();
        let hostname = Some(hostname).filter(|hostname| !hostname.is_empty());
        let wanted = AttachContainer {
            name,
            hostname,
            networks,
            ports,
        };
        let commits = self.raft.commits();
        let (raft, admission) = (self.raft.clone(), Arc::clone(&self.admission).lock_owned().await);
        // Commit in a separate task, so that a cancelled call neither releases the lock early nor skips the cleanup.
        let created = tokio::spawn(async move {
            let attach = |store: &Store| {
                let made = attach_container(store, node, wanted.clone(), now(), &mut SystemEntropy);
                made.map(|(service, transaction)| (service, Some(transaction)))
                    .map_err(|refusal| refused(node, &refusal))
            };
            let service = transact(&raft, attach).await.map_err(transact_status)?;
            drop(admission);
            Ok::<_, Status>((
                service,
                ServiceCleanup {
                    raft,
                    service: Some(service),
                },
            ))
        });
        let (service, mut cleanup) = created
            .await
            .map_err(|error| Status::unavailable(error.to_string()))??;
        let started = timeout(
            START_TIMEOUT,
            wait_for_task(commits, service, || self.raft.store()),
        )
        .await;
        let late = |_| Status::unavailable("timed out waiting for the container's network sandbox to start");
        let task_id = started.map_err(late)??;
        cleanup.service = None;
        Ok(Response::new(AttachResponse { task_id }))
    }
}

fn refused(node: NodeId, refusal: &Refusal) -> Status {
    if matches!(refusal, Refusal::OverLimit { .. }) {
        limits::reached(ATTACHED_CONTAINERS, node);
    }
    match refusal.kind() {
        RefusalKind::NotFound => Status::not_found(refusal.to_string()),
        _ => Status::failed_precondition(refusal.to_string()),
    }
}

/// Waits until the task of `service` is running and returns its ID. Fails if the task fails or Raft stops.
async fn wait_for_task(
    mut commits: CommitStream,
    service: ServiceId,
    store: impl Fn() -> Store,
) -> Result<String, Status> {
    loop {
        let outcome = match commits.recv().await {
            Ok(committed) if !committed.replaced => {
                committed.changes.iter().find_map(|change| match change {
                    Change::Task(Delta { new: Some(task), .. }) if task.service == service => {
                        task_outcome(task)
                    }
                    _ => None,
                })
            }
            // The `commits` channel has lagged or the whole store was replaced, so a change to the task may have been
            // missed. Read the task directly from the store.
            Ok(_) | Err(RecvError::Lagged(_)) => {
                store().service_tasks(service).find_map(|task| task_outcome(task))
            }
            Err(RecvError::Closed) => return Err(Status::unavailable("this manager is shutting down")),
        };
        if let Some(outcome) = outcome {
            return outcome;
        }
    }
}

/// Returns the task's ID if the task is running, or `None` while it is still starting. Returns an error if the task has
/// ended or its status contains an error message.
fn task_outcome(task: &Task) -> Option<Result<String, Status>> {
    let err = &task.status.err;
    match task.status.state {
        TaskState::Running => Some(Ok(task.id.to_string())),
        state if state.is_final() || task.status.has_error() => Some(Err(Status::failed_precondition(err))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh_core::testing::{VirtualCluster, service_spec};
    use mesh_model::time::Timestamp;
    use mesh_raft::Committed;
    use tokio::sync::broadcast;

    use super::*;

    #[tokio::test]
    async fn running_task_is_detected_even_if_commit_notifications_were_missed() {
        let mut cluster = VirtualCluster::new(1, 1);
        let service = cluster.create_service(service_spec("run", 1)).unwrap();
        cluster
            .run_until(Duration::from_mins(1), |cluster| cluster.running(service) == 1)
            .unwrap();
        let task = cluster
            .store
            .service_tasks(service)
            .next()
            .unwrap()
            .id
            .to_string();
        let (sender, commits) = broadcast::channel(1);
        for index in 1..4 {
            sender
                .send(Arc::new(Committed {
                    index,
                    at: Timestamp::ZERO,
                    changes: Vec::new(),
                    replaced: false,
                }))
                .unwrap();
        }
        let started = timeout(
            Duration::from_secs(10),
            wait_for_task(commits, service, || cluster.store.clone()),
        );
        assert_eq!(started.await.expect("the task is already running").unwrap(), task);
    }
}

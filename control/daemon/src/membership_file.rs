//! Shares the node's cluster membership record (its ID, role, addresses and so on) among the daemon's components, and
//! persists every change to the record.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::assignment::NodeRoleSpec;
use mesh_rpc::backoff::Backoff;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use crate::error::DaemonError;
use crate::state::{Membership, StateDir};

/// Initial and maximum delay before a failed write is retried.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// A handle to the file that records the node's cluster membership, such as its ID, role and addresses. Clones share
/// the same state.
#[derive(Debug, Clone)]
pub struct MembershipFile {
    state: StateDir,
    now: Arc<watch::Sender<Membership>>,
    /// Lock that serializes writes. Its value is `false` once the file has been closed.
    writing: Arc<Mutex<bool>>,
}

impl MembershipFile {
    /// Creates a handle for a membership that has already been persisted.
    pub fn new(state: StateDir, membership: Membership) -> Self {
        Self {
            state,
            now: Arc::new(watch::Sender::new(membership)),
            writing: Arc::new(Mutex::new(true)),
        }
    }

    /// Returns the current membership.
    pub fn now(&self) -> Membership {
        self.now.borrow().clone()
    }

    /// Subscribes to membership changes.
    pub fn watch(&self) -> watch::Receiver<Membership> {
        self.now.subscribe()
    }

    /// Waits for any write in progress and ignores all later changes, so that the caller can delete the file.
    pub async fn close(&self) {
        *self.writing.lock().await = false;
    }

    /// Applies `change` to the membership record, writes the record to disk, and then notifies subscribers. Does
    /// nothing after [`Self::close`]. If the write fails, returns the error and leaves the record unchanged.
    pub async fn change(&self, change: impl FnOnce(&mut Membership)) -> Result<(), DaemonError> {
        let open = self.writing.lock().await;
        let mut next = self.now();
        change(&mut next);
        if !*open || next == *self.now.borrow() {
            return Ok(());
        }
        let (state, written) = (self.state.clone(), next.clone());
        tokio::task::spawn_blocking(move || state.save(&written))
            .await
            .map_err(|error| DaemonError::part("saving the node's state", &error))??;
        self.now.send_replace(next);
        Ok(())
    }

    /// Persists the manager addresses whenever they change.
    pub async fn persist_managers(self, managers: watch::Receiver<Vec<SocketAddr>>) {
        self.persist_updates(managers, |membership, known| {
            membership.managers.clone_from(known);
        })
        .await;
    }

    /// Persists the node's desired role and the cluster's version whenever the managers change them.
    pub async fn follow(self, role_spec: watch::Receiver<Option<NodeRoleSpec>>) {
        let follow = |membership: &mut Membership, spec: &Option<NodeRoleSpec>| {
            if let Some(spec) = spec {
                membership.role = spec.role;
                membership.cluster_version = membership.cluster_version.max(spec.cluster_version);
            }
        };
        self.persist_updates(role_spec, follow).await;
    }

    /// Persists each new value from `updates` in the membership record. `change` copies the value into the record. A
    /// failed write is retried with backoff, using the latest value.
    pub(crate) async fn persist_updates<T: Clone>(
        self,
        mut updates: watch::Receiver<T>,
        change: impl Fn(&mut Membership, &T),
    ) {
        let mut backoff = RETRY;
        let mut next = updates.changed().await;
        while next.is_ok() {
            let last = updates.borrow_and_update().clone();
            next = match self.change(|membership| change(membership, &last)).await {
                Ok(()) => {
                    backoff.reset();
                    updates.changed().await
                }
                Err(error) => {
                    let wait = backoff.next_wait();
                    tracing::error!(%error, ?wait, "failed to save the node's state; retrying");
                    timeout(wait, updates.changed()).await.unwrap_or(Ok(()))
                }
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use mesh_model::id::{ClusterId, NodeId};
    use mesh_model::spec::Role;

    use super::*;

    fn worker() -> Membership {
        Membership {
            node: NodeId::from_bits(1),
            cluster: ClusterId::from_bits(2),
            role: Role::Worker,
            raft_id: None,
            listen_addr: ([0, 0, 0, 0], 2377).into(),
            advertise_addr: [192, 0, 2, 11].into(),
            advertise_port: 2377,
            data_path_addr: [192, 0, 2, 11].into(),
            address_origins: crate::addresses::Origins::default(),
            managers: Vec::new(),
            runtime: crate::runtime_choice::NodeRuntime::Native,
            leaving: false,
            forcing: false,
            joined_through: crate::state::JoinAddresses::default(),
            cluster_version: mesh_model::version::VersionRange::SUPPORTED.min,
        }
    }

    #[tokio::test]
    async fn membership_change_is_persisted_before_subscribers_see_it() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::new(dir.path().to_owned());
        let membership_file = MembershipFile::new(state.clone(), worker());
        let mut watcher = membership_file.watch();
        let reader = tokio::spawn(async move {
            watcher.changed().await.unwrap();
            (watcher.borrow().role, state.load().unwrap().unwrap().role)
        });
        membership_file
            .change(|membership| membership.role = Role::Manager)
            .await
            .unwrap();
        assert_eq!(reader.await.unwrap(), (Role::Manager, Role::Manager));
    }

    #[tokio::test]
    async fn changes_are_ignored_after_membership_file_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::new(dir.path().to_owned());
        let membership_file = MembershipFile::new(state.clone(), worker());
        membership_file.close().await;
        membership_file
            .change(|membership| membership.role = Role::Manager)
            .await
            .unwrap();
        assert_eq!((membership_file.now(), state.load().unwrap()), (worker(), None));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_write_of_membership_file_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        fs::write(&path, "no directory can be here").unwrap();
        let membership_file = MembershipFile::new(StateDir::new(path.clone()), worker());
        let (role_spec, updates) = watch::channel(None);
        let (managers, known) = watch::channel(Vec::new());
        tokio::spawn(membership_file.clone().follow(updates));
        tokio::spawn(membership_file.clone().persist_managers(known));
        role_spec.send_replace(Some(NodeRoleSpec {
            role: Role::Manager,
            ..NodeRoleSpec::default()
        }));
        let manager: SocketAddr = ([192, 0, 2, 12], 2377).into();
        managers.send_replace(vec![manager]);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(membership_file.now(), worker());
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        let mut now = membership_file.watch();
        let saved = now.wait_for(|now| now.role == Role::Manager && now.managers == [manager]);
        drop(
            timeout(Duration::from_mins(2), saved)
                .await
                .expect("the write should be retried")
                .unwrap(),
        );
    }

    #[tokio::test]
    async fn failed_write_leaves_membership_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "").unwrap();
        let membership_file = MembershipFile::new(StateDir::new(path), worker());
        membership_file
            .change(|membership| membership.role = Role::Manager)
            .await
            .unwrap_err();
        assert_eq!(membership_file.now(), worker());
    }
}

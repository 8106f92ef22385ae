//! Stores the node's certificate and private key and, on managers, the keys that encrypt the Raft state.
//!
//! A worker keeps its certificate and key in a file of their own. A manager keeps them in its key file, together with
//! the data keys that encrypt the Raft log and snapshots. The key file is encrypted with the cluster's unlock key.
//! Unless autolock is enabled, the unlock key is stored in the same file. Every change is persisted before it takes
//! effect.
//!
//! The keys of the node's tunnel are part of its identity, so they are in the same file as the TLS key.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::store::Change;
use mesh_identity::files::IdentityDir;
use mesh_identity::tls::NodeIdentity;
use mesh_identity::{DataKeys, IdentityError, KeyFile, LockError, ManagerKeys, UnlockKey};
use mesh_model::object::Cluster;
use mesh_model::secret::SecretString;
use mesh_raft::disk::{DataKey, KeyRing as RaftKeys};
use mesh_raft::{Raft, ReadError, ReencryptError};
use mesh_rpc::backoff::Backoff;
use mesh_rpc::entropy::SystemEntropy;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::sleep;

/// Delay before a failed update of the key file is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A node's key store. Clones share the same state.
#[derive(Clone)]
pub struct Keys {
    inner: Arc<Inner>,
}

struct Inner {
    files: IdentityDir,
    persisted: Mutex<PersistedKeys>,
    /// Lock that serializes writes, so that readers never wait for the disk. Its value is `false` after [`Keys::close`].
    writing: Mutex<bool>,
}

/// An in-memory copy of the persisted keys.
#[derive(Clone)]
struct PersistedKeys {
    identity: NodeIdentity,
    /// Keys that protect the Raft state. `None` on workers.
    state_keys: Option<StateKeys>,
}

#[derive(Clone)]
struct StateKeys {
    data: DataKeys,
    unlock: UnlockKey,
    autolock: bool,
}

/// The result of loading a node's keys from disk.
pub enum Stored {
    /// The keys are ready to use.
    Open(Keys),
    /// The keys cannot be used until the operator provides the unlock key.
    Locked(LockedKeys),
}

/// The encrypted key file of an autolocked manager.
#[derive(Debug, Clone)]
pub struct LockedKeys {
    files: IdentityDir,
    file: KeyFile,
}

/// An error while applying the cluster's unlock key and autolock setting.
#[derive(Debug, thiserror::Error)]
enum KeysError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("cannot re-encrypt the Raft state with the new data key: {0}")]
    Reencrypt(#[from] ReencryptError),
    #[error("cannot read the current cluster settings: {0}")]
    Read(#[from] ReadError),
    #[error("the background task that updates the manager's key file failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

impl LockedKeys {
    /// Decrypts the keys. Fails if `key` is wrong or the file's contents are invalid.
    pub fn unlock(&self, key: &UnlockKey) -> Result<Keys, IdentityError> {
        let keys = self
            .file
            .unlock(key)
            .map_err(|error| self.files.key_file_error(error))?;
        opened(self.files.clone(), &keys, key.clone(), true)
    }
}

fn opened(
    files: IdentityDir,
    keys: &ManagerKeys,
    unlock: UnlockKey,
    autolock: bool,
) -> Result<Keys, IdentityError> {
    let identity = NodeIdentity::from_pem(&keys.node_pem)?;
    let state_keys = StateKeys {
        data: keys.data.clone(),
        unlock,
        autolock,
    };
    Ok(Keys::of(
        files,
        PersistedKeys {
            identity,
            state_keys: Some(state_keys),
        },
    ))
}

impl Keys {
    fn of(files: IdentityDir, persisted: PersistedKeys) -> Self {
        Self {
            inner: Arc::new(Inner {
                files,
                persisted: Mutex::new(persisted),
                writing: Mutex::new(true),
            }),
        }
    }

    /// Persists the identity of a node that has just joined and returns its key store. Fails if the file cannot be
    /// written.
    pub fn joined(files: IdentityDir, identity: NodeIdentity) -> Result<Self, IdentityError> {
        files.save_node(&identity)?;
        Ok(Self::of(
            files,
            PersistedKeys {
                identity,
                state_keys: None,
            },
        ))
    }

    /// Generates data keys for a cluster's first manager and persists them with `identity`. Fails if the key file
    /// cannot be written.
    pub fn for_first_manager(
        files: IdentityDir,
        identity: NodeIdentity,
        unlock: UnlockKey,
        autolock: bool,
    ) -> Result<Self, IdentityError> {
        let data = DataKeys::create(&mut SystemEntropy);
        let persisted = PersistedKeys {
            identity,
            state_keys: Some(StateKeys {
                data,
                unlock,
                autolock,
            }),
        };
        save(&files, &persisted)?;
        Ok(Self::of(files, persisted))
    }

    /// Loads the node's keys from `files`. Fails if they are missing, unreadable or corrupt.
    pub fn load(files: IdentityDir) -> Result<Stored, IdentityError> {
        let Some(file) = files.load_keys()? else {
            let identity = files.load_node()?;
            return Ok(Stored::Open(Self::of(
                files,
                PersistedKeys {
                    identity,
                    state_keys: None,
                },
            )));
        };
        if file.is_locked() {
            return Ok(Stored::Locked(LockedKeys { files, file }));
        }
        let keys = file.open().map_err(|error| files.key_file_error(error))?;
        Ok(Stored::Open(opened(
            files,
            &keys,
            file.unlock_key()?.clone(),
            false,
        )?))
    }

    fn persisted(&self) -> MutexGuard<'_, PersistedKeys> {
        self.inner.persisted.lock()
    }

    /// Applies `change` and persists the result. On error, the keys in memory are unchanged.
    fn change(&self, change: impl FnOnce(&mut PersistedKeys)) -> Result<(), IdentityError> {
        let is_open = self.inner.writing.lock();
        let mut next = self.persisted().clone();
        change(&mut next);
        if *is_open {
            save(&self.inner.files, &next)?;
        }
        *self.persisted() = next;
        Ok(())
    }

    /// Waits for any write in progress and keeps later changes off the disk, so that the caller can delete the files.
    pub async fn close(&self) {
        let inner = Arc::clone(&self.inner);
        let close = move || *inner.writing.lock() = false;
        let _never_panics = tokio::task::spawn_blocking(close).await;
    }

    /// Stores each value of `ring` with the node's identity, until the channel closes. Failed writes are retried.
    pub async fn persist_overlay_keys(self, mut ring: watch::Receiver<Vec<u8>>) {
        let mut backoff = Backoff::new(RETRY_DELAY, Duration::from_secs(30));
        while ring
            .wait_for(|ring| *ring != self.identity().overlay_keys())
            .await
            .is_ok()
        {
            let (keys, latest) = (self.clone(), ring.borrow().clone());
            let write = move || Ok(keys.change(|persisted| persisted.identity.set_overlay_keys(&latest))?);
            match tokio::task::spawn_blocking(write)
                .await
                .unwrap_or_else(|error| Err(KeysError::Task(error)))
            {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    tracing::warn!(%error, "failed to save the overlay encryption keys; retrying");
                    sleep(backoff.next_wait()).await;
                }
            }
        }
    }

    /// Returns the node's certificate and private key.
    pub fn identity(&self) -> NodeIdentity {
        self.persisted().identity.clone()
    }

    /// Returns the unlock key that currently encrypts the key file, or `None` on a worker.
    pub fn unlock_key(&self) -> Option<SecretString> {
        self.persisted()
            .state_keys
            .as_ref()
            .map(|keys| SecretString::new(keys.unlock.to_string()))
    }

    /// Replaces the node's certificate and private key. Fails if they cannot be persisted.
    pub fn renew(&self, mut identity: NodeIdentity) -> Result<(), IdentityError> {
        self.change(|persisted| {
            identity.set_overlay_keys(&persisted.identity.overlay_keys());
            persisted.identity = identity;
        })
    }

    /// Returns the keys that encrypt the Raft state, creating them if the node has none. Fails if new keys cannot be
    /// persisted.
    ///
    /// New keys are stored without autolock until [`Self::follow`] applies the cluster's settings.
    pub fn open_state_keys(&self) -> Result<RaftKeys, IdentityError> {
        if let Some(state_keys) = &self.persisted().state_keys {
            return Ok(raft_keys(&state_keys.data));
        }
        let entropy = &mut SystemEntropy;
        let data = DataKeys::create(entropy);
        let keys = raft_keys(&data);
        let state_keys = StateKeys {
            data,
            unlock: UnlockKey::new(entropy),
            autolock: false,
        };
        self.change(|persisted| persisted.state_keys = Some(state_keys))?;
        Ok(keys)
    }

    /// Deletes the manager's data keys, which makes its Raft state unreadable. Fails if the change cannot be persisted.
    pub fn forget_state_keys(&self) -> Result<(), IdentityError> {
        if self.persisted().state_keys.is_none() {
            return Ok(());
        }
        self.change(|persisted| persisted.state_keys = None)
    }

    /// Applies an unlock key and an autolock setting to the key file. Returns whether the unlock key changed. If it
    /// changed, the key that encrypts the Raft state is rotated too. Does nothing if the node has no keys for the Raft
    /// state.
    fn relock(&self, unlock: &UnlockKey, autolock: bool) -> Result<bool, IdentityError> {
        let (same_key, same_lock) = match &self.persisted().state_keys {
            Some(state_keys) => (state_keys.unlock.matches(unlock), state_keys.autolock == autolock),
            None => return Ok(false),
        };
        if !(same_key && same_lock) {
            self.change(|persisted| {
                if let Some(state_keys) = &mut persisted.state_keys {
                    (state_keys.unlock, state_keys.autolock) = (unlock.clone(), autolock);
                    if !same_key {
                        state_keys.data.rotate(&mut SystemEntropy);
                    }
                }
            })?;
        }
        Ok(!same_key)
    }

    /// Returns the keys that encrypt the Raft state if a key rotation is in progress, and `None` otherwise. A rotation
    /// lasts until the older keys have been retired.
    fn rotating(&self) -> Option<RaftKeys> {
        let persisted = self.persisted();
        let data = &persisted.state_keys.as_ref()?.data;
        data.older().next().map(|_| raft_keys(data))
    }

    fn retire_older(&self) -> Result<(), IdentityError> {
        self.change(|persisted| {
            if let Some(state_keys) = &mut persisted.state_keys {
                state_keys.data.retire_older();
            }
        })
    }

    /// Applies the cluster's unlock key and autolock setting. Also completes any pending rotation of the data key,
    /// which encrypts the Raft state.
    ///
    /// A change of the unlock key also rotates the data key. As a result, the old unlock key and an old copy of the key
    /// file are not enough to decrypt new or re-encrypted state.
    async fn reconcile(&self, cluster: &Cluster, raft: &Raft) -> Result<(), KeysError> {
        let unlock: UnlockKey = cluster.unlock_key.expose().parse()?;
        let (keys, autolock) = (self.clone(), cluster.spec.autolock);
        let relocked = tokio::task::spawn_blocking(move || keys.relock(&unlock, autolock)).await??;
        if relocked {
            tracing::info!(
                autolock,
                "re-encrypted the manager's key file with the new unlock key"
            );
        }
        if let Some(keys) = self.rotating() {
            raft.reencrypt(keys).await?;
            let keys = self.clone();
            tokio::task::spawn_blocking(move || keys.retire_older()).await??;
            tracing::info!("re-encrypted the Raft state with a new data key");
        }
        Ok(())
    }

    /// Reads the cluster's unlock key and autolock setting with a linearizable Raft read, and applies them to the key
    /// file. The local store is not used, because it can be stale just after startup and could wrongly enable or
    /// disable autolock.
    async fn reconcile_latest(&self, raft: &Raft) -> Result<(), KeysError> {
        match raft.read().await?.cluster() {
            Some(cluster) => self.reconcile(cluster, raft).await,
            None => Ok(()),
        }
    }

    /// Keeps the key file in sync with the cluster's unlock key and autolock setting until Raft stops.
    pub async fn follow(self, raft: Raft) {
        let mut changes = raft.watch_changes(|change| matches!(change, Change::Cluster(_)));
        let mut failures = 0_u32;
        loop {
            let result = self.reconcile_latest(&raft).await;
            failures = if matches!(result, Ok(()) | Err(KeysError::Read(_))) {
                0
            } else {
                failures + 1
            };
            let waited = async {
                match &result {
                    Ok(()) => std::future::pending().await,
                    // Reading the cluster's settings from Raft is expected to fail while there is no quorum, so retry
                    // without logging.
                    Err(KeysError::Read(_)) => sleep(RETRY_DELAY).await,
                    Err(error) => {
                        tracing::error!(%error, "failed to apply the cluster's unlock key and autolock setting; retrying");
                        // Back off, because each attempt can fill the disk with a copy of the state.
                        sleep(RETRY_DELAY * (1 << failures.min(8)) / 2).await;
                    }
                }
            };
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                () = waited => {}
            }
        }
    }
}

fn save(files: &IdentityDir, persisted: &PersistedKeys) -> Result<(), IdentityError> {
    let Some(state_keys) = &persisted.state_keys else {
        return files.save_node(&persisted.identity);
    };
    let keys = ManagerKeys {
        data: state_keys.data.clone(),
        node_pem: persisted.identity.to_pem().clone(),
    };
    files.save_keys(&KeyFile::encrypt(
        &keys,
        &state_keys.unlock,
        state_keys.autolock,
        &mut SystemEntropy,
    )?)
}

/// Converts the key file's `DataKeys` to `RaftKeys`, with which Raft encrypts its log and snapshots.
fn raft_keys(data: &DataKeys) -> RaftKeys {
    let key = |(id, bytes): (u32, &[u8; 32])| DataKey { id, bytes: *bytes };
    data.older()
        .map(key)
        .fold(RaftKeys::new(key(data.newest())), RaftKeys::with_previous)
}

#[cfg(test)]
mod tests;

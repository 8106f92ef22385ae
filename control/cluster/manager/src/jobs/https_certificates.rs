//! Performs the steps of [`mesh_core::features::certificates`] while this manager is the leader.
//!
//! Steps that need no network are committed in batches, so a slow CA never delays a new route. Each other step is a
//! job, and a host has at most one job at a time.

mod client;
mod dns;
mod job;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::features::certificates;
use mesh_core::features::certificates::{Agenda, FailedAttempt, Source, Step, fits, next_step, replace_keys};
use mesh_core::store::{Store, Transaction, Write};
use mesh_identity::{IdentityError, https};
use mesh_model::content::Secret;
use mesh_model::object::{Cause, Certificate, HttpsKeys};
use mesh_model::route::Host;
use mesh_model::time::Timestamp;
use mesh_process::essential;
use mesh_raft::{ProposeError, Raft, StoreAccess, TransactError, transact};
use mesh_rpc::clock::now;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::Instrument;

use self::job::{Job, Shared};
use super::driver;
use crate::convergence::ConvergenceWatch;

/// Maximum number of hosts in one transaction.
const BATCH_MAX: usize = 32;

/// Delay before a failed write to the store is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum time between two readings of the wall clock, which can step.
const SLEEP_MAX: Duration = Duration::from_mins(1);

/// An error that prevents the leader from storing certificates.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the cluster is not initialized")]
    NoCluster,
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Authority(#[from] TransactError<IdentityError>),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// Returns the internal CA, and creates it on first use. Fails if it cannot be stored.
pub async fn authority(access: &(impl StoreAccess + ?Sized)) -> Result<HttpsKeys, StoreError> {
    let stored = || access.store().cluster()?.https.clone();
    if stored().is_none() {
        let create = |store: &Store| {
            let Some(cluster) = store.cluster().filter(|it| it.https.is_none()) else {
                return Ok(((), None));
            };
            Ok((
                (),
                Some(replace_keys(
                    store,
                    cluster,
                    https::create_authority(cluster.id, now())?,
                    now(),
                )),
            ))
        };
        transact::<_, IdentityError>(access, create).await?;
    }
    stored().ok_or(StoreError::NoCluster)
}

/// The leader's job that maintains the certificates.
pub(super) struct CertificateIssuer(Arc<Shared>);

impl CertificateIssuer {
    pub fn new(raft: Raft, convergence: ConvergenceWatch, dns_hook: Option<PathBuf>) -> Self {
        Self(Arc::new(Shared::new(raft, convergence, dns_hook)))
    }
}

impl driver::Job for CertificateIssuer {
    const NAME: &'static str = "HTTPS certificates";

    async fn run(&self) {
        Term::default().run(&self.0).await;
    }
}

/// The state of one term of leadership. Dropping it cancels the jobs.
#[derive(Default)]
struct Term {
    agenda: Agenda,
    /// The running jobs. Each returns its host and the delay until the host's next periodic check.
    jobs: JoinSet<(Host, Duration)>,
    busy: BTreeSet<Host>,
    check_at: BTreeMap<Host, Timestamp>,
}

impl Term {
    async fn run(mut self, shared: &Arc<Shared>) {
        let raft = &shared.raft;
        let mut commits = raft.commits();
        // The local store of a new leader can lack the previous leader's last order.
        match raft.read().await {
            Ok(store) => self.agenda.add_all(&store),
            Err(_) => return sleep(RETRY_DELAY).await,
        }
        loop {
            if let Err(error) = self.advance(shared).await {
                tracing::warn!(%error, "failed to store HTTPS certificates; will retry");
                sleep(RETRY_DELAY).await;
                self.agenda.add_all(&raft.store());
            }
            let wait = self
                .agenda
                .wake_at()
                .map_or(Duration::MAX, |at| at.since(now()).min(SLEEP_MAX));
            tokio::select! {
                committed = commits.recv() => match (committed, raft.store()) {
                    (Ok(entry), store) if !entry.replaced => {
                        entry.changes.iter().for_each(|change| self.agenda.observe(&store, change));
                    }
                    (_, store) => self.agenda.add_all(&store),
                },
                Some(Ok((host, delay))) = self.jobs.join_next() => {
                    self.busy.remove(&host);
                    self.check_at.insert(host.clone(), now() + delay);
                    self.agenda.schedule(host, Timestamp::ZERO);
                }
                () = sleep(wait) => {}
            }
        }
    }

    /// Performs the next step of the hosts that are due. A committed write makes its host due again.
    async fn advance(&mut self, shared: &Arc<Shared>) -> Result<(), StoreError> {
        let raft = &shared.raft;
        let mut writes = Vec::new();
        while writes.len() < BATCH_MAX
            && let Some(host) = self.agenda.pop(now())
        {
            let store = raft.store();
            let check_at = self.check_at.get(&host).copied().unwrap_or_default();
            let job = |acme| Job {
                shared: shared.clone(),
                host: host.clone(),
                acme,
            };
            match next_step(&store, &host, check_at, now()) {
                Step::Wait(Some(at)) => self.agenda.schedule(host, at),
                Step::Wait(None) => drop(self.check_at.remove(&host)),
                Step::Write(write) => writes.push(write),
                Step::Sign => writes.push(local_write(&store, &authority(raft).await?, host, None)?),
                Step::Import(secret) => {
                    writes.push(local_write(&store, &authority(raft).await?, host, Some(secret))?);
                }
                Step::Order(acme) => self.start(&host, job(acme).order()),
                Step::CheckRenewal(acme) => self.start(&host, job(acme).check_renewal()),
                Step::CheckDns(acme) => self.start(&host, job(acme).check_dns()),
            }
        }
        if !writes.is_empty() {
            raft.propose(Transaction { at: now(), writes }).await?;
        }
        Ok(())
    }

    fn start(&mut self, host: &Host, work: impl Future<Output = Duration> + Send + 'static) {
        if self.busy.insert(host.clone()) {
            let span = tracing::error_span!("certificate", %host);
            let host = host.clone();
            let work = Box::pin(work.instrument(span));
            self.jobs.spawn(essential::guarded("certificate job", async {
                (host, work.await)
            }));
        }
    }
}

/// Returns the write that stores the certificate in `secret`, or a new certificate from the internal CA.
fn local_write(
    store: &Store,
    keys: &HttpsKeys,
    host: Host,
    secret: Option<Arc<Secret>>,
) -> Result<Write, IdentityError> {
    let stored = store.certificate(&host);
    let mut next = match stored {
        Some(stored) if secret.is_some() => Certificate::clone(stored),
        Some(stored) => Certificate {
            issued: https::sign(keys, &host, now())?,
            ..Certificate::clone(stored)
        },
        None => {
            let issued = https::sign(keys, &host, now())?;
            Certificate::new(host, issued)
        }
    };
    if let Some(secret) = secret {
        match https::import(&secret, &next.host, now()) {
            Ok(issued) if fits(store, &next.host, &issued) => (next.issued, next.failure) = (issued, None),
            refused => {
                let reason = refused.map_or_else(
                    |it| it.to_string(),
                    |_| "all certificates exceed 12 MiB".to_owned(),
                );
                let attempt =
                    FailedAttempt::new(Cause::Secret, format!("secret {}: {reason}", secret.spec.name));
                certificates::record_failure(&mut next, &Source::Secret(secret), attempt, now());
            }
        }
    }
    Ok(if stored.is_some() {
        Write::update(next.into())
    } else {
        Write::create(next.into())
    })
}

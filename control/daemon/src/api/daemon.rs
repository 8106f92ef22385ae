//! The real daemon and its raft, as the API's [`Backend`] and [`ReplicatedStore`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_agent::node_description::hostname;
use mesh_api::engine::system::Holdings;
use mesh_api::mesh::{Checkup, Counters, Flow, NameQuestion, Vip};
use mesh_core::id::{NodeId, TaskId};
use mesh_core::object::Health;
use mesh_core::store::Store;
use mesh_dns::question::{Explanation, Question};
use mesh_dns::stats::Stats;
use mesh_manager::convergence::ConvergenceStatus;
use mesh_manager::forward::LeaderClient;
use mesh_manager::node_clients::NodeClients;
use mesh_metrics::Figures;
use mesh_observe::checkup;
use mesh_observe::flows::node as flows;
use mesh_observe::flows::query::FlowQuery;
use mesh_observe::view::{self, Names};
use mesh_raft::{ForcedCluster, Raft, RaftRole};
use mesh_rpc::proto::AttachRequest;
use mesh_runtime::Runtime;
use mesh_runtime::images::Images;
use mesh_runtime::volume::Volumes;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio_stream::wrappers::{BroadcastStream, WatchStream};
use tokio_util::sync::CancellationToken;

use super::backend::{Backend, Peers, ReplicatedStore, StoreEvent};
use super::engine::{Engine, SharedNetwork};
use super::error::ApiError;
use super::{metrics, question_watch, serve_backend};
use crate::daemon::{Daemon, InitRequest, JoinRequest, JoinTokens, NodeInfo};
use crate::error::DaemonError;

/// Serves the API of `daemon` until `shutdown` resolves; requests under way are answered first.
pub async fn serve(
    daemon: Daemon,
    listener: UnixListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    let remote = daemon.remote_api().clone();
    serve_backend(Arc::new(daemon), remote, listener, shutdown).await;
}

/// Serves the metrics of `daemon` to whoever reaches `addr`, until `stop`.
pub async fn serve_metrics(daemon: Daemon, addr: SocketAddr, stop: CancellationToken) {
    let scrape = move || {
        let daemon = daemon.clone();
        async move { metrics::text(&daemon).await }
    };
    mesh_metrics::serve(addr, scrape, stop).await;
}

#[async_trait]
impl Backend for Daemon {
    async fn init(&self, request: InitRequest) -> Result<NodeId, DaemonError> {
        self.init(request).await
    }

    async fn preview_new_cluster(&self) -> Result<ForcedCluster, DaemonError> {
        Daemon::preview_new_cluster(self).await
    }

    async fn unlock(&self, key: &str) -> Result<(), DaemonError> {
        Daemon::unlock(self, key).await
    }

    async fn rotate_root(&self) -> Result<(), DaemonError> {
        Daemon::rotate_root(self).await
    }

    async fn join(&self, request: JoinRequest) -> Result<(), DaemonError> {
        self.join(request).await
    }

    async fn leave(&self, force: bool) -> Result<(), DaemonError> {
        self.leave(force).await
    }

    fn manager(&self) -> Result<Arc<dyn ReplicatedStore>, DaemonError> {
        Ok(Arc::new(Daemon::manager(self)?))
    }

    fn leader_client(&self) -> Option<LeaderClient> {
        Some(self.serving().ok()?.leader_client)
    }

    fn node_clients(&self) -> Option<NodeClients> {
        Some(self.serving().ok()?.node_clients)
    }

    fn runtime(&self) -> Result<Arc<dyn Runtime>, DaemonError> {
        Daemon::runtime(self)
    }

    fn health(&self) -> watch::Receiver<BTreeMap<TaskId, Health>> {
        Daemon::health(self)
    }

    async fn wait_converged(
        &self,
        known: u64,
        index: u64,
        patience: Duration,
    ) -> Result<ConvergenceStatus, DaemonError> {
        Ok(self.convergence()?.wait(known, index, patience).await)
    }

    fn info(&self) -> NodeInfo {
        self.info()
    }

    fn images(&self) -> Arc<dyn Images> {
        self.images()
    }

    fn engine(&self) -> Option<Engine> {
        Daemon::engine(self)
    }

    async fn attach(&self, wanted: AttachRequest) -> Result<Option<SharedNetwork>, ApiError> {
        match self.attachments() {
            Some(attachments) => attachments.attach(wanted).await,
            None => Ok(None),
        }
    }

    fn join_tokens(&self) -> Result<JoinTokens, DaemonError> {
        self.join_tokens()
    }

    fn volumes(&self) -> Arc<dyn Volumes> {
        Daemon::volumes(self)
    }

    async fn vips(&self) -> Result<Vec<Vip>, ApiError> {
        let seen = self.dataplane()?.vips();
        let names = Names::read(store(self).as_ref());
        Ok(seen.into_iter().map(|vip| names.vip(vip)).collect())
    }

    async fn flows(&self, query: FlowQuery) -> Result<Vec<Flow>, ApiError> {
        let (dataplane, store) = (self.dataplane()?, store(self));
        let list = move || flows::list(&dataplane, &query, &Names::read(store.as_ref()));
        let listed = tokio::task::spawn_blocking(list).await.map_err(|error| broken(&error))?;
        listed.map_err(|error| broken(&error))
    }

    async fn follow_flows(&self, query: FlowQuery) -> Result<BoxStream<'static, Flow>, ApiError> {
        let daemon = self.clone();
        Ok(flows::follow(&self.dataplane()?, query, move || store(&daemon)).await)
    }

    async fn checkup(&self) -> Result<Checkup, ApiError> {
        let paths = self.dataplane()?.check_paths().await;
        Ok(checkup::of_node(hostname(), paths, &self.encryption()?.sessions().await))
    }

    fn holdings(&self) -> Option<Holdings> {
        Some(view::holdings(&self.dataplane().ok()?.holdings()))
    }

    async fn counters(&self) -> Result<Counters, ApiError> {
        let seen = self.dataplane()?.counters().await.map_err(|error| broken(&error))?;
        let names = async { self.dns_server().await.ok()?.stats().await.ok() }.await;
        let dns = names.iter().flat_map(Stats::by_name).map(|(name, count)| (name.to_owned(), count));
        Ok(Counters { dns: dns.collect(), ..view::counters(seen) })
    }

    async fn figures(&self) -> Figures {
        Daemon::figures(self).await
    }

    async fn follow_questions(&self) -> Result<BoxStream<'static, NameQuestion>, ApiError> {
        question_watch::follow(self).await
    }

    async fn ask_name(&self, question: &Question) -> Result<Explanation, ApiError> {
        let asked = self.dns_server().await?.explain(question).await;
        asked.map_err(|error| DaemonError::part("DNS server", &error).into())
    }
}

/// The store, on a manager.
fn store(daemon: &Daemon) -> Option<Store> {
    Daemon::manager(daemon).ok().map(|raft| raft.store())
}

fn broken(error: &dyn std::error::Error) -> ApiError {
    DaemonError::part("dataplane", error).into()
}

#[async_trait]
impl ReplicatedStore for Raft {
    fn events(&self) -> BoxStream<'static, StoreEvent> {
        let events = BroadcastStream::new(self.commits()).map(|committed| match committed {
            Ok(entry) if !entry.replaced => StoreEvent::Applied(entry),
            Ok(_) | Err(_) => StoreEvent::Lagged,
        });
        events.boxed()
    }

    fn alarm(&self) -> Option<String> {
        self.status().borrow().alarm.as_ref().map(ToString::to_string)
    }

    fn peers(&self) -> Peers {
        let state = self.status().borrow().clone();
        let heard = self.active_peers().borrow().clone();
        Peers { leader: state.leader, leads: state.role == RaftRole::Leader, heard }
    }

    async fn answering(&self) -> BTreeSet<u64> {
        Raft::reachable_managers(self).await
    }

    fn follow_peers(&self) -> BoxStream<'static, Peers> {
        let roles = WatchStream::from_changes(self.status()).map(|_| ());
        let heard = WatchStream::from_changes(self.active_peers()).map(|_| ());
        let raft = self.clone();
        let start = futures_util::stream::once(std::future::ready(()));
        let changes = start.chain(futures_util::stream::select(roles, heard));
        changes.map(move |()| ReplicatedStore::peers(&raft)).boxed()
    }
}

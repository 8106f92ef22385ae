//! User requests to the simulated test cluster. Each request runs a command and commits its transaction immediately.

use std::collections::BTreeSet;

use mesh_model::content::ContentSpec;
use mesh_model::id::{Id, NetworkId, NodeId, ServiceId};
use mesh_model::spec::{ClusterSpec, NetworkSpec, NodeSpec, ServiceSpec};

use super::VirtualCluster;
use crate::command::refusal::Refusal;
use crate::command::stack::{Deployment, Options, Plan, Problem};
use crate::command::{self, UpdateCluster};
use crate::store::ContentKind;

impl VirtualCluster {
    pub fn create_service(&mut self, spec: ServiceSpec) -> Result<ServiceId, Refusal> {
        let (id, transaction) = command::create_service(&self.store, spec, self.now, &mut self.entropy)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(id)
    }

    /// Applies `change` to a service's current spec and commits the update.
    pub fn update_service(
        &mut self,
        id: ServiceId,
        change: impl FnOnce(&mut ServiceSpec),
    ) -> Result<(), Refusal> {
        let service = self.store.service(id).expect("a service").clone();
        let mut spec = service.spec.clone();
        change(&mut spec);
        let transaction = command::update_service(&self.store, id, service.meta.version, spec, self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    /// Rolls a service back to its previous spec.
    pub fn rollback_service(&mut self, id: ServiceId) -> Result<(), Refusal> {
        let version = self.store.service(id).expect("a service").meta.version;
        let transaction = command::rollback_service(&self.store, id, version, self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    /// Sets a service's number of replicas, or a job's total completions.
    pub fn scale_service(&mut self, id: ServiceId, number: u32) -> Result<(), Refusal> {
        let version = self.store.service(id).expect("a service").meta.version;
        let transaction = crate::testing::scale_service(&self.store, id, version, number, self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    /// Starts rebalancing a service's tasks across the nodes.
    pub fn rebalance_service(&mut self, id: ServiceId, parallelism: u32) -> Result<(), Refusal> {
        let transaction = command::rebalance_service(&self.store, id, parallelism, self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    pub fn remove_service(&mut self, id: ServiceId) -> Result<(), Refusal> {
        let transaction = command::remove_service(&self.store, id, self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    /// Commits the deployment or rollback that `build` returns.
    pub fn change_stack(
        &mut self,
        options: &Options,
        build: impl FnOnce(Deployment<'_>) -> Result<Plan, Problem>,
    ) -> Result<Plan, Problem> {
        let plan = build(Deployment::new(&self.store, options, self.now, &mut self.entropy))?;
        self.commit(&plan.transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(plan)
    }

    /// Creates a secret or config.
    pub fn create_content<K: ContentKind>(&mut self, spec: ContentSpec) -> Result<Id<K>, Refusal> {
        let (id, transaction) = command::create_content(&self.store, spec, self.now, &mut self.entropy)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(id)
    }

    /// Removes a secret or config.
    pub fn remove_content<K: ContentKind>(&mut self, id: Id<K>) -> Result<(), Refusal> {
        let transaction = command::remove_content(&self.store, id, self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    pub fn create_network(&mut self, spec: NetworkSpec) -> Result<NetworkId, Refusal> {
        let (id, transaction) = command::create_network(&self.store, spec, self.now, &mut self.entropy)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(id)
    }

    /// Applies `change` to the cluster's current spec and commits the update.
    pub fn update_cluster(&mut self, change: impl FnOnce(&mut ClusterSpec)) -> Result<(), Refusal> {
        let cluster = self.store.cluster().expect("a cluster");
        let (version, mut spec) = (cluster.meta.version, cluster.spec.clone());
        change(&mut spec);
        let request = UpdateCluster {
            version,
            spec: Some(spec),
            ..UpdateCluster::default()
        };
        let transaction = command::update_cluster(&self.store, request, self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    /// Applies `change` to a node's current spec and commits the update.
    pub fn update_node(&mut self, id: NodeId, change: impl FnOnce(&mut NodeSpec)) -> Result<(), Refusal> {
        let node = self.store.node(id).expect("a node").clone();
        let mut spec = node.spec.clone();
        change(&mut spec);
        let all = self.managers();
        let transaction = command::update_node(&self.store, id, node.meta.version, spec, &all, self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    pub fn remove_node(&mut self, id: NodeId, force: bool) -> Result<(), Refusal> {
        let transaction = command::remove_node(&self.store, id, force, &self.managers(), self.now)?;
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    /// Makes a node leave the cluster and disconnect.
    pub fn leave_cluster(&mut self, id: NodeId) -> Result<(), Refusal> {
        let transaction = command::leave_cluster(&self.store, id, false, &self.managers(), self.now)?;
        self.silence(id);
        self.commit(&transaction)
            .expect("a transaction built from the current store cannot conflict");
        Ok(())
    }

    /// Returns the Raft IDs of all managers. The simulation treats every manager as reachable.
    fn managers(&self) -> BTreeSet<u64> {
        self.store
            .nodes()
            .filter_map(|node| Some(node.manager.as_ref()?.raft_id))
            .collect()
    }
}

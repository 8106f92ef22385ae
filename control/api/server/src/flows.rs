//! Flows of this node, and of the whole cluster: those remembered now, or with `follow=1` what happens from now on. Both take
//! `filters` and `limit`.

use std::sync::Arc;

use crate::observe::flows::cluster::{FLOW_MAX, gather};
use crate::observe::flows::query::FlowQuery;
use crate::observe::nodes::{Cluster, Flows};
use axum::extract::State;
use axum::response::Response;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::Flow;
use mesh_core::id::NodeId;
use mesh_core::store::Store;
use mesh_manager::node_clients::{NodeClients, NodeRequestError, RESPONSE_TIMEOUT};
use mesh_rpc::proto::{CheckupRequest, FlowsRequest};
use tonic::Status;

use super::backend::ReplicatedStore;
use super::error::ApiError;
use super::extract::Params;
use super::mesh::endless;
use super::{Api, wire};

/// `GET /mesh/v1/flows`
pub async fn of_node(State(api): State<Api>, params: Params) -> Result<Response, ApiError> {
    Ok(endless(&api, local(&api, query_of(&params)?).await?))
}

/// `GET /mesh/v1/cluster/flows`
pub async fn of_cluster(State(api): State<Api>, params: Params) -> Result<Response, ApiError> {
    Ok(endless(&api, gather(Nodes::of(&api)?, query_of(&params)?)?))
}

/// Returns the flows or flow events of this node.
pub async fn local(api: &Api, query: FlowQuery) -> Result<BoxStream<'static, Flow>, ApiError> {
    query.check_nodes(&[])?;
    if query.follow {
        return api.backend.follow_flows(query).await;
    }
    Ok(stream::iter(api.backend.flows(query).await?).boxed())
}

/// Parses and validates a flow query. `filters` is in Docker's JSON format.
pub fn query(filters: &str, follow: bool, limit: Option<u64>) -> Result<FlowQuery, ApiError> {
    Ok(FlowQuery::new(Filters::parse(filters)?, follow, limit)?)
}

fn query_of(params: &Params) -> Result<FlowQuery, ApiError> {
    query(params.text("filters"), params.switch("follow"), params.number("limit")?)
}

/// The nodes, as this manager asks them.
pub struct Nodes {
    replicated: Arc<dyn ReplicatedStore>,
    clients: NodeClients,
}

impl Nodes {
    pub fn of(api: &Api) -> Result<Self, ApiError> {
        Ok(Self {
            replicated: api.backend.manager()?,
            clients: api.backend.node_clients().ok_or(ApiError::NotManager)?,
        })
    }
}

impl Cluster for Nodes {
    fn store(&self) -> Store {
        self.replicated.store()
    }

    fn leads(&self) -> bool {
        self.replicated.peers().leads
    }

    async fn flows(&self, node: NodeId, request: FlowsRequest) -> Result<Flows, String> {
        let mut client = self.clients.client(node, RESPONSE_TIMEOUT).max_decoding_message_size(FLOW_MAX);
        let flows = client.flows(request).await.map_err(reason)?.into_inner();
        Ok(flows.map_ok(wire::decode_flow).map_err(|_| "its connection has ended".to_owned()).boxed())
    }

    async fn checkup(&self, node: NodeId, limit: usize) -> Result<Vec<u8>, String> {
        let mut client = self.clients.client(node, RESPONSE_TIMEOUT).max_decoding_message_size(limit);
        Ok(client.checkup(CheckupRequest {}).await.map_err(reason)?.into_inner().json)
    }
}

/// Describes a failed call. The node's own error text is omitted, because it could contain terminal escape sequences.
pub fn reason(status: Status) -> String {
    match NodeRequestError::of(&status) {
        Some(error) => error.to_string(),
        None => format!("it answers {}", ApiError::from(status).status()),
    }
}

//! Flows of this node, and of the whole cluster: those remembered now, or with `follow=1` what happens from now on. Both take
//! `filters` and `limit`.

use std::sync::Arc;

use crate::observe::flows::cluster::gather;
use crate::observe::flows::query::FlowQuery;
use crate::observe::nodes::{Cluster, Pieces};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use futures_util::{StreamExt, TryStreamExt};
use mesh_api::engine::filter::Filters;
use mesh_core::id::NodeId;
use mesh_core::store::Store;
use mesh_manager::node_clients::NodeClients;

use super::Api;
use super::backend::ReplicatedStore;
use super::error::ApiError;
use super::extract::Params;
use super::mesh::{endless, json_lines, line};

/// `GET /mesh/v1/flows`
pub async fn of_node(State(api): State<Api>, params: Params) -> Result<Response, ApiError> {
    let query = query(&params)?;
    query.check_nodes(&[])?;
    if query.follow {
        return Ok(endless(&api, api.backend.follow_flows(query).await?));
    }
    let lines = futures_util::stream::iter(api.backend.flows(query).await?);
    Ok(json_lines(Body::from_stream(lines.map(|flow| Ok::<_, ApiError>(line(&flow))))))
}

/// `GET /mesh/v1/cluster/flows`
pub async fn of_cluster(State(api): State<Api>, params: Params) -> Result<Response, ApiError> {
    Ok(endless(&api, gather(Nodes::of(&api)?, query(&params)?)?))
}

fn query(params: &Params) -> Result<FlowQuery, ApiError> {
    let filters = Filters::parse(params.text("filters"))?;
    Ok(FlowQuery::new(filters, params.switch("follow"), params.number("limit")?)?)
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

    async fn get(&self, node: NodeId, target: &str) -> Result<Pieces, String> {
        let request = Request::get(target).body(Body::empty()).map_err(|error| error.to_string())?;
        let answer = self.clients.send(node, request).await.map_err(|error| error.to_string())?;
        if !answer.status().is_success() {
            return Err(format!("it answers {}", answer.status()));
        }
        Ok(answer.into_body().into_data_stream().map_err(|_| "its connection has ended".to_owned()).boxed())
    }
}

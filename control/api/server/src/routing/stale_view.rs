//! Marks the responses of a manager that cannot store changes. The tasks that it shows may have ended.

use axum::extract::{FromRef, Request};
use axum::http::HeaderValue;
use axum::response::Response;
use mesh_api::STALE_VIEW_HEADER;

use super::route::Route;
use super::state::Api;
use crate::observe::ObserveApi;

/// Serves `request` from this manager's store, and adds [`STALE_VIEW_HEADER`] to the response if that store is stale.
pub async fn serve(api: Api, route: &Route, request: Request) -> Response {
    let mut response = (route.handler)(request, api.clone()).await;
    let Ok(manager) = api.cluster.manager() else {
        return response;
    };
    let observe = ObserveApi::from_ref(&api);
    if manager.alarm().is_some() || observe.backend.monitor().has_write_failed(&manager.store()) {
        response
            .headers_mut()
            .insert(STALE_VIEW_HEADER, HeaderValue::from_static("1"));
    }
    response
}
